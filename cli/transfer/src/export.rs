//! `dcache export`: writes the keys of the cluster or of one namespace to an RDB, NDJSON or CSV file.
//!
//! The keys are those of one instant. The file is written atomically, so it is either complete or absent.

mod local;
mod rows;

use crate::args::{ExportArgs as Args, Server};
use crate::frozen::FrozenKeys;
use dcache_app::CommandFuture;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::GatewayClient;
use dcache_app::gateway::glob_of_prefix;
use dcache_app::output::{Style, TransferProgress, clean, paint};
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_base::new_file::NewFile;
use dcache_node::SavedKeys;
use dcache_protocol::size::format_size;
use dcache_protocol::text::counted;
use dcache_rdb::RdbVersion;
use dcache_rdb::export::Export;
use dcache_rdb::payload::libraries_of;
use local::LocalServer;
use rows::{RowWriter, TextFormat};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Maximum number of attempts. The export restarts if a node fails while it runs.
const TRIES: u32 = 3;

/// The limits on the number and total size of function libraries.
const LIBRARIES_MAX: usize = 1 << 16;
const LIBRARY_BYTES_MAX: usize = 512 << 20;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ExportReport<'a> {
    file: String,
    keys: u64,
    bytes: u64,
    /// Number of keys that were exported incompletely, by the kind of data that was omitted.
    partly: BTreeMap<&'a str, u64>,
    source: ExportSource,
    /// Whether the file has a format that Valkey cannot load, although the user did not ask for it.
    #[serde(skip)]
    needs_redis: bool,
}

/// The server that was read.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ExportSource {
    /// The address of the gateway, or the path of the Unix socket. `None` if the node is stopped.
    address: Option<String>,
    /// The name of the cluster. `None` for a standalone node.
    cluster: Option<String>,
    /// The data directory of the node that responded.
    data_dir: String,
}

impl std::fmt::Display for ExportSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (&self.address, &self.cluster) {
            (Some(address), Some(name)) => write!(f, "cluster {name} at {address}"),
            (Some(address), None) => write!(f, "the server at {address} ({})", self.data_dir),
            (None, _) => write!(f, "the saved keys in {}", self.data_dir),
        }
    }
}

/// Runs `dcache export`.
pub fn export<'a>(app: &'a App, args: &'a Args) -> CommandFuture<'a> {
    Box::pin(run_export(app, args))
}

async fn run_export(app: &App, args: &Args) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(
            &[],
            "ExportReport",
            &["file", "keys", "bytes", "partly (by kind of omitted data)", "source (address, cluster, dataDir)"],
        )?;
        return Ok(Exit::Ok);
    }
    write(app, args, &mut CliSignals::listen()?).await
}

/// Returns the output path and the text format. `None` means RDB.
fn target(args: &Args) -> (&Path, Option<TextFormat>) {
    match (&args.rdb, &args.ndjson, &args.csv) {
        (Some(path), ..) => (path, None),
        (_, Some(path), _) => (path, Some(TextFormat::Ndjson)),
        (_, _, path) => (path.as_deref().unwrap_or(Path::new("-")), Some(TextFormat::Csv)),
    }
}

async fn write(app: &App, args: &Args, signals: &mut CliSignals) -> Result<Exit> {
    let (path, _) = target(args);
    if path.as_os_str() == "-" {
        // Buffer in a temporary file, because the export may restart and stdout cannot be rewound.
        let whole =
            tempfile::NamedTempFile::new().map_err(|error| unwritable(Path::new("a temporary file"), &error))?;
        let exit = write_to(app, args, whole.path(), signals).await?;
        if exit != Exit::Ok {
            return Ok(exit);
        }

        let mut file = File::open(whole.path()).map_err(|error| unwritable(whole.path(), &error))?;
        let mut bytes = vec![0; 1 << 20];
        loop {
            match file.read(&mut bytes).map_err(|error| unwritable(path, &error))? {
                0 => return Ok(exit),
                length => app.out.data(&bytes[..length])?,
            }
        }
    }

    write_to(app, args, path, signals).await
}

