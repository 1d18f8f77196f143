//! The replication link to the source, which runs on its own thread.
//!
//! The import connects as a replica. It writes incoming data to the spool as fast as it arrives, and acknowledges the
//! offset that has been applied to the cluster.

use super::address::SourceServer;
use super::connections::{TEMPORARY_ERRORS, error_code};
use super::spool::{Spool, SpoolWriter, unwritable};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_protocol::resp::value::encode_request;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{oneshot, watch};

/// The address under which the source lists the import in `INFO replication`. Sentinel cannot reach this address, so it
/// never promotes the import.
pub const NAME: &str = "dcache-import";

/// The newest Valkey version whose RDB files can be read. If a replica does not announce its version, Valkey closes the
/// link rather than send newer types.
const KNOWS: &str = "9.1.0";

const READ_BYTES: usize = 1 << 20;

/// Read timeout of the link. The source sends a keepalive at least every ten seconds, even while it saves its RDB file.
const SILENT_MAX: Duration = Duration::from_secs(60);

/// Maximum interval between `REPLCONF ACK` messages.
const ACK_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for reconnecting to an unreachable source.
const GONE_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length of a line in the replication handshake.
const LINE_BYTES_MAX: usize = 4096;

/// Length of the marker that terminates an RDB file whose size is not known in advance.
const EOF_MARKER_BYTES: usize = 40;

/// The amount of data received from the source so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Received {
    /// Bytes of the RDB file received. `file_bytes` is its total size, if the source announced one.
    pub file: u64,
    pub file_bytes: Option<u64>,
    pub is_file_whole: bool,
    /// The source's replication offset at which the command stream starts. `commands` counts the bytes spooled since
    /// then.
    pub begin: u64,
    pub commands: u64,
    /// Whether the source has refused `PSYNC` permanently.
    pub is_refused: bool,
}

pub struct SourceLink {
    pub received: watch::Receiver<Received>,
    /// The replication offset that has been applied to the cluster. 0 until the RDB file has been imported.
    pub applied: watch::Sender<u64>,
    /// The error that stopped the link.
    pub ended: oneshot::Receiver<CliError>,
}

impl SourceLink {
    pub fn start(server: SourceServer, spool: &Spool, timeout: Duration) -> SourceLink {
        let (received_tx, received) = watch::channel(Received::default());
        let (applied, applied_rx) = watch::channel(0);
        let (end, ended) = oneshot::channel();
        let mut replica = ReplicaConnection {
            server,
            timeout,
            file: spool.file(),
            spool: spool.writer(),
            id: String::new(),
            received: received_tx,
            applied: applied_rx,
        };

        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let error = match runtime {
                Ok(runtime) => runtime.block_on(replica.run()),
                Err(error) => CliError::failed("cannot create the async runtime").why(error),
            };
            // The receiver may already have been dropped.
            let _ = end.send(error);
        });

        SourceLink { received, applied, ended }
    }
}

/// A plain or TLS connection.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection on which the source streams replication data.
struct SourceStream {
    stream: Box<dyn Io>,
    received: Vec<u8>,
}

impl SourceStream {
    /// Reads more data into `received`.
    async fn read(&mut self) -> std::result::Result<(), String> {
        self.received.reserve(READ_BYTES);
        match tokio::time::timeout(SILENT_MAX, self.stream.read_buf(&mut self.received)).await {
            Ok(Ok(0)) => Err("the source closed the connection".into()),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("no data received for {} s", SILENT_MAX.as_secs())),
        }
    }

    /// Reads the next line, skipping the empty lines that the source sends as keepalives.
    async fn line(&mut self) -> std::result::Result<String, String> {
        loop {
            if let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.received.drain(..=end).collect();
                match line.trim_ascii() {
                    [] => continue,
                    line => return Ok(String::from_utf8_lossy(line).into_owned()),
                }
            }
            if self.received.len() > LINE_BYTES_MAX {
                return Err("the reply is not from a Redis-compatible server".into());
            }
            self.read().await?;
        }
    }

    async fn send(&mut self, args: &[&str]) -> std::result::Result<(), String> {
        let mut bytes = Vec::new();
        encode_request(args, &mut bytes);
        let written = async {
            self.stream.write_all(&bytes).await?;
            self.stream.flush().await
        };
        written.await.map_err(|error| error.to_string())
    }
}

