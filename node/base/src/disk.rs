//! The file system operations that persistence and the metadata log need, as a trait, so that the simulator can run the
//! real code on a disk that fails.

use crate::paths::parent_of;
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A file system. The methods behave like their namesakes in [`std::fs`], including the kinds of their errors.
pub trait Disk: Debug + Send + Sync {
    /// Creates or truncates a file, and opens it for writing. Only its owner can read a new file.
    fn create(&self, path: &Path) -> io::Result<FileWriter>;

    /// Cuts an existing file to `length` bytes, and opens it for appending.
    fn reopen(&self, path: &Path, length: u64) -> io::Result<FileWriter>;

    /// Overwrites the start of a file in place, creating it if necessary. After a power failure, the overwritten bytes
    /// may have any content.
    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Opens a file for reading.
    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadableFile>>;

    /// Returns the paths of a directory's entries.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Creates a directory and its parents, unless they exist.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Renames a file or a directory atomically.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Deletes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Deletes a directory and its contents.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Makes the creation, renaming and removal of a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Makes the contents of a file durable that another process has written.
    fn sync_file(&self, path: &Path) -> io::Result<()>;

    /// Makes later reads of a file that another process has written return what is on the disk. After a failed sync,
    /// Linux keeps serving the lost pages from its cache, and reports later syncs as successful.
    fn forget_cached(&self, _path: &Path) {}

    /// Returns the free and the total bytes of the file system that holds `dir`, if known.
    fn space(&self, dir: &Path) -> Option<(u64, u64)>;

    /// Returns whether the disk is simulated, in which case its users neither sleep nor start threads.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Reads a whole file. Returns `None` only if the file does not exist.
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let Some(mut file) = unless_missing(self.open(path))? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    /// Gives the contents of `from`, which never change, the additional path `to`.
    fn link_or_copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        copy(self, from, to)
    }

    /// Replaces a file atomically and durably, through a temporary file with the given `extension`.
    fn replace(&self, path: &Path, extension: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = path.with_extension(extension);
        let mut file = self.create(&temporary)?;
        file.write_all(bytes)?;
        file.sync()?;

        self.rename_durably(&temporary, path)
    }

    /// Renames a file or a directory, and syncs the directory that it is now in.
    fn rename_durably(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.rename(from, to)?;
        self.sync_dir(parent_of(to))
    }
}

/// A file that is open for reading.
pub trait ReadableFile: Read + Seek {}

impl<T: Read + Seek> ReadableFile for T {}

/// A file that is open for appending. It stays open if it is renamed.
pub trait WritableFile: Debug + Send + Sync {
    /// Appends `bytes`. After an error, any prefix of them may have been written.
    fn append(&self, bytes: &[u8]) -> io::Result<()>;

    /// Makes the file's contents durable.
    fn sync(&self) -> io::Result<()>;

    /// Advises the system that the synced contents will not be read soon.
    fn drop_cached_pages(&self) {}

    /// Advises the system to start writing the contents to the disk, so that several files can be synced at once.
    fn start_writeback(&self) {}
}

/// A handle to a [`WritableFile`]. A clone can sync the file while the original is written to.
#[derive(Clone, Debug)]
pub struct FileWriter(pub Arc<dyn WritableFile>);

impl FileWriter {
    /// Makes the file's contents durable.
    pub fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    /// Like [`FileWriter::sync`], for a file that will not be read soon. Its cached pages would count against the memory
    /// limit.
    pub fn sync_and_release(&self) -> io::Result<()> {
        self.0.sync()?;
        self.0.drop_cached_pages();
        Ok(())
    }
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.append(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The machine's file system.
#[derive(Clone, Copy, Debug)]
pub struct LocalDisk;

impl Disk for LocalDisk {
    fn create(&self, path: &Path) -> io::Result<FileWriter> {
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        Ok(FileWriter(Arc::new(file)))
    }

    fn reopen(&self, path: &Path, length: u64) -> io::Result<FileWriter> {
        let file = File::options().append(true).open(path)?;
        file.set_len(length)?;
        Ok(FileWriter(Arc::new(file)))
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        file.write_all_at(bytes, 0)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadableFile>> {
        Ok(Box::new(File::open(path)?))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link_or_copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to).or_else(|_| copy(self, from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        match File::open(dir)?.sync_all() {
            // Some file systems cannot sync a directory. Redis and PostgreSQL accept that too.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            result => result,
        }
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_data()
    }

    fn forget_cached(&self, path: &Path) {
        // The read reports a file that cannot be opened. Pages whose sync fails are dropped like the others.
        if let Ok(file) = File::open(path) {
            let _ = file.sync_data();
            file.drop_cached_pages();
        }
    }

    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        let disk = rustix::fs::statvfs(dir).ok()?;
        Some((disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize))
    }
}

impl WritableFile for File {
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut file = self;
        file.write_all(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    #[cfg(target_os = "linux")]
    fn drop_cached_pages(&self) {
        // The advice is optional, and some file systems reject it.
        let _ = rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed);
    }

    fn start_writeback(&self) {
        // Linux starts to write the dirty pages that it is asked to drop.
        self.drop_cached_pages();
    }
}

/// Returns whether `error` means that the disk or the user's quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether `error` is `EIO`.
pub fn is_device_error(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::IO)
}

/// Turns the error `NotFound`, and no other, into `None`.
pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn copy(disk: &(impl Disk + ?Sized), from: &Path, to: &Path) -> io::Result<()> {
    let mut source = disk.open(from)?;
    let mut target = disk.create(to)?;
    io::copy(&mut source, &mut target)?;
    target.sync()
}
