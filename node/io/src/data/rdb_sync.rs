//! Implements `SYNC` by streaming an RDB file of all keys in the cluster.
//!
//! ```text
//! $EOF:<marker>\r\n │ RDB file │ <marker>        the marker is 40 random characters
//! ```
//!
//! [`dcache_rdb::export`] generates the requests and encodes their replies. Only one batch of values is in memory at a
//! time, because the next is requested after the previous one has been written to the client. If the final marker is
//! missing, the client knows that the file is incomplete.

use crate::data::api_requests::execute;
use crate::data::worker::Worker;
use crate::event_loop::{self, timeout};
use crate::net::stream::Stream;
use crate::sys::process::random_u64;
use dcache_core::View;
use dcache_protocol::NodeId;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_protocol::slot::SlotRange;
use dcache_rdb::export::{Export, RequestBatch};
use futures_util::future::join_all;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;

/// Maximum number of concurrent `SYNC` transfers per process.
const FILES_MAX: usize = 2;
static FILES: Semaphore = Semaphore::const_new(FILES_MAX);

/// Number of requests to run before yielding to the worker's other clients.
const REQUESTS_PER_ITERATION: usize = 32;

/// Size of each write, and the time allowed for the client to accept it.
const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Streams the RDB file to the client. Stops early if `is_over` returns `true`, which means that the client was killed
/// or the node is stopping.
pub async fn send(stream: &mut Stream, worker: &Rc<Worker>, is_over: impl Fn() -> bool) -> io::Result<()> {
    let Ok(_place) = FILES.try_acquire() else {
        return write(
            stream,
            format!("-ERR {FILES_MAX} SYNC transfers are already in progress: try again later\r\n").as_bytes(),
        )
        .await;
    };

    let eof_marker = format!("{:016x}{:016x}{:08x}", random_u64()?, random_u64()?, random_u64()? as u32);
    write(stream, format!("$EOF:{eof_marker}\r\n").as_bytes()).await?;

    let before = owners(&worker.shared.core.view());
    let level = worker.shared.core.view().level();
    let mut export = Export::streamed((0..DATABASES).collect());
    while let Some(batch) = export.next_batch() {
        if is_over() {
            return Ok(());
        }

        let replies = request_all(worker, &batch).await;
        if let Err(why) = export.take_replies(replies) {
            return give_up(&why);
        }
        if owners(&worker.shared.core.view()) != before {
            return give_up("partitions moved during the transfer, so keys may be missing");
        }
        if worker.shared.core.view().level() != level {
            return give_up("the cluster was upgraded during the transfer, so keys may repeat");
        }
        write(stream, &export.take_bytes()).await?;
    }

    let (end, _) = export.finish();
    write(stream, &end).await?;
    write(stream, eof_marker.as_bytes()).await?;
    stream.shutdown().await
}

fn give_up(why: &str) -> io::Result<()> {
    tracing::warn!("SYNC aborted and the client disconnected: {why}");
    Ok(())
}

/// Returns the slot ranges of each node that serves any slots.
fn owners(view: &View) -> Vec<(NodeId, Vec<SlotRange>)> {
    view.nodes().iter().filter(|node| !node.slots.is_empty()).map(|node| (node.id, node.slots.clone())).collect()
}

async fn request_all(worker: &Rc<Worker>, batch: &RequestBatch) -> Vec<Value> {
    let mut replies = Vec::with_capacity(batch.requests.len());
    for requests in batch.requests.chunks(REQUESTS_PER_ITERATION) {
        replies.extend(join_all(requests.iter().map(|request| request_one(worker, batch.database, request))).await);
        event_loop::yield_now().await;
    }
    replies
}

async fn request_one(worker: &Rc<Worker>, database: u16, request: &[Vec<u8>]) -> Value {
    let mut bytes = Vec::new();
    encode_request(&[b"SELECT", database.to_string().as_bytes()], &mut bytes);
    encode_request(request, &mut bytes);
    let replies = execute(worker, &bytes).await;
    let reply = replies.strip_prefix(b"+OK\r\n").unwrap_or(&replies);
    match parse_value(reply, &Limits::default()) {
        Ok(Some((value, _))) => value,
        _ => Value::Error("ERR incomplete reply from a node".into()),
    }
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    for chunk in bytes.chunks(CHUNK_BYTES) {
        timeout(CHUNK_TIMEOUT, stream.write_all(chunk)).await??;
    }
    timeout(CHUNK_TIMEOUT, stream.flush()).await?
}
