//! The scope of one atomic write on this node: a command with several keys, a transaction, or a unit of a pipeline.
//!
//! ```text
//! replication group ─► unit of the write log ─► `WATCH` counters ─► held events ─► undo data ─► the commands
//! ```
//!
//! A write that is undone publishes no event and aborts no `WATCH`. A round spans several steps, so its participant keeps
//! the same state between them ([`crate::round::participant`]).

use crate::node::Node;
use dcache_keyspace::changes::Changes;
use dcache_keyspace::events::hold_back;
use dcache_protocol::PartitionId;
use dcache_protocol::error::WireError;
use dcache_replication::reply_buffer::ReplyBuffer;

/// The protection that an atomic write needs. The caller holds its locks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteScope {
    /// The partition whose replicas must receive the changes together.
    pub group: Option<PartitionId>,
    pub undo: Undo,
    /// Whether the write belongs to a committed round, so that a failing disk must not refuse it.
    pub is_committed: bool,
}

/// The undo data of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Undo {
    #[default]
    None,
    /// The write flushes a database, which cannot be undone.
    Impossible,
    /// The node undoes the write if it refuses a part.
    Local,
    /// The replicas also have the undo data, so that a new primary can undo the write.
    Logged,
}

impl WriteScope {
    /// Runs the write, which must not wait.
    #[inline]
    pub fn run(
        self,
        node: &Node,
        out: &mut ReplyBuffer,
        write: impl FnOnce(&mut ReplyBuffer) -> Result<(), WireError>,
    ) -> Result<(), WireError> {
        let replication = node.replication();
        let group = self.group.and_then(|partition| replication.open_group(partition));

        // A partition refuses a group if others hold back too much. Logged undo data protects the write as well.
        let lacks_group = self.group.is_some() && group.is_none();
        let undo = if lacks_group && self.undo != Undo::Impossible { Undo::Logged } else { self.undo };
        let run = || match undo {
            // An enclosing scope or round decides whether the changes are undone.
            _ if dcache_engine::saves_undo() => write(out),
            Undo::None | Undo::Impossible => write(out),
            Undo::Local | Undo::Logged => run_with_undo(node, undo, out, write),
        };

        let result = match self.is_committed {
            true => replication.write_log.as_admitted_mini_transaction(run),
            false => replication.write_log.as_mini_transaction(run),
        };

        if let Some(group) = group {
            replication.close_group(group);
        }
        result
    }
}

fn run_with_undo(
    node: &Node,
    undo: Undo,
    out: &mut ReplyBuffer,
    write: impl FnOnce(&mut ReplyBuffer) -> Result<(), WireError>,
) -> Result<(), WireError> {
    let start = out.len();
    let mut counted = Vec::new();
    let mut events = Vec::new();

    let all_or_nothing = || node.replicator().all_or_nothing(undo == Undo::Logged, out, write);
    let result = Changes::record(&mut counted, || hold_back(&mut events, all_or_nothing));

    let has_effect = matches!(result, Ok(()) | Err(WireError::TryAgain { .. } | WireError::NotConfirmed { .. }));
    if !has_effect {
        node.keyspace.changes.undo(counted.into_iter());
    } else if !events.is_empty() {
        node.notifier().publish_held_events(events.into_iter());
        out.hold_until(start, node.replication().wait_for_events());
    }
    result
}
