//! Writes the RDB file of a standalone node, for Redis's saves. `dump.rs` in `dcache-replication` makes its contents.

use super::Store;
use dcache_base::disk::WritableFile;
use dcache_replication::dump::{Dump, DumpStep};
use dcache_replication::frozen::FrozenError;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// Poll interval while a dump waits for open requests.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Number of bytes written between syncs, which keeps the final sync short.
const SYNC_INTERVAL_BYTES: usize = 4 << 20;

impl Store {
    /// Writes all keys to `file` as of one point in time, and syncs it. Returns the engine's count of changes at that time.
    /// Fails if `should_continue` returns `false`.
    pub fn write_dump(&self, file: &File, should_continue: &dyn Fn() -> bool) -> io::Result<u64> {
        self.require_all_loaded()?;

        loop {
            let mut dump = Dump::for_save();
            let result = self.fill_dump(file, &mut dump, should_continue);
            let changes = dump.changes();
            self.core.replicator().end_dump(dump);

            match (result?, changes) {
                (true, Some(changes)) => return Ok(changes),
                _ => file.set_len(0)?,
            }
        }
    }

    /// Returns `false` if the dump must start again.
    fn fill_dump(&self, mut file: &File, dump: &mut Dump, should_continue: &dyn Fn() -> bool) -> io::Result<bool> {
        io::Seek::rewind(&mut file)?;
        let mut writer = BufWriter::with_capacity(1 << 18, file);
        let mut out = Vec::new();
        let mut unsynced = 0;

        while should_continue() {
            let was_frozen = dump.changes().is_some();
            let step = self.core.replicator().dump_on(dump, &mut out);
            if !was_frozen && dump.changes().is_some() {
                self.core.saves().on_frozen();
            }

            writer.write_all(&out)?;
            unsynced += out.len();
            if unsynced >= SYNC_INTERVAL_BYTES {
                unsynced = 0;
                file.sync()?;
                file.drop_cached_pages();
            }

            match step {
                DumpStep::More => {}
                DumpStep::Waiting => std::thread::sleep(BARRIER_POLL_INTERVAL),
                DumpStep::Failed(FrozenError::Flushed) => return Ok(false),
                DumpStep::Failed(_) => return Err(io::Error::other("the keys change faster than the disk takes them")),
                DumpStep::Done { head } => {
                    writer.flush()?;
                    file.write_all_at(&head.unwrap_or_default(), 0)?;
                    file.sync()?;
                    return Ok(true);
                }
            }
        }

        Err(io::Error::new(io::ErrorKind::Interrupted, "the save was interrupted"))
    }

    fn require_all_loaded(&self) -> io::Result<()> {
        let metadata = &self.core.view().metadata;
        let is_partial = metadata.is_formed() || metadata.table.iter().any(|config| config.disk_recovery.is_some());

        match is_partial {
            true => Err(io::Error::other("this node does not have all keys")),
            false => Ok(()),
        }
    }

    /// Returns whether a standalone node has loaded all of its files, and its write log, if any, covers all logged keys.
    pub fn has_saved_all_keys(&self) -> bool {
        let is_logged = !self.write_log().is_on() || self.is_log_complete();
        self.require_all_loaded().is_ok() && self.unreadable().is_none() && is_logged
    }

    /// Brings the node's own files up to date, so that a restart recovers at least the present state.
    pub fn save_now(&self) -> io::Result<()> {
        self.require_all_loaded()?;
        if let Some(why) = &self.locked {
            return Err(io::Error::other(why.clone()));
        }

        let metadata = &self.core.view().metadata;
        let Some(rules) = self.rules(metadata).filter(|rules| rules.survives_crash) else { return Ok(()) };

        if let Some(chain) = self.live_chain().filter(|_| self.is_log_complete() && rules.is_all_logged) {
            return self.flush_chain(chain.id, false).map(drop);
        }

        let mut written = self.writing.lock();
        self.keep_loaded_files(metadata)?;
        self.save_state(metadata, &rules, &mut written, None)
    }
}
