//! The places that hold snapshots: directories, and prefixes in S3 buckets.
//!
//! Both are named by a path, such as `/srv/backup` or `s3://bucket/backup`. Every call blocks, possibly for long, and must
//! not be made from an asynchronous task. The contents of the files are defined elsewhere.

mod directory;
mod profile;
mod s3;

pub use directory::Directory;

use dcache_protocol::snapshot::S3_SCHEME;
use std::fmt::Debug;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A place from which files can be read. A missing file is the error `NotFound`.
pub trait Source: Debug + Send + Sync {
    /// Returns the size of a file.
    fn size(&self, path: &Path) -> io::Result<u64>;

    /// Returns some bytes of a file from `offset`, which must be less than its size.
    fn read_at(&self, path: &Path, offset: u64) -> io::Result<Vec<u8>>;
}

/// A place that can also be listed and written.
pub trait Destination: Source {
    /// Returns the subdirectories of `dir`.
    fn subdirectories(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Fails unless `dir` can take new files. `name` distinguishes concurrent callers.
    fn probe(&self, dir: &Path, name: &str) -> io::Result<()>;

    /// Starts a file of about `bytes` below `root`, which must exist. The file appears once it is complete.
    fn create(&self, root: &Path, path: &Path, bytes: u64) -> io::Result<Box<dyn Upload>>;

    /// Removes a file, if it exists.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with its contents, if it exists.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
}

/// A file that is being written. Dropping it discards the file.
pub trait Upload: Write + Send {
    /// Makes the file durable and visible.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// Returns whether `path` is in an S3 bucket.
pub fn is_in_bucket(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(S3_SCHEME.as_bytes())
}

/// Returns the place that `path` is in. A bucket is configured by this process's environment.
pub fn open(path: &Path) -> io::Result<Arc<dyn Destination>> {
    match is_in_bucket(path) {
        true => Ok(Arc::new(s3::Bucket::open(path)?)),
        false => Ok(Arc::new(Directory)),
    }
}
