//! Reads the listed partition files and chains.
//!
//! A corrupt file is renamed to `*.bad`, and its entry counts as damaged, as does one whose file is missing. A file that
//! fails to read for any other reason is left as it is, and its entry counts as unreadable.

use super::{Directory, name_of};
use crate::file::{inspect, is_corrupt, read_from};
use crate::manifest::{Chain, Entry, Fault, SealedChain};
use crate::segment::{SegmentId, SegmentReader};
use dcache_base::disk::{is_device_error, unless_missing};
use dcache_protocol::{LEVEL, SlotRange};
use dcache_replication::effect::filter_chunk;
use std::io;
use std::path::PathBuf;

impl Directory {
    /// Calls `show` with each frame of the file of `entry`, without the keys that are flushed or outside `slots`.
    pub fn read_file(&self, slots: SlotRange, entry: &Entry, mut show: impl FnMut(&[u8])) -> io::Result<()> {
        let Some(path) = self.path_of(entry) else { return Ok(()) };

        // No replica resumes from a filtered file, so it is right that the filter undoes open rounds.
        let is_kept = |database, slot| {
            !entry.flushed.contains(&database) && (slots.first.number()..=slots.last.number()).contains(&slot)
        };
        let is_whole = entry.flushed.is_empty() && entry.head.partition.slots(entry.head.partitions) == slots;

        read_from(&*self.disk, &path, self.key.as_ref(), |_, frame| match is_whole {
            true => show(frame),
            false => show(&filter_chunk(frame, is_kept)),
        })
    }

    /// Returns the path of the file of `entry`, if it has one.
    pub fn path_of(&self, entry: &Entry) -> Option<PathBuf> {
        Some(self.path.join(entry.file?.name.to_string()))
    }

    /// Records that reading the file of `entry` has failed.
    pub fn note_failure(&self, slots: SlotRange, entry: &Entry, error: &io::Error) {
        let path = self.path_of(entry).unwrap_or_else(|| self.path.clone());
        let is_missing = error.kind() == io::ErrorKind::NotFound;

        if !is_missing && !is_corrupt(error) {
            if entry.fault.is_none() {
                tracing::error!("cannot read {}: {error}; keeping it and retrying", path.display());
            }
            return self.set_fault(slots, entry, Some(Fault::Unreadable(format!("{}: {error}", path.display()))));
        }

        let why = format!("{} is missing or damaged ({error})", path.display());
        tracing::error!("{why}");
        self.set_fault(slots, entry, Some(Fault::Damaged(why)));

        if let Some(file) = entry.file.filter(|_| !is_missing) {
            let aside = self.path.join(format!("{:05}.bad", file.name.partition.0));
            if let Err(error) = unless_missing(self.disk.rename(&path, &aside)) {
                tracing::error!("cannot rename {}: {error}", path.display());
            }
        }
    }

    /// Reads the unreadable files in full. Returns the number of those that can be loaded now.
    pub fn retry_files(&self) -> usize {
        let is_due = |entry: &Entry| matches!(entry.fault, Some(Fault::Unreadable(_)));
        let mut count = 0;

        for (slots, entry) in self.entries_where(is_due) {
            match self.inspect_file(&entry).and_then(|()| self.read_file(slots, &entry, |_| ())) {
                Ok(()) => {
                    self.set_fault(slots, &entry, None);
                    count += 1;
                }
                Err(error) => self.note_failure(slots, &entry, &error),
            }
        }
        count + self.retry_tails()
    }

    fn retry_tails(&self) -> usize {
        let mut due = self.entries_where(|entry| matches!(entry.fault, Some(Fault::UnreadableTail(_))));

        for SealedChain { chain, .. } in self.manifest(|manifest| manifest.sealed.clone()) {
            let is_needed = due.iter().any(|(_, entry)| entry.has_tail_in(chain.id));

            if is_needed && self.read_chain(&chain, chain.synced, |_, _| Ok(())).is_err() {
                due.retain(|(_, entry)| !entry.has_tail_in(chain.id));
            }
        }

        for (slots, entry) in &due {
            self.set_fault(*slots, entry, None);
        }
        due.len()
    }

    /// Checks the header and the footer of every listed file.
    pub(super) fn inspect_files(&self) {
        for (slots, entry) in self.entries_where(|entry| entry.file.is_some() && entry.fault.is_none()) {
            if let Err(error) = self.inspect_file(&entry) {
                self.note_failure(slots, &entry, &error);
            }
        }
    }