async fn write_to(app: &App, args: &Args, path: &Path, signals: &mut CliSignals) -> Result<Exit> {
    let open = async {
        match &args.data_dir {
            Some(dir) => open_directory(app, args, dir).await,
            None => connect(app, args).await,
        }
    };
    let (mut gateway, source) = tokio::select! {
        signal = signals.next() => return Ok(signal),
        opened = open => opened?,
    };

    let mut tries = 0;
    loop {
        // Dropping the file removes it.
        let mut file = ExportFile::create(path).map_err(|error| unwritable(path, &error))?;
        let mut keys = FrozenKeys::with_random_id();
        let filled = tokio::select! {
            signal = signals.next() => Err(signal),
            filled = fill(app, args, (&mut gateway, &mut keys), &source, &mut file) => Ok(filled),
        };

        tries += 1;
        let was_frozen = keys.is_incomplete();
        keys.end(&mut gateway).await;

        match filled {
            Err(signal) => return Ok(signal),
            Ok(Ok(report)) => return finish(app, args, path, file, &report),
            Ok(Err(error))
                if was_frozen
                    && tries < TRIES
                    && args.data_dir.is_none()
                    && !file.has_failed
                    && error.exit != Exit::Auth =>
            {
                app.out.status(&format!("{}; restarting the export", clean(&error.message)));
                (gateway, _) = connect(app, args).await?;
            }
            Ok(Err(error)) => return Err(error),
        }
    }
}

/// Puts the complete file in its place, and reports the result.
fn finish(app: &App, args: &Args, path: &Path, file: ExportFile, report: &ExportReport<'_>) -> Result<Exit> {
    file.new_file.finish().map_err(|error| unwritable(path, &error))?;

    if target(args).0 == path {
        print(app, report)?;
    } else {
        app.out.status(&format!("read from {}", clean(&report.source.to_string())));
    }
    Ok(Exit::Ok)
}

/// Loads the keys of a stopped node into this process, and connects to them.
async fn open_directory(app: &App, args: &Args, dir: &Path) -> Result<(GatewayClient, ExportSource)> {
    let (sender, loaded) = tokio::sync::oneshot::channel();
    let owned_dir = dir.to_owned();
    let keys = args.persist_key.clone();

    // The load can take minutes. On its own thread, it does not delay the response to a signal.
    std::thread::spawn(move || _ = sender.send(SavedKeys::load(&owned_dir, &keys)));
    let saved = loaded.await.map_err(|_| CliError::failed("the keys could not be loaded"))??;

    let mut gateway = GatewayClient::over(app, saved.socket)?;
    if let Some(name) = &args.namespace {
        gateway.enter(name, saved.namespaces).await?;
    }
    gateway.select(args.db).await?;

    Ok((gateway, ExportSource { address: None, cluster: None, data_dir: dir.display().to_string() }))
}

/// Connects to the selected cluster, or else to the server that the current or the output directory belongs to.
async fn connect(app: &App, args: &Args) -> Result<(GatewayClient, ExportSource)> {
    let local = LocalServer::find(app, target(args).0)?;
    let app = local.as_ref().map_or_else(|| app.clone(), |server| server.select(app));

    let mut gateway = GatewayClient::open(&app, args.namespace.as_deref()).await?;
    let node = gateway.node().await?;
    if let Some(server) = local {
        server.check(&node)?;
    }
    gateway.select(args.db).await?;

    let source = ExportSource {
        address: Some(gateway.connection().address().into()),
        cluster: (!node.cluster_id.is_empty()).then_some(node.cluster_name),
        data_dir: node.data_dir,
    };
    Ok((gateway, source))
}

