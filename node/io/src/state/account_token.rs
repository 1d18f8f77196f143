//! The account token, with which the CLI reaches a passwordless Redis replacement that the same account runs.
//!
//! Redis has no control API, so such a node does not serve it to every local process. The node saves a token in the
//! account's state directory, under the address of its control API port, and the CLI sends it to that address only.
//!
//! The token stands in for no password: once one is set, it grants nothing. It is worthless after the process has exited,
//! which is the earliest that another program can listen on the address.

use super::admin_token::AdminToken;
use crate::error::ConfigError;
use crate::sys::xdg;
use std::fs::{self, DirBuilder};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// Generates and saves the token of the node whose control API port listens on `address`.
pub fn create(address: SocketAddr) -> Result<AdminToken, ConfigError> {
    let dir = dir().ok_or_else(|| ConfigError::failed("this account has no home directory"))?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.map_err(|error| ConfigError::failed(format!("cannot create {}: {error}", dir.display())))?;

    AdminToken::make_at(dir.join(format!("{address}.token")))
}

/// Returns the token of the node that this account runs at `endpoint`, a `HOST:PORT`, if there is one.
pub fn find(endpoint: &str) -> Option<String> {
    let dir = dir()?;
    let read = |address: SocketAddr| fs::read_to_string(dir.join(format!("{address}.token"))).ok();

    let token = match endpoint.strip_prefix("localhost:") {
        Some(port) => read((Ipv4Addr::LOCALHOST, port.parse().ok()?).into()),
        None => match endpoint.parse().ok()? {
            SocketAddr::V4(address) if address.ip().is_loopback() => {
                read(address.into()).or_else(|| read((Ipv4Addr::UNSPECIFIED, address.port()).into()))
            }
            address => read(address),
        },
    };
    Some(token?.trim().to_owned())
}

fn dir() -> Option<PathBuf> {
    Some(xdg::state_dir()?.join("dcache/ports"))
}
