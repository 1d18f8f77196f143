//! A simulated disk. It keeps acknowledged writes, may tear unacknowledged ones, can fill up, and rejects writes from a
//! process that has been replaced.

use dcache_node_raft::Disk;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The disk contents, which outlive a node's processes.
#[derive(Debug, Default)]
pub struct Platter {
    files: BTreeMap<String, Vec<u8>>,
    /// The number of the only process that may write.
    life: u64,
    pub is_full: bool,
}

/// One process's handle to a [`Platter`].
#[derive(Debug)]
pub struct SimDisk {
    platter: Arc<Mutex<Platter>>,
    life: u64,
}

impl SimDisk {
    /// Attaches a new process, after which the previous one can no longer write. Appends `torn` to the log to simulate
    /// a partial write by the previous process.
    pub fn attach(platter: &Arc<Mutex<Platter>>, torn: &[u8]) -> Arc<SimDisk> {
        let mut content = platter.lock();
        content.life += 1;
        content.is_full = false;
        if let Some(log) = content.files.get_mut("log") {
            log.extend_from_slice(torn);
        }
        Arc::new(SimDisk { platter: platter.clone(), life: content.life })
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Vec<u8>>)) -> io::Result<()> {
        let mut platter = self.platter.lock();
        if platter.life != self.life || platter.is_full {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        change(&mut platter.files);
        Ok(())
    }
}

impl Disk for SimDisk {
    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.platter.lock().files.keys().cloned().collect())
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.platter.lock().files.get(name).cloned())
    }

    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.change(|files| files.entry(name.into()).or_default().extend_from_slice(bytes))
    }

    fn truncate(&self, name: &str, length: u64) -> io::Result<()> {
        self.change(|files| files.entry(name.into()).or_default().truncate(length as usize))
    }

    fn replace(&self, name: &str, parts: &[&[u8]]) -> io::Result<()> {
        self.change(|files| drop(files.insert(name.into(), parts.concat())))
    }

    fn overwrite(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.change(|files| {
            let file = files.entry(name.into()).or_default();
            file.resize(file.len().max(bytes.len()), 0);
            file[..bytes.len()].copy_from_slice(bytes);
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(|files| drop(files.remove(name)))
    }

    fn is_slow(&self) -> bool {
        false
    }
}