async fn fill<'a>(
    app: &App,
    args: &Args,
    (gateway, frozen): (&mut GatewayClient, &mut FrozenKeys),
    source: &ExportSource,
    file: &mut ExportFile,
) -> Result<ExportReport<'a>> {
    let (path, format) = target(args);
    let mut rows = format.map(RowWriter::new);
    let mut export = match args.server {
        Some(Server::Valkey) => Export::for_valkey(),
        _ => Export::new(args.version.or(format.map(|_| RdbVersion::REDIS_7_4))),
    };

    // Redis 5 and 6 do not support functions, and abort when a file contains a library.
    let has_functions = format.is_none() && args.version.is_none_or(|version| version >= RdbVersion::REDIS_7);
    if has_functions && args.namespace.is_none() && args.pattern.is_none() {
        let payload = gateway.call(&["FUNCTION", "DUMP"]).await?;
        let libraries = libraries_of(payload.as_bytes().unwrap_or_default(), LIBRARIES_MAX, LIBRARY_BYTES_MAX);
        for code in libraries.map_err(CliError::failed)? {
            export.file.library(&code);
        }
    }

    let own_pattern = args.pattern.as_ref().map(|pattern| pattern.as_bytes().to_vec());
    let pattern = own_pattern.or_else(|| gateway.prefix().map(|prefix| glob_of_prefix(prefix.as_bytes())));
    let database = args.db.or(if let [only] = gateway.databases()[..] { Some(only) } else { None });
    frozen.begin(gateway, database, pattern).await?;

    let shown = TransferProgress::start(&app.out, None);
    while let Some(chunk) = frozen.next_chunk(gateway).await? {
        export.add_chunk(&chunk, |entry| gateway.is_inside_of(entry.database, &entry.key)).map_err(CliError::failed)?;

        let bytes = export.file.take();
        let written = match &mut rows {
            Some(rows) => rows.take(&bytes).and_then(|text| file.write(&text)),
            None => file.write(&bytes),
        };
        file.has_failed = written.is_err();
        written.map_err(|error| unwritable(path, &error))?;
        shown.show(file.bytes, export.keys, 0);
    }
    shown.finish();

    let keys = export.keys;
    let mut partly = std::mem::take(&mut export.partly);
    let mut needs_redis = false;
    match rows {
        Some(rows) => partly.extend(rows.into_partly()),
        None => {
            let (end, head) = export.finish();
            needs_redis = head.is_some() && args.server.is_none();
            file.write(&end).and_then(|()| file.replace_head(head)).map_err(|error| unwritable(path, &error))?;
        }
    }

    Ok(ExportReport {
        file: path.display().to_string(),
        keys,
        bytes: file.bytes,
        partly,
        source: source.clone(),
        needs_redis,
    })
}

fn print(app: &App, report: &ExportReport<'_>) -> Result<()> {
    if report.needs_redis {
        let text = "hash fields have TTLs, so the file needs Redis 7.4 or later; for Valkey, export with --for valkey";
        app.out.status(&format!("{} {text}", paint(Style::Yellow, "!")));
    }
    if app.out.is_machine() {
        return app.out.object("ExportReport", report);
    }
    for (what, keys) in &report.partly {
        app.out.status(&format!("{} exported without {what}: {}", paint(Style::Yellow, "!"), counted(keys, "key")));
    }
    let sign = paint(Style::Green, "✔");
    app.out.status(&format!(
        "{sign} exported {} ({}) to {} from {}",
        counted(report.keys, "key"),
        format_size(report.bytes),
        report.file,
        clean(&report.source.to_string())
    ));
    Ok(())
}

fn unwritable(path: &Path, error: &io::Error) -> CliError {
    CliError::failed(format!("cannot write {}", path.display())).why(error)
}

/// The output file, and the number of bytes written to it.
struct ExportFile {
    new_file: NewFile,
    bytes: u64,
    has_failed: bool,
}

impl ExportFile {
    fn create(path: &Path) -> io::Result<ExportFile> {
        Ok(ExportFile { new_file: NewFile::create(path, 0o666)?, bytes: 0, has_failed: false })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        self.new_file.file().write_all(bytes)
    }

    fn replace_head(&mut self, head: Option<Vec<u8>>) -> io::Result<()> {
        let Some(head) = head else { return Ok(()) };
        self.new_file.file().write_all_at(&head, 0)
    }
}
