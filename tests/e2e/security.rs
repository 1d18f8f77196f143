//! Users, roles, tokens and TLS.

mod cluster_secret;
mod configured_users;
mod join_tokens;
mod namespace_acl;
mod operators;
mod peer_tls;
mod ports;
mod renames;
mod tls;
mod tls_cli;
mod users;
