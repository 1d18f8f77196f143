//! Implements `SYNC` by sending an RDB file of one instant: of the cluster, or of this node on the cluster port.
//!
//! ```text
//! $EOF:<marker>\r\n │ RDB file │ <marker>        the marker is 40 random characters
//! $<length>\r\n │ RDB file                       for a client that has not sent REPLCONF capa eof
//! ```
//!
//! The next chunk of keys is read after the previous one has been written. If the end is missing, the client knows that the
//! file is incomplete.

mod spool;

use crate::data::api_requests::execute;
use crate::data::worker::Worker;
use crate::event_loop::{self, sleep, timeout};
use crate::net::stream::Stream;
use crate::sys::process::random_u64;
use dcache_core::FileRequest;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_rdb::cursor::Cursor;
use dcache_rdb::export::Export;
use dcache_replication::dump::{Dump, DumpStep};
use spool::Spool;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;

/// Maximum number of concurrent `SYNC` transfers per process.
const FILES_MAX: usize = 2;
static FILES: Semaphore = Semaphore::const_new(FILES_MAX);

/// Size of each write, and the time allowed for the client to accept it.
const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Poll interval while a dump waits for open requests.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The receiver of the file.
struct Output<'a> {
    stream: &'a mut Stream,
    /// Whether the client has been killed, or the node is stopping.
    is_over: &'a dyn Fn() -> bool,
    /// The file so far, if the client needs its length first.
    spool: Option<Spool>,
    marker: String,
    has_begun: bool,
}

/// Sends the RDB file to the client. Stops early if `is_over` returns `true`.
pub async fn send(
    stream: &mut Stream,
    worker: &Rc<Worker>,
    request: FileRequest,
    is_over: impl Fn() -> bool,
) -> io::Result<()> {
    let Ok(_place) = FILES.try_acquire() else {
        let error = format!("-ERR {FILES_MAX} SYNC transfers are already in progress: try again later\r\n");
        return write(stream, error.as_bytes()).await;
    };

    let marker = format!("{:016x}{:016x}{:08x}", random_u64()?, random_u64()?, random_u64()? as u32);
    let spool =
        (!request.supports_eof_marker).then(|| Spool::new(worker.shared.store.data_dir().into())).transpose()?;
    let mut output = Output { stream, is_over: &is_over, spool, marker, has_begun: false };

    let sent = match request.is_of_node {
        true => send_own_keys(worker, &mut output).await,
        false => send_all_keys(worker, &mut output).await,
    };
    let Err(error) = sent else { return output.finish().await };

    if output.has_begun {
        tracing::warn!("SYNC aborted and the client disconnected: {error}");
        return Ok(());
    }
    let error = error.to_string();
    write(output.stream, format!("-ERR {}\r\n", error.trim_start_matches("ERR ")).as_bytes()).await
}

async fn send_own_keys(worker: &Worker, output: &mut Output<'_>) -> io::Result<()> {
    let replicator = worker.shared.core.replicator();
    let mut dump = Dump::for_client();

    let sent = loop {
        let mut bytes = Vec::new();
        let step = replicator.dump_on(&mut dump, &mut bytes);

        match (output.add(bytes).await, step) {
            (Err(error), _) => break Err(error),
            (_, DumpStep::Failed(error)) => break Err(io::Error::other(error)),
            (_, DumpStep::Done { .. }) => break Ok(()),
            (_, DumpStep::Waiting) => sleep(BARRIER_POLL_INTERVAL).await,
            (_, DumpStep::More) => {}
        }
    };

    replicator.end_dump(dump);
    sent
}

async fn send_all_keys(worker: &Rc<Worker>, output: &mut Output<'_>) -> io::Result<()> {
    let id = random_u64()?;
    let sent = send_snapshot(worker, id, output).await;

    if sent.is_err() {
        request(worker, &Cursor::end_request(id)).await;
    }
    sent
}

async fn send_snapshot(worker: &Rc<Worker>, id: u64, output: &mut Output<'_>) -> io::Result<()> {
    let mut cursor = Cursor::new(id, &request(worker, &Cursor::begin_request(id)).await).map_err(io::Error::other)?;
    let mut export = Export::streamed();
    worker.shared.core.replicator().begin_file(&mut export);

    while let Some(next) = cursor.next_request() {
        let chunk = cursor.take_reply(request(worker, &next).await).map_err(io::Error::other)?;
        export.add_chunk(&chunk, |_| true).map_err(io::Error::other)?;
        output.add(export.file.take()).await?;
    }

    output.add(export.finish().0).await
}

async fn request(worker: &Rc<Worker>, args: &[Vec<u8>]) -> Value {
    let mut bytes = Vec::new();
    encode_request(args, &mut bytes);

    match parse_value(&execute(worker, &bytes).await, &Limits::default()) {
        Ok(Some((value, _))) => value,
        _ => Value::Error("ERR incomplete reply from a node".into()),
    }
}

impl Output<'_> {
    /// Takes the next bytes of the file, and lets the worker's other clients run.
    async fn add(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        if (self.is_over)() {
            return Err(io::Error::other("the connection is being closed"));
        }

        match &mut self.spool {
            _ if bytes.is_empty() => {}
            Some(spool) => spool.write(bytes).await?,
            None => {
                if !std::mem::replace(&mut self.has_begun, true) {
                    write(self.stream, format!("$EOF:{}\r\n", self.marker).as_bytes()).await?;
                }
                write(self.stream, &bytes).await?;
            }
        }

        event_loop::yield_now().await;
        Ok(())
    }

    async fn finish(self) -> io::Result<()> {
        match self.spool.map(Spool::finish) {
            Some((length, mut parts)) => {
                write(self.stream, format!("${length}\r\n").as_bytes()).await?;
                while let Some(part) = parts.recv().await {
                    write(self.stream, &part?).await?;
                }
            }
            None => write(self.stream, self.marker.as_bytes()).await?,
        }
        self.stream.shutdown().await
    }
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    for chunk in bytes.chunks(CHUNK_BYTES) {
        timeout(CHUNK_TIMEOUT, stream.write_all(chunk)).await??;
    }
    timeout(CHUNK_TIMEOUT, stream.flush()).await?
}
