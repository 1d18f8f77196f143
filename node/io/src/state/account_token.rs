//! The account token, with which the CLI reaches a passwordless Redis replacement that the same account runs.
//!
//! Redis has no control API, so such a node does not serve it to every local process. The node saves a token in the
//! account's state directory, under the address of its control API port, and the CLI sends it to that address only.
//!
//! The token stands in for no password: once one is set, it grants nothing. It is worthless after the process has exited,
//! which is the earliest that another program can listen on the address.

use super::admin_token::AdminToken;
use dcache_base::account_token::dir;
use dcache_base::error::ConfigError;
use std::fs::DirBuilder;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;

/// Generates and saves the token of the node whose control API port listens on `address`.
pub fn create(address: SocketAddr) -> Result<AdminToken, ConfigError> {
    let dir = dir().ok_or_else(|| ConfigError::failed("this account has no home directory"))?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.map_err(|error| ConfigError::failed(format!("cannot create {}: {error}", dir.display())))?;

    AdminToken::make_at(dir.join(format!("{address}.token")))
}
