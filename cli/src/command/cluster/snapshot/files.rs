//! Opens a snapshot and verifies its files, wherever they are: in a bucket, on this machine or on the nodes' disks.

use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::TransferProgress;
use dcache_client::Control;
use dcache_node::KeySource;
use dcache_node::snapshot::archive::{self, Directory, Source};
use dcache_node::snapshot::{CheckedFile, Opened, SnapshotError};
use dcache_protocol::NodeId;
use dcache_protocol::encoding::from_base64;
use dcache_protocol::snapshot::{FileQuery, FileRange};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::runtime::Handle;

/// Maximum number of problems to list in an error.
const PROBLEMS_SHOWN: usize = 10;

/// A snapshot whose files have been verified.
pub struct Verified {
    pub snapshot: Opened,
    pub files: Vec<CheckedFile>,
    /// The number of files that are on the nodes, and not on this machine.
    pub remote_files: usize,
}

/// The files of this machine, and of the cluster's nodes where it has none.
#[derive(Debug)]
struct LocalOrNodes {
    control: Option<Control>,
    runtime: Handle,
    found: Mutex<Found>,
}

#[derive(Debug, Default)]
struct Found {
    /// The node that has each file, and the file's size.
    holders: BTreeMap<PathBuf, (NodeId, u64)>,
    /// The reason why the nodes cannot be asked. They are not asked again.
    failure: Option<String>,
}

/// Runs `work`, which may block, on a thread. The process does not wait for it when it exits.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || _ = sender.send(work()));

    result.await.map_err(|_| CliError::new(Exit::Bug, "a thread has failed"))
}

impl Verified {
    /// Opens the snapshot in `dir` and verifies each file: all of its copies if `checks_all` is set.
    pub async fn open(app: &App, dir: &Path, keys: &[KeySource], checks_all: bool) -> Result<Verified> {
        let files = LocalOrNodes { control: app.control().ok(), runtime: Handle::current(), found: Mutex::default() };
        let files = Arc::new(files);
        let (dir, keys, output) = (dir.to_owned(), keys.to_vec(), app.out.clone());

        blocking(move || {
            let source: Arc<dyn Source> = match archive::is_in_bucket(&dir) {
                true => archive::open(&dir).map_err(|error| CliError::failed(error.to_string()))?,
                false => files.clone(),
            };
            let mut snapshot = Opened::read(source, &dir).map_err(|error| files.explain(snapshot_error(error)))?;
            snapshot.unlock(&keys).map_err(snapshot_error)?;

            let listed = &snapshot.manifest.files;
            let copies =
                |file: &dcache_protocol::snapshot::ManifestFile| if checks_all { file.paths().count() } else { 1 };
            let shown =
                TransferProgress::start(&output, Some(listed.iter().map(|it| it.bytes * copies(it) as u64).sum()));
            let mut read = 0;
            let mut progress = |bytes| {
                read += bytes;
                shown.show_bytes(read);
            };

            let checked = listed.iter().map(|file| snapshot.check(file, checks_all, &mut progress)).collect();
            shown.finish();

            let remote_files = files.found.lock().holders.len();
            Ok(Verified { snapshot, files: checked, remote_files })
        })
        .await?
    }

    /// Returns the problem of each copy that is not intact.
    pub fn problems(&self) -> Vec<String> {
        self.files.iter().flat_map(|file| &file.problems).map(ToString::to_string).collect()
    }

    /// Fails unless every file has an intact copy.
    pub fn require_whole(&self) -> Result<()> {
        let lost: Vec<&CheckedFile> = self.files.iter().filter(|file| !file.is_intact).collect();
        let mut problems = lost.iter().flat_map(|file| &file.problems).map(ToString::to_string);
        let Some(first) = problems.next() else { return Ok(()) };

        let message = format!("{} of {} files are damaged or missing", lost.len(), self.files.len());
        let mut error = CliError::new(Exit::Unhealthy, message).why(first);
        error = problems.by_ref().take(PROBLEMS_SHOWN - 1).fold(error, CliError::hint);
        if problems.next().is_some() {
            error = error.hint("more files are affected; dcache snapshot verify -o json lists them all");
        }

        if lost.iter().any(|file| file.path.is_none()) && !archive::is_in_bucket(&self.snapshot.dir) {
            error = error.hint(
                "if each node has its own disk, log in to their cluster as an admin, or merge their directories: dcache \
                 help backup",
            );
        }
        Err(error.hint("to restore the intact keys: dcache snapshot restore --partial"))
    }
}

impl LocalOrNodes {
    fn range(&self, path: &Path, offset: u64, node: Option<NodeId>) -> std::result::Result<FileRange, CliError> {
        let control = self.control.as_ref().ok_or_else(|| CliError::failed("no cluster is selected"))?;
        let path = std::path::absolute(path).map_err(|error| CliError::failed(error.to_string()))?;

        let query = FileQuery { path: path.display().to_string(), offset, node };
        Ok(self.runtime.block_on(control.snapshot_file(&query))?)
    }

    /// Returns the node that has a file and its size, or `None` if no node is known to have it.
    fn holder_of(&self, path: &Path) -> Option<(NodeId, u64)> {
        let mut found = self.found.lock();

        if found.failure.is_none() && !found.holders.contains_key(path) {
            match self.range(path, 0, None) {
                Ok(range) => _ = found.holders.insert(path.into(), (range.node, range.file_bytes)),
                Err(error) if error.exit == Exit::NotFound => {}
                Err(error) => found.failure = Some(error.message),
            }
        }
        found.holders.get(path).copied()
    }

    /// Adds the reason why the nodes could not be asked, if there is one.
    fn explain(&self, error: CliError) -> CliError {
        match &self.found.lock().failure {
            Some(why) => error.hint(format!("the nodes were not searched for it: {why}")),
            None => error,
        }
    }
}

impl Source for LocalOrNodes {
    fn size(&self, path: &Path) -> io::Result<u64> {
        Directory.size(path).or_else(|error| self.holder_of(path).map(|(_, bytes)| bytes).ok_or(error))
    }

    fn read_at(&self, path: &Path, offset: u64) -> io::Result<Vec<u8>> {
        Directory.read_at(path, offset).or_else(|error| {
            let (node, _) = self.holder_of(path).ok_or(error)?;
            let range = self.range(path, offset, Some(node)).map_err(|error| io::Error::other(error.message))?;
            from_base64(range.data.as_bytes()).ok_or_else(|| io::Error::other("invalid response"))
        })
    }
}

pub fn snapshot_error(error: SnapshotError) -> CliError {
    let message = error.to_string();
    match error {
        SnapshotError::Foreign { .. } => CliError::new(Exit::NotFound, message)
            .hint("pass the directory of a single snapshot; to list the snapshots: dcache snapshot list [DIR]"),
        SnapshotError::Newer { .. } => {
            CliError::new(Exit::Version, message).hint("use the dcache release that wrote the snapshot")
        }
        SnapshotError::Key { .. } => {
            CliError::new(Exit::Auth, message).hint("pass the snapshot's encryption key: --persist-key file:PATH")
        }
        SnapshotError::Damaged { .. } => CliError::new(Exit::Unhealthy, message),
        SnapshotError::Unreadable { .. } => CliError::failed(message),
    }
}
