//! A disk that keeps only file names. No node restarts in this simulator, and the contents would take gigabytes.

use dcache_base::disk::{Disk, FileWriter, ReadableFile, WritableFile};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Debug, Default)]
pub struct NullDisk(Mutex<BTreeSet<PathBuf>>);

#[derive(Debug)]
struct NullFile;

impl Disk for NullDisk {
    fn create(&self, path: &Path) -> io::Result<FileWriter> {
        self.0.lock().insert(path.into());
        Ok(FileWriter(Arc::new(NullFile)))
    }

    fn reopen(&self, path: &Path, _: u64) -> io::Result<FileWriter> {
        self.create(path)
    }

    fn overwrite(&self, _: &Path, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn open(&self, _: &Path) -> io::Result<Box<dyn ReadableFile>> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn list(&self, _: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.0.lock().iter().cloned().collect())
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.lock().insert(to.into());
        self.remove_file(from)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.lock().remove(path);
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.lock().retain(|path| !path.starts_with(dir));
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_file(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn space(&self, _: &Path) -> Option<(u64, u64)> {
        None
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

impl WritableFile for NullFile {
    fn append(&self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
