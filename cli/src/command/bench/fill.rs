//! Sends one request per key over a few connections, to write the keys before a benchmark and remove them afterwards.

use super::requests::Dataset;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::Gateways;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;

const CONNECTIONS: usize = 8;

/// Maximum number of requests, and of value bytes, in one pipelined batch.
const BATCH: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;

const SHOW_INTERVAL: Duration = Duration::from_millis(200);

/// A function that appends the encoded request for the key with a given number.
type Encode = fn(&Dataset, u32, &mut Vec<u8>);

/// Sends the request that `encode` produces for each key. Periodically calls `show` with the number of completed keys.
pub async fn for_each_key(
    gateways: &Arc<Gateways>,
    data: &Arc<Dataset>,
    encode: Encode,
    show: impl Fn(u32),
) -> Result<()> {
    let next = Arc::new(AtomicU32::new(0));
    let done = Arc::new(AtomicU32::new(0));
    let mut connections = JoinSet::new();
    for number in 0..CONNECTIONS {
        connections.spawn(send(number, gateways.clone(), data.clone(), encode, next.clone(), done.clone()));
    }

    let mut ticks = tokio::time::interval(SHOW_INTERVAL);
    loop {
        tokio::select! {
            ended = connections.join_next() => match ended {
                None => return Ok(()),
                Some(Ok(result)) => result?,
                Some(Err(error)) => return Err(CliError::new(Exit::Bug, "a connection task exited unexpectedly").why(error)),
            },
            _ = ticks.tick() => show(done.load(Relaxed)),
        }
    }
}

/// Runs one connection, which claims and sends batches of keys until none are left.
async fn send(
    number: usize,
    gateways: Arc<Gateways>,
    data: Arc<Dataset>,
    encode: Encode,
    next: Arc<AtomicU32>,
    done: Arc<AtomicU32>,
) -> Result<()> {
    let batch = (BATCH_BYTES / data.value.len().max(1)).clamp(1, BATCH) as u32;
    let mut connection = gateways.connect(number).await?;
    let mut bytes = Vec::new();

    loop {
        let first = next.fetch_add(batch, Relaxed);
        let keys = first..first.saturating_add(batch).min(data.keys);
        if keys.is_empty() {
            return Ok(());
        }

        bytes.clear();
        for key in keys.clone() {
            encode(&data, key, &mut bytes);
        }

        let mut error = None;
        let check = |reply: &[u8]| {
            if let [b'-', text @ ..] = reply {
                error.get_or_insert_with(|| String::from_utf8_lossy(text).trim_end().to_string());
            }
        };
        connection.pipeline_encoded(&bytes, keys.len(), check).await?;
        if let Some(text) = error {
            return Err(CliError::from_reply(&text));
        }

        done.fetch_add(keys.len() as u32, Relaxed);
    }
}
