//! Streams a snapshot through a gateway, and writes it from this machine.

use super::files::blocking;
use super::list_in;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::GatewayClient;
use dcache_app::output::{Style, TransferProgress, clean, paint};
use dcache_app::signals::CliSignals;
use dcache_node::KeySource;
use dcache_node::snapshot::{PartKey, PartWriter, archive, prune, remove, write_manifest};
use dcache_protocol::resp::value::Value;
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::snapshot::{FORMAT, Manifest, Schedule, dir_name};
use dcache_protocol::text::counted;
use dcache_protocol::{LEVEL, VERSION};
use dcache_transfer::frozen::FrozenKeys;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// The name of the only file.
const FILE: &str = "keys.part";

/// Number of chunks that may wait for the destination.
const CHUNKS_AHEAD: usize = 8;

/// Maximum delay before a failed snapshot of a schedule is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The destination of snapshots on this machine.
#[derive(Clone)]
pub struct Download {
    pub dir: PathBuf,
    pub keep: Option<u16>,
    pub key: Option<KeySource>,
}

/// A message to the thread that writes the snapshot. Without the manifest, it removes the snapshot again.
enum Message {
    Chunk(Vec<u8>),
    Manifest(Box<Manifest>),
}

impl Download {
    /// Takes one snapshot.
    pub async fn run(&self, app: &App, signals: &mut CliSignals) -> Result<Exit> {
        let key = self.key.as_ref().map(PartKey::generate).transpose().map_err(|why| CliError::new(Exit::Auth, why))?;
        let mut gateway = GatewayClient::open(app, None).await?;
        let bytes = app.control()?.cluster().await?.nodes.len() as u64 * gateway.node().await?.memory_bytes;

        let dir = self.dir.join(dir_name(unix_ms()));
        let (sender, messages) = channel(CHUNKS_AHEAD);
        let (download, own_dir) = (self.clone(), dir.clone());
        let writing = tokio::spawn(blocking(move || download.store(&own_dir, key.as_ref(), bytes, messages)));

        let mut keys = FrozenKeys::with_random_id();
        let sent = tokio::select! {
            signal = signals.next() => Ok(signal),
            sent = send(app, &mut gateway, &mut keys, &sender) => sent.map(|()| Exit::Ok),
        };
        drop(sender);
        keys.end(&mut gateway).await;

        let stored = writing.await.map_err(|error| CliError::new(Exit::Bug, error.to_string()))??;
        let stored = stored.map_err(|error| CliError::failed(format!("cannot write {}", dir.display())).why(error))?;
        match stored {
            Some(manifest) => self.report(app, &dir, &manifest),
            None => sent,
        }
    }

    /// Takes a snapshot whenever the newest one in the directory is `interval` old, until a signal arrives.
    pub async fn repeat(&self, app: &App, interval: Duration) -> Result<Exit> {
        if !Schedule::INTERVAL_RANGE_MS.contains(&(interval.as_millis() as u64)) || self.keep == Some(0) {
            return Err(CliError::usage("the interval must be 1m to 365d, and at least one snapshot must be kept"));
        }

        let mut signals = CliSignals::listen()?;
        let name = GatewayClient::open(app, None).await?.node().await?.cluster_name;
        let newest = list_in(&self.dir).await?.into_iter().find(|snapshot| snapshot.cluster == name);
        let age = |begun_unix_ms| Duration::from_millis(unix_ms().saturating_sub(begun_unix_ms));
        let mut delay = newest.map_or(Duration::ZERO, |newest| interval.saturating_sub(age(newest.begun_unix_ms)));

        loop {
            if !delay.is_zero() {
                app.out.status(&format!("next snapshot in {}", format_duration_ms(delay.as_secs().max(1) * 1000)));
            }
            tokio::select! {
                signal = signals.next() => return Ok(signal),
                () = tokio::time::sleep(delay) => {}
            }

            let begun_unix_ms = unix_ms();
            delay = match self.run(app, &mut signals).await {
                Ok(Exit::Ok) => interval.saturating_sub(age(begun_unix_ms)),
                Ok(signal) => return Ok(signal),
                Err(error) => {
                    let text = [error.message].into_iter().chain(error.why).collect::<Vec<_>>().join(": ");
                    app.out.status(&format!("{} {}", paint(Style::Red, "✘"), clean(&text)));
                    RETRY_DELAY
                }
            };
        }
    }