    fn entries_where(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<(SlotRange, Entry)> {
        self.manifest(|manifest| {
            let wanted = manifest.entries.iter().filter(|(_, entry)| is_wanted(entry));
            wanted.map(|(slots, entry)| (slots, entry.clone())).collect()
        })
    }

    fn inspect_file(&self, entry: &Entry) -> io::Result<()> {
        let Some((path, file)) = self.path_of(entry).zip(entry.file) else { return Ok(()) };
        let summary = inspect(&*self.disk, &path)?;

        let why = if summary.head.level > LEVEL {
            "it was written by a newer release"
        } else if summary.stamp() != file.stamp {
            "it is from another moment than the manifest"
        } else {
            self.state.lock().has_encrypted_files |= summary.head.salt.is_some();
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }

    /// Makes later reads of a chain that an earlier process has written return what is on the disk.
    pub fn forget_cached(&self, chain: &Chain) -> io::Result<()> {
        for segment in self.segments(chain)? {
            self.disk.forget_cached(&self.path.join(segment.file_name()));
        }
        Ok(())
    }

    /// Makes a chain of an earlier process durable.
    pub fn sync_chain(&self, chain: &Chain) -> io::Result<()> {
        for segment in self.segments(chain)? {
            self.disk.sync_file(&self.path.join(segment.file_name()))?;
        }
        unless_missing(self.sync()).map(drop)
    }

    /// Calls `visit` with the offset and the records of each batch of `chain` before `end`. An `end` of `u64::MAX` reads
    /// up to a torn tail. Fails if the chain is damaged.
    pub fn read_chain(
        &self,
        chain: &Chain,
        end: u64,
        mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut reached = chain.start;
        let read = self.read_batches(chain, end, |start, batch| {
            reached = start + batch.len() as u64;
            visit(start, batch)
        });

        // The kernel may refuse to read the pages that it has failed to write.
        let may_end = chain.has_failed_sync && end == u64::MAX && reached >= chain.synced;
        match read {
            Err(error) if may_end && is_device_error(&error) => {
                tracing::warn!("the write log is cut off at offset {reached}, after which its last sync has failed");
                Ok(())
            }
            read => read,
        }
    }

    fn read_batches(
        &self,
        chain: &Chain,
        end: u64,
        mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        if end <= chain.start {
            return Ok(());
        }

        let segments = self.segments(chain)?;
        let mut offset = chain.start;
        let mut is_damaged = false;
        let mut is_torn = false;

        for (index, segment) in segments.iter().enumerate() {
            let path = self.path.join(segment.file_name());
            let mut reader = SegmentReader::open(&*self.disk, &path, *segment, self.key.as_ref())?;

            // A segment that follows a failed write replaces the torn end of the one before.
            let next = segments.get(index + 1).map_or(u64::MAX, |next| next.start);
            while (segment.start..next.min(end)).contains(&offset)
                && let Some(batch) = reader.read_batch(offset)?
            {
                visit(offset, batch)?;
                offset += batch.len() as u64;
            }

            if offset >= end {
                return Ok(());
            }
            if offset != next
                && let Some(synced) = reader.synced_in_rest()?
            {
                is_damaged |= synced > offset;
                is_torn = true;
            }
        }

        if is_damaged || offset < chain.synced || end != u64::MAX {
            return Err(io::Error::other(format!(
                "a segment {:016x}-*.log is missing or damaged at offset {offset:#x}",
                chain.id
            )));
        }
        if is_torn {
            tracing::warn!(
                "the write log is cut off at offset {offset}, where it is incomplete; unless a crash interrupted a write \
                 there, the file was truncated and later writes are lost"
            );
        }
        Ok(())
    }

    /// Returns the segments of a chain, in order.
    fn segments(&self, chain: &Chain) -> io::Result<Vec<SegmentId>> {
        let paths = unless_missing(self.disk.list(&self.path))?.unwrap_or_default();
        let all = paths.iter().filter_map(|path| SegmentId::parse(name_of(path)));

        let mut segments: Vec<SegmentId> = all.filter(|it| it.chain == chain.id && it.start >= chain.start).collect();
        segments.sort_unstable();
        Ok(segments)
    }
}