struct ReplicaConnection {
    server: SourceServer,
    timeout: Duration,
    file: PathBuf,
    spool: SpoolWriter,
    /// The source's replication ID.
    id: String,
    received: watch::Sender<Received>,
    applied: watch::Receiver<u64>,
}

impl ReplicaConnection {
    /// Replicates from the source until an unrecoverable error occurs, and returns that error.
    async fn run(&mut self) -> CliError {
        let mut stream = match self.begin().await {
            Ok(stream) => stream,
            Err(error) => return error,
        };
        loop {
            let lost = match self.follow(&mut stream).await {
                Ok(lost) => lost,
                Err(error) => return error,
            };
            stream = match self.again(&lost).await {
                Ok(stream) => stream,
                Err(error) => return error,
            };
        }
    }

    fn received_offset(&self) -> u64 {
        let received = self.received.borrow();
        received.begin + received.commands
    }

    fn lost(&self, why: &str) -> CliError {
        let error =
            CliError::new(Exit::Unreachable, format!("lost the connection to source {}", self.server.name)).why(why);
        error.hint("check the source's log; if it does not allow replicas, add --scan")
    }

    /// Connects and sends `PSYNC` with a replication ID and offset. Returns the connection and the source's reply.
    async fn psync(&self, id: &str, after: &str) -> Result<(SourceStream, String)> {
        let mut data = self.server.connect(self.timeout).await?;
        for options in [&["ip-address", NAME][..], &["capa", "eof", "capa", "psync2"], &["version", KNOWS]] {
            let args = [&["REPLCONF"], options].concat();
            // Ignore error replies, because older servers do not support every option.
            data.call(&args).await.map_err(|error| self.server.away(&error.of_read()))?;
        }

        let (stream, received) = data.into_stream();
        let mut socket = SourceStream { stream: Box::new(stream), received };
        socket.send(&["PSYNC", id, after]).await.map_err(|why| self.lost(&why))?;
        let line = socket.line().await.map_err(|why| self.lost(&why))?;

        match line.strip_prefix('-') {
            None => Ok((socket, line)),
            Some(text) => {
                let is_refused = !TEMPORARY_ERRORS.contains(&error_code(text));
                self.received.send_modify(|received| received.is_refused = is_refused);
                Err(self.server.refused("PSYNC", text.split(", with args").next().unwrap_or_default()))
            }
        }
    }

