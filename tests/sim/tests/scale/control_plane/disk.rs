//! A disk that keeps only file names. No node restarts in this simulator, and the contents would take gigabytes.

use dcache_node_raft::Disk;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

#[derive(Debug, Default)]
pub struct NullDisk(Mutex<BTreeSet<String>>);

impl Disk for NullDisk {
    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().iter().cloned().collect())
    }

    fn read(&self, _: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn append(&self, _: &str, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn truncate(&self, _: &str, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn replace(&self, name: &str, _: &[&[u8]]) -> io::Result<()> {
        self.0.lock().insert(name.into());
        Ok(())
    }

    fn overwrite(&self, _: &str, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().remove(name);
        Ok(())
    }

    fn is_slow(&self) -> bool {
        false
    }
}
