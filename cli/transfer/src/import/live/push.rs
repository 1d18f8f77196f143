//! A RESP3 connection on which the server also sends push messages: published messages, and the names of changed keys.

use super::keys::strings;
use super::link::Io;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::{GatewayClient, checked};
use dcache_client::{Data, Value};
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{encode_request, parse_value};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Minimum free buffer space for each read.
const READ_BYTES: usize = 64 << 10;

/// A connection that separates push messages from replies.
pub struct PushConnection {
    stream: Box<dyn Io>,
    /// The input buffer, of which the first `parsed` bytes have been consumed.
    received: Vec<u8>,
    parsed: usize,
    /// The push messages that arrived while a reply was awaited.
    pushes: VecDeque<Vec<Value>>,
    timeout: Duration,
}

impl PushConnection {
    /// Switches `data` to RESP3.
    pub async fn open(data: Data, timeout: Duration) -> Result<PushConnection> {
        let (stream, received) = data.into_stream();
        let mut connection =
            PushConnection { stream: Box::new(stream), received, parsed: 0, pushes: VecDeque::new(), timeout };
        connection.call(&["HELLO", "3"]).await?;
        Ok(connection)
    }

    /// Opens a connection to the same node as `gateway`, if that node is reachable.
    pub async fn beside(gateway: &GatewayClient) -> Result<PushConnection> {
        PushConnection::open(gateway.gateways().await.connect(0).await?, gateway.control()?.timeout()).await
    }

    /// Subscribes to `channel`.
    pub async fn subscribe(&mut self, channel: &str) -> Result<()> {
        // The confirmation is a push message, so only an error precedes the reply to `PING`.
        self.send(&["SUBSCRIBE", channel]).await?;
        self.call(&["PING"]).await.map(drop)
    }

    /// Sends a command and returns its reply. An error reply is returned as `Err`.
    pub async fn call(&mut self, args: &[&str]) -> Result<Value> {
        self.send(args).await?;
        loop {
            let value = tokio::time::timeout(self.timeout, self.next()).await;
            match value.map_err(|_| CliError::new(Exit::Timeout, format!("{} timed out", args[0])))?? {
                Value::Push(push) => self.pushes.push_back(push),
                reply => return checked(reply),
            }
        }
    }

    /// Waits for the next push message. Cancel-safe.
    pub async fn push(&mut self) -> Result<Vec<Value>> {
        match self.pushes.pop_front() {
            Some(push) => Ok(push),
            None => Ok(self.next().await?.as_slice().unwrap_or_default().to_vec()),
        }
    }

    /// Returns the keys that the server has reported as changed since the last call. Returns `None` if it has reported
    /// that any key may have changed.
    pub async fn changed_keys(&mut self) -> Result<Option<Vec<Vec<u8>>>> {
        self.call(&["PING"]).await?;
        let mut names = Vec::new();
        for push in self.pushes.drain(..) {
            match &push[..] {
                [kind, _] if kind.as_bytes() != Some(b"invalidate") => {}
                [_, Value::Null] => return Ok(None),
                [_, keys] => names.extend(strings(keys)),
                _ => {}
            }
        }
        Ok(Some(names))
    }

    async fn send(&mut self, args: &[&str]) -> Result<()> {
        let mut bytes = Vec::new();
        encode_request(args, &mut bytes);
        self.stream.write_all(&bytes).await.map_err(lost)?;
        self.stream.flush().await.map_err(lost)
    }

    async fn next(&mut self) -> Result<Value> {
        loop {
            if let Some((value, length)) =
                parse_value(&self.received[self.parsed..], &Limits::default()).map_err(lost)?
            {
                self.parsed += length;
                return Ok(value);
            }
            self.received.drain(..std::mem::take(&mut self.parsed));
            self.received.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.received).await.map_err(lost)? == 0 {
                return Err(lost("closed by the server"));
            }
        }
    }
}

fn lost(why: impl std::fmt::Display) -> CliError {
    CliError::new(Exit::Unreachable, format!("lost the connection: {why}"))
}
