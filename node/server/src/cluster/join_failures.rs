//! Logs why a new node cannot join its cluster, and detects a `--join` address that is not a peer port.
//!
//! The node keeps retrying, because another address may work, or the cluster may still be starting.

use dcache_node_io::sys::tasks;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest failure of each `--join` address.
#[derive(Default)]
pub struct JoinFailures(BTreeMap<String, String>);

impl JoinFailures {
    /// Logs a failure unless it repeats the previous one. For a member, this is routine while other nodes restart.
    pub fn log(&mut self, address: &str, why: &str, is_member: bool) {
        if self.0.insert(address.into(), why.into()).is_some_and(|previous| previous == why) {
            return;
        }
        if is_member {
            tracing::info!(address, "cannot join the cluster yet: {why}");
            return;
        }
        tracing::warn!(address, "cannot join the cluster yet: {why}");
        let address = address.to_owned();
        tasks::spawn(async move {
            if let Ok(Some(port)) = tokio::time::timeout(PROBE_TIMEOUT, identify_port(&address)).await {
                tracing::warn!("{address} is {port}, but --join needs a node's peer port, which is 7402 by default");
            }
        });
    }
}

/// Sends an HTTP request to `address`, and names the port from the response. A peer port does not respond.
async fn identify_port(address: &str) -> Option<&'static str> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.ok()?;
    match stream.read_u8().await.ok()? {
        b'H' => Some("an HTTP port, such as the control API's"),
        b'-' => Some("a Redis port"),
        _ => None,
    }
}