    /// Requests a full sync and writes the source's RDB file to the spool.
    async fn begin(&mut self) -> Result<SourceStream> {
        let (mut stream, line) = self.psync("?", "-1").await?;
        let strange = |line: &str| {
            CliError::failed(format!("{} did not reply like a Redis-compatible server", self.server.name))
                .why(format!("{line:?}"))
        };
        let args: Vec<&str> = line.split(' ').collect();
        let ["+FULLRESYNC", id, offset] = args[..] else { return Err(strange(&line)) };
        let begin = offset.parse().map_err(|_| strange(&line))?;

        let length = stream.line().await.map_err(|why| self.lost(&why))?;
        let (bytes, eof_marker) = match length.strip_prefix("$EOF:") {
            Some(eof_marker) if eof_marker.len() == EOF_MARKER_BYTES => (None, Some(eof_marker.as_bytes().to_vec())),
            _ => match length.strip_prefix('$').and_then(|length| length.parse().ok()) {
                Some(bytes) => (Some(bytes), None),
                None => return Err(strange(&length)),
            },
        };
        self.received.send_modify(|received| {
            received.begin = begin;
            received.file_bytes = bytes;
        });
        self.id = id.into();

        let mut file = File::create(&self.file).map_err(|error| unwritable(&self.file, &error))?;
        let mut done = 0;
        loop {
            let (whole, is_over) = match (&eof_marker, bytes) {
                (Some(eof_marker), _) if stream.received.ends_with(eof_marker) => {
                    (stream.received.len() - EOF_MARKER_BYTES, true)
                }
                // Hold back the last bytes, because they may be the start of the marker.
                (Some(_), _) => (stream.received.len().saturating_sub(EOF_MARKER_BYTES), false),
                (None, bytes) => {
                    let left = bytes.unwrap_or(0) - done;
                    (stream.received.len().min(left as usize), stream.received.len() as u64 >= left)
                }
            };

            file.write_all(&stream.received[..whole]).map_err(|error| unwritable(&self.file, &error))?;
            stream.received.drain(..whole);
            done += whole as u64;
            self.received.send_modify(|received| {
                received.file = done;
                received.is_file_whole = is_over;
            });

            if is_over {
                if eof_marker.is_some() {
                    stream.received.clear();
                }
                return Ok(stream);
            }
            stream.read().await.map_err(|why| {
                let hint = "the source disconnects slow replicas; check its client-output-buffer-limit replica setting";
                self.lost(&why).hint(hint)
            })?;
        }
    }

    /// Spools the command stream and sends acknowledgements until the connection is lost. Returns the reason for the
    /// loss.
    async fn follow(&mut self, stream: &mut SourceStream) -> Result<String> {
        let mut timer = tokio::time::interval(ACK_INTERVAL);
        let mut received_at = Instant::now();
        loop {
            if !stream.received.is_empty() {
                self.spool.write(&stream.received)?;
                self.received.send_modify(|received| received.commands += stream.received.len() as u64);
                stream.received.clear();
                received_at = Instant::now();
            }

            stream.received.reserve(READ_BYTES);
            tokio::select! {
                read = stream.stream.read_buf(&mut stream.received) => match read {
                    Ok(0) => return Ok("the source closed the connection".into()),
                    Ok(_) => continue,
                    Err(error) => return Ok(error.to_string()),
                },
                _ = timer.tick() => {}
                // Acknowledge as soon as the import has caught up, because a client's `WAIT` may depend on it.
                changed = self.applied.changed() => match changed {
                    Ok(()) if *self.applied.borrow() < self.received_offset() => continue,
                    Ok(()) => {}
                    Err(_) => return Err(CliError::failed("the import stopped reading from the source")),
                },
            }

            if received_at.elapsed() > SILENT_MAX {
                return Ok(format!("no data received for {} s", SILENT_MAX.as_secs()));
            }

            let has = *self.applied.borrow();
            if let Err(why) = stream.send(&["REPLCONF", "ACK", &has.to_string()]).await {
                return Ok(why);
            }
        }
    }

    /// Reconnects to the source and resumes with a partial resynchronization.
    async fn again(&mut self, lost: &str) -> Result<SourceStream> {
        let since = Instant::now();
        let next = self.received_offset() + 1;
        loop {
            let error = match self.psync(&self.id, &next.to_string()).await {
                Ok((stream, line)) if line.starts_with("+CONTINUE") => {
                    if let Some(id) = line.split(' ').nth(1) {
                        self.id = id.into();
                    }
                    return Ok(stream);
                }
                Ok(_) => {
                    let message = format!(
                        "cannot resume: {} no longer has the writes made while the link was down",
                        self.server.name
                    );
                    let error = CliError::new(Exit::Partial, message).why(lost);
                    return Err(error
                        .hint(
                            "run the import again; keys deleted on the source in the meantime stay in the \
                                 cluster until you delete them",
                        )
                        .hint("increase repl-backlog-size on the source to tolerate longer interruptions"));
                }
                Err(error) => error,
            };

            if since.elapsed() > GONE_MAX || !matches!(error.exit, Exit::Unreachable | Exit::Timeout | Exit::Failed) {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
