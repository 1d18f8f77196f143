//! Checks that the files of a standalone node belong to its manifest.
//!
//! A backup tool that copies a running node can take files from before and after a save, and an archive that is unpacked
//! over a directory leaves the later files in place. Loading such a mixture would give a state that has never existed.

use super::StoreDir;
use crate::persist::file::FileSummary;
use crate::persist::write_log::manifest::{MANIFEST_FILE, Manifest};
use std::io;

impl StoreDir {
    /// Fails if a partition file or a segment is from another moment than the manifest.
    pub(super) fn require_one_moment(&self) -> io::Result<()> {
        let Some(manifest) = self.manifest() else { return Ok(()) };

        let file = self.files().into_values().find(|file| !belongs_to(file, &manifest));
        let segment =
            self.segments(&manifest)?.into_iter().find(|it| manifest.is_closed && it.start >= manifest.synced);
        let path = match (file, segment) {
            (Some(file), _) => self.path(file.head.partition),
            (None, Some(segment)) => self.dir.join(segment.file_name()),
            (None, None) => return Ok(()),
        };

        Err(io::Error::other(format!(
            "{} is from another moment than {MANIFEST_FILE}, because the directory was copied during a save or a backup was \
             unpacked over it; restore a backup into an empty directory, or delete {} to load each partition as it is",
            path.display(),
            self.dir.join(MANIFEST_FILE).display()
        )))
    }

    /// Records that the log's `chain` takes records again after a shutdown. This must precede a new segment.
    pub fn reopen_log(&self, chain: u64) -> io::Result<()> {
        let is_closed = |manifest: &Manifest| manifest.is_closed && manifest.chain == chain;
        if !self.state.lock().manifest.as_ref().is_some_and(is_closed) {
            return Ok(());
        }

        // LOCK: a checkpoint must not commit between the read and the write.
        let mut names = self.names.lock();
        let epoch = self.epoch();
        match self.manifest().filter(is_closed) {
            Some(manifest) => self.replace_manifest(&mut names, epoch, &Manifest { is_closed: false, ..manifest }),
            None => Ok(()),
        }
    }
}

fn belongs_to(file: &FileSummary, manifest: &Manifest) -> bool {
    // A node that has joined a cluster writes files without a chain.
    let Some(stamps) = manifest.stamps.as_ref().filter(|_| file.head.chain.is_some()) else { return true };

    // A checkpoint of a live log replaces the files before the manifest.
    let is_of_next_checkpoint = file.head.chain == Some(manifest.chain) && file.log_offset() >= manifest.start;
    is_of_next_checkpoint || stamps.get(&file.head.partition) == Some(&file.stamp())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::dir::STORE_DIR;
    use crate::persist::fixture::{TIMEOUT, serve, start_with};
    use dcache_base::disk::LocalDisk;
    use dcache_protocol::{Consistency, Persist};
    use std::path::{Path, PathBuf};
    use std::sync::Arc;

    /// Runs process number `count`, which sets a key and stops. Returns the files that it leaves in the store.
    fn run(dir: &Path, count: u64, persist: Persist, key: &str) -> Vec<(PathBuf, Vec<u8>)> {
        let (store, metadata) = start_with(dir, count, persist, Consistency::Eventual);
        serve(&store, &metadata, "PING\r\n");
        store.save_now().expect("the keys are saved");
        serve(&store, &store.core.view().metadata, &format!("SET {key} {count}\r\n"));
        store.write_last(&store.core.view().metadata, TIMEOUT).expect("the keys are saved");

        let paths =
            std::fs::read_dir(dir.join(STORE_DIR)).expect("readable").map(|entry| entry.expect("readable").path());
        paths.map(|path| (path.clone(), std::fs::read(path).expect("readable"))).collect()
    }

    fn is_refused(dir: &Path) -> bool {
        let opened = StoreDir::open(Arc::new(LocalDisk), dir, |_| true);
        opened.is_err_and(|error| error.to_string().contains("from another moment"))
    }

    #[test]
    fn backup_over_a_later_directory_is_refused() {
        for persist in [Persist::Log, Persist::Every(3_600_000)] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let backup = run(dir.path(), 1, persist, "a");
            run(dir.path(), 2, persist, "b");
            assert!(!is_refused(dir.path()));

            for (path, bytes) in backup {
                std::fs::write(path, bytes).expect("written");
            }
            assert!(is_refused(dir.path()), "{persist:?}");
        }
    }

    #[test]
    fn file_of_an_earlier_save_is_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let earlier = run(dir.path(), 1, Persist::Every(3_600_000), "a");
        run(dir.path(), 2, Persist::Every(3_600_000), "a");

        for (path, bytes) in earlier.iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "part")) {
            std::fs::write(path, bytes).expect("written");
        }
        assert!(is_refused(dir.path()));
    }
}
