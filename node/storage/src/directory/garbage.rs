//! Deletes the files that no manifest lists.

use super::{Directory, name_of};
use crate::manifest::{FileName, Manifest};
use crate::segment::SegmentId;
use dcache_base::disk::unless_missing;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The files that one or more manifests list.
#[derive(Clone, Debug, Default)]
pub(super) struct Needed {
    serials: BTreeSet<u64>,
    /// The first offset of each chain.
    chains: BTreeMap<u64, u64>,
}

impl Needed {
    pub fn by(manifest: &Manifest) -> Needed {
        let entries = manifest.entries.values().chain(manifest.migration.entries());
        let chains = manifest.sealed.iter().map(|sealed| &sealed.chain).chain(&manifest.log);

        Needed {
            serials: entries.filter_map(|entry| entry.file).map(|file| file.name.serial).collect(),
            chains: chains.map(|chain| (chain.id, chain.start)).collect(),
        }
    }

    pub fn add(&mut self, other: &Needed) {
        self.serials.extend(&other.serials);

        for (id, start) in &other.chains {
            let known = self.chains.entry(*id).or_insert(*start);
            *known = (*known).min(*start);
        }
    }

    /// Returns whether all files of `other` are among these.
    pub fn covers(&self, other: &Needed) -> bool {
        let mut segments = other.chains.iter().map(|(chain, start)| SegmentId { chain: *chain, start: *start });

        self.serials.is_superset(&other.serials) && segments.all(|segment| self.has_segment(segment))
    }

    pub fn has_file(&self, name: FileName) -> bool {
        self.serials.contains(&name.serial)
    }

    pub fn has_segment(&self, segment: SegmentId) -> bool {
        self.chains.get(&segment.chain).is_some_and(|start| segment.start >= *start)
    }
}

impl Directory {
    /// Deletes the files that neither a restart nor this process can need. After a failure, the next call tries again.
    pub fn collect_garbage(&self) -> io::Result<()> {
        let _collecting = self.collecting.lock();

        let mut state = self.state.lock();
        if !state.has_garbage || state.unread.is_some() {
            return Ok(());
        }
        state.has_garbage = false;
        drop(state);

        self.delete_unlisted().inspect_err(|_| self.state.lock().has_garbage = true)
    }

    fn delete_unlisted(&self) -> io::Result<()> {
        // The listing comes first. A file that is not needed afterwards can never be needed again.
        let paths = unless_missing(self.disk.list(&self.path))?.unwrap_or_default();

        let state = self.state.lock();
        let mut needed = Needed::by(&state.manifest);
        needed.add(&state.attempted);
        needed.serials.extend(&state.drafts);
        if let Some(id) = state.active_chain {
            needed.chains.entry(id).or_insert(0);
        }
        drop(state);

        let mut result = Ok(());
        for path in paths {
            let is_old_file = FileName::parse(name_of(&path)).is_some_and(|name| !needed.has_file(name));
            let is_old_segment = SegmentId::parse(name_of(&path)).is_some_and(|segment| !needed.has_segment(segment));

            if is_old_file || is_old_segment {
                result = result.and(unless_missing(self.disk.remove_file(&path)).map(drop));
            }
        }
        result
    }
}
