//! Users, roles, tokens and TLS.

mod join_tokens;
mod namespace_acl;
mod operators;
mod peer_tls;
mod tls;
mod tls_cli;
mod users;
