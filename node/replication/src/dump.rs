//! Makes an RDB file of this node's slots as of one instant, while it continues to take writes.
//!
//! The dump waits for a barrier on all slots, freezes the keys (`frozen.rs`), and converts their chunks. After `FLUSHALL`,
//! which ends Redis's save, the caller starts again.

use super::Replicator;
use super::barrier::{Barrier, BarrierState};
use super::frozen::{FrozenError, FrozenId, Selection};
use dcache_protocol::{REDIS_VERSION, SLOTS, VERSION};
use dcache_rdb::export::Export;

/// The progress of a dump. The caller must finish it with [`Replicator::end_dump`].
#[derive(Debug)]
pub struct Dump {
    is_save: bool,
    barrier: Barrier,
    /// The frozen keys and the engine's count of changes at their instant, once that is fixed.
    frozen: Option<(FrozenId, u64)>,
    next_chunk: u64,
    /// `None` once the file is complete.
    export: Option<Export>,
}

/// The result of one step of a dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DumpStep {
    /// The dump is waiting for open requests. Take the next step in about a millisecond.
    Waiting,
    /// More steps are needed.
    More,
    /// The output is complete.
    Done {
        /// The bytes to write over the start of the file, if it needs a later version of the format.
        head: Option<Vec<u8>>,
    },
    /// The output is useless.
    Failed(FrozenError),
}

impl Dump {
    /// Creates the dump for Redis's save.
    pub fn for_save() -> Dump {
        Dump { is_save: true, export: Some(Export::new(None)), ..Dump::for_client() }
    }

    /// Creates a dump of all namespaces, whose header never changes.
    pub fn for_client() -> Dump {
        let export = Some(Export::streamed());
        Dump { is_save: false, barrier: Barrier::default(), frozen: None, next_chunk: 0, export }
    }

    /// Returns the engine's count of changes at the dump's instant, once that is fixed.
    pub fn changes(&self) -> Option<u64> {
        self.frozen.map(|(_, changes)| changes)
    }
}

impl Replicator<'_> {
    /// Takes the next step of a dump, and replaces `out` with its output.
    pub fn dump_on(&self, dump: &mut Dump, out: &mut Vec<u8>) -> DumpStep {
        out.clear();
        let Some((id, _)) = dump.frozen else { return self.freeze_for(dump) };
        let mut export = dump.export.take().expect("a complete dump takes no further step");

        match self.read_frozen(id, dump.next_chunk) {
            Ok(Some(chunk)) => {
                export.add_chunk(&chunk, |_| true).expect("this node has encoded the chunk");
                *out = export.file.take();

                dump.next_chunk += 1;
                dump.export = Some(export);
                DumpStep::More
            }
            Ok(None) => {
                let head;
                (*out, head) = export.finish();
                DumpStep::Done { head }
            }
            Err(error) => DumpStep::Failed(error),
        }
    }

    /// Ends a dump, whether or not it is complete.
    pub fn end_dump(&self, dump: Dump) {
        if let Some((id, _)) = dump.frozen {
            self.end_frozen(id);
        }
    }

    /// Writes the fields and the function libraries with which an RDB file starts.
    pub fn begin_file(&self, export: &mut Export) {
        let created = self.unix_ms().saturating_add_signed(self.time.unix.ahead_ms()) / 1000;

        export.file.note("redis-ver", REDIS_VERSION);
        export.file.note("dcache-ver", VERSION);
        export.file.note("ctime", &created.to_string());
        for library in self.view().metadata.libraries.values() {
            export.file.library(library.code.as_bytes());
        }
    }

    fn freeze_for(&self, dump: &mut Dump) -> DumpStep {
        // An RDB file has no tags, so an invalidation that this node has missed could not be applied to it later.
        self.lease.check(self.engine, self.now());
        if self.lease.hides_tagged(self.engine, self.views) {
            return DumpStep::Waiting;
        }

        let claim = match dump.barrier.poll(&self.replication.locks, 0..=SLOTS - 1, self.now()) {
            BarrierState::Reached(claim) => claim,
            BarrierState::Queued | BarrierState::Paused => return DumpStep::Waiting,
            BarrierState::TimedOut => {
                dump.barrier = Barrier::default();
                return DumpStep::Waiting;
            }
        };

        // A new primary has not undone the open rounds of its predecessor yet.
        let view = self.view();
        if view.own_partitions().any(|partition| self.replication.has_inherited(partition)) {
            dump.barrier = Barrier::default();
            return DumpStep::Waiting;
        }

        let id = self.new_frozen_id();
        let selection = Selection { is_save: dump.is_save, ..Selection::default() };
        if let Err(error) = self.freeze(id, &view, self.unix_ms(), selection) {
            return DumpStep::Failed(error);
        }

        dump.frozen = Some((id, self.engine.changes()));
        self.begin_file(dump.export.as_mut().expect("a new dump has its file"));

        drop(claim);
        DumpStep::More
    }
}
