//! The directory `kept/`, which preserves files with keys that were not loaded. A node never loads them.
//!
//! `kept/first` and `kept/latest` are each a whole store. They follow the node's protections: `FLUSHALL` deletes them,
//! and a data key encrypts them.

use super::{Directory, name_of};
use crate::KEPT_DIR;
use crate::manifest::copies::Copies;
use crate::manifest::{Entry, FileName};
use crate::segment::SegmentId;
use dcache_base::disk::unless_missing;
use dcache_base::paths::parent_of;
use std::io;
use std::path::{Path, PathBuf};

/// The state of [`KEPT_DIR`].
#[derive(Debug, Default)]
pub(super) struct KeptState {
    /// Whether the files have been checked for encryption since the last one was added.
    is_checked: bool,
    /// Whether a flush has yet to delete the files.
    is_flushed: bool,
    /// The next serial number when this process last preserved the store.
    next_serial: Option<u64>,
}

impl Directory {
    /// Preserves the store in [`KEPT_DIR`], with hard links where possible. To bound the space, only the first and the
    /// latest such copy remain.
    pub fn keep(&self) -> io::Result<()> {
        let _collecting = self.collecting.lock();

        let state = self.state.lock();
        let mut manifest = state.manifest.clone();
        let active_chain = state.active_chain;
        let drafts = state.drafts.clone();
        // No file is written while the directory is unread.
        let next_serial = state.unread.is_none().then_some(state.next_serial);
        drop(state);

        let is_new = |serial| drafts.contains(&serial) || next_serial.is_some_and(|next| serial >= next);
        let is_growing = |path: &Path| {
            SegmentId::parse(name_of(path)).is_some_and(|segment| Some(segment.chain) == active_chain)
                || FileName::parse(name_of(path)).is_some_and(|name| is_new(name.serial))
        };
        // The manifest's files are overwritten in place, so they cannot be shared.
        let has_keys =
            |path: &Path| ["part", "log", "bad", "enc"].iter().any(|it| path.extension() == Some(it.as_ref()));

        let dir = self.new_kept_dir()?;
        let paths = unless_missing(self.disk.list(&self.path))?.unwrap_or_default();
        for path in paths.iter().filter(|path| has_keys(path) && !is_growing(path)) {
            unless_missing(self.disk.link_or_copy(path, &dir.join(name_of(path))))?;
        }

        if manifest.log.as_ref().is_some_and(|chain| Some(chain.id) == active_chain) {
            manifest.set_log(None);
        }
        Copies::new(&dir).write(&*self.disk, &manifest)?;
        self.disk.sync_dir(&dir)?;
        self.disk.sync_dir(parent_of(&self.path))?;

        let kept = &mut self.state.lock().kept;
        kept.is_checked = false;
        kept.next_serial = next_serial;
        Ok(())
    }

    /// Like [`Directory::keep`], unless this process has preserved `entry` already.
    pub fn keep_entry(&self, entry: &Entry) -> io::Result<()> {
        let serial = entry.file.map(|file| file.name.serial);
        let is_kept = serial < self.state.lock().kept.next_serial;

        if is_kept { Ok(()) } else { self.keep() }
    }

    /// Records that files were added to [`KEPT_DIR`].
    pub fn note_kept(&self) {
        self.state.lock().kept.is_checked = false;
    }

    /// Has [`Directory::remove_flushed_kept`] delete the preserved files. Does no I/O.
    pub fn flush_kept(&self) {
        self.state.lock().kept.is_flushed = true;
    }

    /// Deletes [`KEPT_DIR`] and the remains of damaged files, if they have been flushed. After a failure, the next call
    /// tries again.
    pub fn remove_flushed_kept(&self) -> io::Result<()> {
        if !std::mem::take(&mut self.state.lock().kept.is_flushed) {
            return Ok(());
        }

        self.remove_remains().and_then(|()| self.remove_kept()).inspect_err(|_| self.flush_kept())
    }

    /// Encrypts the preserved files that were written without the data key, if there is one.
    pub fn encrypt_kept(&self) {
        if !std::mem::replace(&mut self.state.lock().kept.is_checked, true) {
            self.encrypt_below(self.kept_dir());
        }
    }

    /// Deletes the damaged files that were set aside.
    pub fn remove_remains(&self) -> io::Result<()> {
        let mut paths = unless_missing(self.disk.list(&self.path))?.unwrap_or_default();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "bad" || extension == "enc"));

        paths.iter().try_for_each(|path| self.disk.remove_file(path))
    }

    /// Returns an empty directory in [`KEPT_DIR`].
    pub(crate) fn new_kept_dir(&self) -> io::Result<PathBuf> {
        let kept = self.kept_dir();
        let has_first = unless_missing(self.disk.list(&kept.join("first")))?.is_some();
        let dir = kept.join(if has_first { "latest" } else { "first" });

        unless_missing(self.disk.remove_dir_all(&dir))?;
        self.disk.create_dir_all(&dir)?;
        Ok(dir)
    }

    fn remove_kept(&self) -> io::Result<()> {
        let kept = self.kept_dir();
        if let Ok(None) = unless_missing(self.disk.list(&kept)) {
            return Ok(());
        }

        self.disk.remove_dir_all(&kept)?;
        self.disk.sync_dir(parent_of(&kept))
    }

    fn kept_dir(&self) -> PathBuf {
        self.path.with_file_name(KEPT_DIR)
    }
}
