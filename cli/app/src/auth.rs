//! Selects the cluster to talk to and the credentials for it: contexts, logins, saved tokens and TLS trust.

pub mod login;
pub mod profile;
pub mod saved;
pub mod secret;
pub mod trust;