    /// Writes the snapshot `dir`, and removes older ones. Returns `None` if the sender has given up.
    fn store(
        &self,
        dir: &Path,
        key: Option<&PartKey>,
        bytes: u64,
        mut messages: Receiver<Message>,
    ) -> io::Result<Option<Manifest>> {
        let place = archive::open(dir)?;
        place.probe(&self.dir, &std::process::id().to_string())?;
        if place.subdirectories(&self.dir)?.iter().any(|other| other == dir) {
            return Err(io::Error::other("a snapshot was already started in this second; run the command again"));
        }

        let mut write = || {
            let mut file = PartWriter::new(place.create(&self.dir, &dir.join(FILE), bytes)?, key)?;
            loop {
                match messages.blocking_recv() {
                    None => return Ok(None),
                    Some(Message::Chunk(chunk)) => file.add(&chunk)?,
                    Some(Message::Manifest(manifest)) => {
                        let file = file.finish(FILE.into())?;
                        let (entries, bytes) = (file.entries, file.bytes);
                        let manifest =
                            Manifest { entries, bytes, files: vec![file], ended_unix_ms: unix_ms(), ..*manifest };
                        return write_manifest(&*place, dir, &manifest).map(|()| Some(manifest));
                    }
                }
            }
        };

        let written = write();
        match (&written, self.keep) {
            (Ok(Some(manifest)), Some(keep)) => prune(&place, dir, manifest.cluster, keep.into()).map_err(|error| {
                io::Error::other(format!("the snapshot is complete, but older ones could not be removed: {error}"))
            })?,
            (Ok(Some(_)), None) => {}
            // A directory without a manifest is not a snapshot, even if it remains.
            _ => _ = remove(&*place, dir),
        }
        written
    }

    fn report(&self, app: &App, dir: &Path, manifest: &Manifest) -> Result<Exit> {
        let summary = manifest.summary(dir.display().to_string(), 0);
        if app.out.is_machine() {
            app.out.object("Snapshot", &summary)?;
            return Ok(Exit::Ok);
        }

        app.out.status(&format!(
            "{} downloaded {} ({}, {}) to {} in {}",
            paint(Style::Green, "✔"),
            counted(summary.entries, "key"),
            format_size(summary.bytes),
            if self.key.is_some() { "encrypted" } else { "unencrypted" },
            clean(&summary.folder),
            format_duration_ms(summary.ended_unix_ms.saturating_sub(summary.begun_unix_ms))
        ));
        Ok(Exit::Ok)
    }
}

/// Sends all keys and then their manifest, unless the receiver fails.
async fn send(app: &App, gateway: &mut GatewayClient, keys: &mut FrozenKeys, sender: &Sender<Message>) -> Result<()> {
    let mut manifest = describe(gateway).await?;
    manifest.begun_unix_ms = unix_ms();
    keys.begin(gateway, None, None).await?;

    let shown = TransferProgress::start(&app.out, None);
    let mut bytes = 0;
    while let Some(chunk) = keys.next_chunk(gateway).await? {
        bytes += chunk.len() as u64;
        shown.show_bytes(bytes);
        if sender.send(Message::Chunk(chunk)).await.is_err() {
            break;
        }
    }
    shown.finish();

    // The receiver reports its own failure.
    let _ = sender.send(Message::Manifest(Box::new(manifest))).await;
    Ok(())
}

/// Returns the cluster's manifest without any files.
async fn describe(gateway: &mut GatewayClient) -> Result<Manifest> {
    let node = gateway.node().await?;
    let libraries = gateway.call(&["FUNCTION", "LIST", "WITHCODE"]).await?;

    Ok(Manifest {
        format: FORMAT,
        cluster: node.cluster_id.parse().unwrap_or(node.id),
        name: node.cluster_name,
        version: VERSION.into(),
        level: LEVEL,
        partitions: gateway.partitions().await?,
        begun_unix_ms: 0,
        ended_unix_ms: 0,
        entries: 0,
        bytes: 0,
        namespaces: gateway.namespaces().await?,
        pin_rules: Vec::new(),
        libraries: libraries_in(&libraries).ok_or_else(|| CliError::failed("unexpected reply to FUNCTION LIST"))?,
        files: Vec::new(),
    })
}

/// Returns the code of each library in a reply to `FUNCTION LIST WITHCODE`.
fn libraries_in(reply: &Value) -> Option<BTreeMap<String, String>> {
    let library = |fields: &Value| {
        let (pairs, _) = fields.as_slice()?.as_chunks::<2>();
        let field = |name: &[u8]| {
            let [_, value] = pairs.iter().find(|[known, _]| known.as_bytes() == Some(name))?;
            String::from_utf8(value.as_bytes()?.to_vec()).ok()
        };
        Some((field(b"library_name")?, field(b"library_code")?))
    };

    reply.as_slice()?.iter().map(library).collect()
}

fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64)
}
