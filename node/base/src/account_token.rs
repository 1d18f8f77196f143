//! Finds the token that a passwordless Redis replacement saves for the CLI of its own account.
//!
//! Each token is a file in the account's state directory, named after the address of the node's control API port.

use crate::xdg;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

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

/// Returns the directory of the tokens, or `None` if the account has no home directory.
pub fn dir() -> Option<PathBuf> {
    Some(xdg::state_dir()?.join("dcache/ports"))
}
