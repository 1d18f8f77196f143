//! The storage interface of the metadata log, and its implementation on a directory.
//!
//! An implementation must keep every write that it acknowledges. The simulator's disk loses or tears unacknowledged
//! writes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

/// A flat set of named files.
pub trait Disk: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the path of a file, for use in messages.
    fn path(&self, name: &str) -> PathBuf;

    /// Returns the names of all files.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Reads a whole file. Returns `None` if it does not exist.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// Appends to an existing file. The data is durable when this returns. After an error, any part of it may have been
    /// written.
    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Durably truncates a file to `length` bytes.
    fn truncate(&self, name: &str, length: u64) -> io::Result<()>;

    /// Atomically creates or replaces a file. After a crash, either the old or the new content is there in full.
    fn replace(&self, name: &str, parts: &[&[u8]]) -> io::Result<()>;

    /// Overwrites the start of a file, creating it if necessary. After a crash, the overwritten bytes may have any
    /// content.
    fn overwrite(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Deletes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns `true` if operations may block, and so must not run on a thread that has other work.
    fn is_slow(&self) -> bool;
}

/// A [`Disk`] backed by a directory in the file system.
#[derive(Debug)]
pub struct LogDirectory {
    dir: PathBuf,
    open: Mutex<BTreeMap<String, Arc<File>>>,
}

impl LogDirectory {
    /// Opens `dir`, creating it if necessary.
    pub fn open(dir: &Path) -> io::Result<Arc<LogDirectory>> {
        fs::create_dir_all(dir)?;
        Ok(Arc::new(LogDirectory { dir: dir.into(), open: Mutex::default() }))
    }

    fn file(&self, name: &str, options: &fs::OpenOptions) -> io::Result<Arc<File>> {
        let mut open = self.open.lock();
        if let Some(file) = open.get(name) {
            return Ok(file.clone());
        }
        let file = Arc::new(options.open(self.dir.join(name))?);
        open.insert(name.into(), file.clone());
        Ok(file)
    }
}

impl Disk for LogDirectory {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        fs::read_dir(&self.dir)?.map(name).collect()
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.dir.join(name)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let file = self.file(name, File::options().append(true))?;
        (&*file).write_all(bytes)?;
        file.sync_data()
    }

    fn truncate(&self, name: &str, length: u64) -> io::Result<()> {
        let file = self.file(name, File::options().append(true))?;
        file.set_len(length)?;
        file.sync_all()
    }

    fn replace(&self, name: &str, parts: &[&[u8]]) -> io::Result<()> {
        let path = self.dir.join(name);
        let temporary = path.with_extension("new");
        let mut file = File::create(&temporary)?;
        parts.iter().try_for_each(|part| file.write_all(part))?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        self.open.lock().remove(name);
        File::open(&self.dir)?.sync_all()
    }

    fn overwrite(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let file = self.file(name, File::options().create(true).truncate(false).write(true))?;
        file.write_all_at(bytes, 0)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.open.lock().remove(name);
        fs::remove_file(self.dir.join(name))
    }

    fn is_slow(&self) -> bool {
        true
    }
}

/// Runs `work` on a blocking thread if the disk is slow, and inline otherwise.
pub async fn on<T: Send + 'static>(
    disk: &Arc<dyn Disk>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match disk.is_slow() {
        true => tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?,
        false => work(),
    }
}
