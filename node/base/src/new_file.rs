//! Output files at a path that the user chose. A file appears whole or not at all.

use crate::disk::{Disk, LocalDisk};
use crate::paths::parent_of;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// A file that keeps a temporary name until it is complete. An unfinished file is removed on drop.
#[derive(Debug)]
pub struct NewFile {
    path: PathBuf,
    temporary: NamedTempFile,
}

impl NewFile {
    /// Begins a file for `path`, with the permissions `mode` less the umask.
    pub fn create(path: &Path, mode: u32) -> io::Result<NewFile> {
        let path = replaceable(path)?;
        let name = path.file_name().ok_or(io::ErrorKind::IsADirectory)?;

        // Opened here, because tempfile's own errors would name the temporary file.
        let open = |temporary: &Path| File::options().write(true).create_new(true).mode(mode).open(temporary);
        let temporary = tempfile::Builder::new().prefix(name).suffix(".tmp").make_in(parent_of(&path), open)?;

        Ok(NewFile { path, temporary })
    }

    /// Returns the file, for writing.
    pub fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Gives the file its name, durably.
    pub fn finish(self) -> io::Result<()> {
        self.file().sync_all()?;
        self.temporary.persist(&self.path)?;
        LocalDisk.sync_dir(parent_of(&self.path))
    }
}

/// Writes a file that only its owner can read, and creates its directory if necessary.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(parent_of(path))?;

    let new_file = NewFile::create(path, 0o600)?;
    new_file.file().write_all(bytes)?;
    new_file.finish()
}

/// Returns the path to rename a new file to, so that a symbolic link at `path` is kept. Fails if the rename would
/// destroy a directory, a device or a pipe.
pub fn replaceable(path: &Path) -> io::Result<PathBuf> {
    match fs::metadata(path) {
        Ok(existing) if existing.is_file() => path.canonicalize(),
        Ok(existing) if existing.is_dir() => Err(io::Error::new(io::ErrorKind::IsADirectory, "it is a directory")),
        Ok(_) => Err(io::Error::other("it is not a regular file")),
        Err(_) => Ok(path.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{FileTypeExt, MetadataExt, symlink};
    use std::os::unix::net::UnixListener;

    #[test]
    fn replacing_keeps_a_symbolic_link() {
        let dir = tempfile::tempdir().expect("no I/O error");
        let target = dir.path().join("target");
        let link = dir.path().join("link");
        fs::write(&target, "old").expect("no I/O error");
        symlink(&target, &link).expect("no I/O error");

        write_private(&link, b"new").expect("no I/O error");

        assert!(link.is_symlink());
        assert_eq!(fs::read(&target).expect("no I/O error"), b"new");
        assert_eq!(fs::metadata(&target).expect("no I/O error").mode() & 0o777, 0o600);
    }

    #[test]
    fn special_file_is_not_replaced() {
        let dir = tempfile::tempdir().expect("no I/O error");
        let socket = dir.path().join("socket");
        UnixListener::bind(&socket).expect("no I/O error");

        let error = write_private(&socket, b"new").expect_err("a socket is no regular file");

        assert_eq!(error.to_string(), "it is not a regular file");
        assert!(fs::metadata(&socket).expect("no I/O error").file_type().is_socket());
    }

    #[test]
    fn unfinished_file_leaves_nothing() {
        let dir = tempfile::tempdir().expect("no I/O error");

        drop(NewFile::create(&dir.path().join("out"), 0o666).expect("no I/O error"));

        assert_eq!(fs::read_dir(dir.path()).expect("no I/O error").count(), 0);
    }
}
