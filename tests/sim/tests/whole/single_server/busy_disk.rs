//! A disk that lets the rest of the process run before each operation on a partition file or a directory.

use crate::volume::Mount;
use dcache_base::disk::{Disk, FileWriter, ReadableFile};
use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

thread_local! {
    static MEANWHILE: RefCell<Option<Rc<dyn Fn()>>> = const { RefCell::new(None) };
}

/// Sets the work that runs between the operations of this thread's disk.
pub fn set_meanwhile(work: Option<Rc<dyn Fn()>>) {
    MEANWHILE.set(work);
}

/// Runs `work` without anything else between its operations.
pub fn undisturbed(work: impl FnOnce()) {
    let meanwhile = MEANWHILE.take();
    work();
    MEANWHILE.set(meanwhile);
}

fn meanwhile() {
    if let Some(work) = MEANWHILE.take() {
        work();
        MEANWHILE.set(Some(work));
    }
}

#[derive(Debug)]
pub struct BusyDisk(pub Arc<Mount>);

impl Disk for BusyDisk {
    fn create(&self, path: &Path) -> io::Result<FileWriter> {
        // The log's thread creates its segments, and cannot run beside itself.
        if path.extension().is_none_or(|extension| extension != "log") {
            meanwhile();
        }
        self.0.create(path)
    }

    fn reopen(&self, path: &Path, length: u64) -> io::Result<FileWriter> {
        self.0.reopen(path, length)
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        meanwhile();
        self.0.overwrite(path, bytes)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadableFile>> {
        self.0.open(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        meanwhile();
        self.0.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        meanwhile();
        self.0.sync_dir(dir)
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        self.0.sync_file(path)
    }

    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        self.0.space(dir)
    }

    fn is_simulated(&self) -> bool {
        true
    }
}
