//! Commands that manage users, tokens, certificates, settings and contexts.

pub mod cert;
pub mod config;
pub mod context;
pub mod token;
pub mod user;
