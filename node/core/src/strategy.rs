//! Decides how an atomic request is kept whole.
//!
//! Every path collects the [`Profile`] of a request's commands and follows its [`Strategy`], so a request has the same
//! guarantees on one node, across nodes and in a pipeline.

use crate::node::Node;
use dcache_commands::{Command, InternalFlags, Routing, keys_of, written_keys};
use dcache_protocol::error::WireError;
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::{PartitionId, Slot};
use dcache_state::view::View;

/// Size of a command above which a node may be unable to make room for its values.
pub(crate) const LARGE_BYTES: usize = 1 << 20;

/// The properties of a request that decide its [`Strategy`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Profile {
    /// Whether the keys have several owners.
    pub spans_nodes: bool,
    /// Whether a command covers all slots of each node, as `KEYS` does.
    pub covers_nodes: bool,
    pub writes: bool,
    /// Whether the request may have to be undone after it has begun to write.
    needs_undo: bool,
    /// The slot of a strong key. A local one is preferred.
    pub strong: Option<Slot>,
    /// Whether a command needs a script thread, because of [`Node::moves_large_value`].
    pub moves_large_value: bool,
    flushes: bool,
    is_watched: bool,
    /// The partitions of all keys, if the cluster has strong namespaces.
    used: Partitions,
    /// The partitions of the written keys, if the cluster has replicas and no key is strong.
    written: Partitions,
    /// The slot of a write that a failover must not separate from the others. A local one is preferred.
    protected: Option<Slot>,
}

/// The mechanisms that keep a request whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Strategy {
    /// Whether the request needs a round. Otherwise its owner runs it at once, and replicates its writes as a group.
    pub needs_round: bool,
    /// Whether its calls in a round run with undo data, instead of being deferred until the commit.
    pub is_tentative: bool,
    /// A slot of the partition that decides its round, if that is tentative.
    pub anchor: Option<Slot>,
}

/// The partitions of some keys.
#[derive(Clone, Copy, Debug, Default)]
struct Partitions {
    first: Option<PartitionId>,
    has_several_keys: bool,
    are_several: bool,
}

impl Profile {
    /// Returns the profile of a script that stays in one partition. `strong` is the slot of a declared strong key.
    pub fn of_script(strong: Option<Slot>) -> Profile {
        Profile { writes: true, needs_undo: true, strong, ..Profile::default() }
    }

    /// Adds a watched key. These come before the commands.
    pub fn watch(&mut self, node: &Node, view: &View, database: u16, key: &[u8]) {
        self.is_watched = true;
        self.add_key(node, view, database, key);
    }

    /// Adds a command whose encoding has `bytes`.
    pub fn add(
        &mut self,
        node: &Node,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
        bytes: usize,
    ) {
        self.add_keys(node, view, command, args, database);
        if !command.is_write() {
            return;
        }

        self.writes = true;
        self.flushes |= command.internal_flags.has(InternalFlags::FLUSHES);
        self.moves_large_value |= node.moves_large_value(view, command, args, database);
        self.needs_undo = self.needs_undo || may_not_fit(view, command, args, database, bytes);

        // A strong key anchors the whole request.
        if view.has_replicas() && self.strong.is_none() {
            self.add_written(node, view, command, args, database);
        }
    }

    pub fn strategy(&self) -> Strategy {
        // Partitions fail over separately, even if they are on one node.
        let may_be_split = match self.strong {
            Some(_) => self.writes && self.used.are_several,
            None => self.protected.is_some() && self.written.are_several,
        };
        let needs_round = self.spans_nodes || self.covers_nodes || may_be_split || self.moves_large_value;

        let anchor = self.strong.or(self.protected.filter(|_| self.written.has_several_keys));
        let needs_anchor = self.strong.is_some() || (needs_round && anchor.is_some());

        // `KEYS` must run when its step has checked the node's partitions. They can change before the commit.
        let runs_early = self.covers_nodes || (self.writes && (needs_anchor || self.needs_undo));
        Strategy { needs_round, is_tentative: runs_early && !self.flushes, anchor }
    }

    #[inline]
    fn add_keys(&mut self, node: &Node, view: &View, command: &'static Command, args: Args<'_>, database: u16) {
        if node.replication().has_strong() {
            for key in keys_of(command, args) {
                self.add_key(node, view, database, key);
            }
        }
    }

    #[inline]
    fn add_key(&mut self, node: &Node, view: &View, database: u16, key: &[u8]) {
        let slot = view.slot_in(database, key);
        self.used.add(view.partition_of(slot));

        let is_preferred = self.strong.is_none() || view.is_mine(slot);
        if is_preferred && is_strong(node, view, database, key, slot) {
            self.strong = Some(slot);
        }
    }

    fn add_written(&mut self, node: &Node, view: &View, command: &'static Command, args: Args<'_>, database: u16) {
        let replaces_values = !self.is_watched && command.replaces_values(args);

        for key in written_keys(command, args) {
            let slot = view.slot_in(database, key);
            self.written.add(view.partition_of(slot));

            // Applications must already cope with the loss of any one of these values.
            let is_cached = replaces_values && !view.namespace(view.namespace_of(database, key)).protects_keys();
            let is_preferred = self.protected.is_none() || view.is_mine(slot);
            if !is_cached && is_preferred && may_anchor(node, view, database, key, slot) {
                self.protected = Some(slot);
            }
        }
    }
}

impl Partitions {
    fn add(&mut self, partition: PartitionId) {
        self.has_several_keys |= self.first.is_some();
        self.are_several |= *self.first.get_or_insert(partition) != partition;
    }
}

impl Node {
    /// Returns the slot of one of a command's strong keys. A local one is preferred.
    pub(crate) fn strong_slot(
        &self,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Option<Slot> {
        let mut profile = Profile::default();
        profile.add_keys(self, view, command, args, database);
        profile.strong
    }

    /// Returns whether a command carries a large value to another partition, or replaces one there, and this node has
    /// that value. The partitions have different replicas, so it moves in parts even within one node.
    #[inline]
    pub(crate) fn moves_large_value(&self, view: &View, command: &Command, args: Args<'_>, database: u16) -> bool {
        if command.routing != Routing::SameSlot || !matches!(command.name, "rename" | "renamenx" | "copy") {
            return false;
        }

        let Some(source) = args.get(1) else { return false };
        let Some(target) = args.get(2) else { return false };

        let partition_of = |key| view.partition_of(view.slot_in(database, key));
        let is_large = |key| self.size_of(view, (database, key)).is_some_and(|it| it.bytes > self.part_bytes() as u64);

        view.has_replicas() && partition_of(source) != partition_of(target) && (is_large(source) || is_large(target))
    }

    /// Returns whether a command must run as a round even if this node owns all of its keys.
    #[inline]
    pub(crate) fn needs_round(&self, view: &View, command: &'static Command, args: Args<'_>, database: u16) -> bool {
        let writes_several = matches!(command.routing, Routing::Split(_) | Routing::SameSlot) && command.is_write();
        if !writes_several {
            return false;
        }

        // This saves a plain cache the look at each key of `MSET` and `DEL`.
        let may_be_protected = view.has_replicas() && (view.may_refuse_writes() || !command.replaces_values(args));
        if !may_be_protected && !self.replication().has_strong() {
            return false;
        }

        let mut profile = Profile::default();
        profile.add(self, view, command, args, database, 0);
        profile.strategy().needs_round
    }
}

/// Returns whether a key is strong, and a failure could separate its write from others.
#[inline]
pub(crate) fn is_strong(node: &Node, view: &View, database: u16, key: &[u8], slot: Slot) -> bool {
    // Without replicas, the anchor's only holder decides. It is waited for, whereas a decider that is marked down is not.
    let may_be_split = || view.is_replicated_slot(slot) || !view.owns_everything();
    let replication = node.replication();

    replication.has_strong() && may_be_split() && replication.is_strong(view.namespace_of(database, key))
}

/// Returns whether strong writes stamp their slots, so that strong reads of several nodes can be tried without locks.
pub(crate) fn stamps_strong_writes(view: &View) -> bool {
    view.has_replicas() && view.metadata.level >= ONE_SERVER
}

/// Returns whether an anchor can keep a write to this key together with others through a failover.
pub(crate) fn may_anchor(node: &Node, view: &View, database: u16, key: &[u8], slot: Slot) -> bool {
    if !view.is_replicated_slot(slot) {
        return false;
    }

    // A namespace with minority writes must not wait for its replicas.
    let namespace = view.namespace_of(database, key);
    node.replication().is_replicated(namespace) && !view.namespace(namespace).minority_writes
}

/// Returns the error for an anchored request that exceeds the undo limit, and that a client could not complete by
/// repeating it after a failure.
pub(crate) fn too_large_to_undo() -> WireError {
    let text = "ERR the request replaces or deletes too much data to be undone if a node fails, and has changed nothing. \
                Delete large keys in a separate request";
    WireError::Other(text.into())
}

/// Returns whether a node could refuse a write of `bytes` for lack of memory.
fn may_not_fit(view: &View, command: &'static Command, args: Args<'_>, database: u16, bytes: usize) -> bool {
    let may_refuse = |key| view.namespace(view.namespace_of(database, key)).may_refuse_for_memory();
    let may_be_full = || view.may_refuse_writes() && keys_of(command, args).any(may_refuse);
    // Commands such as `RENAME` also need memory, although Redis never refuses them.
    let needs_memory = || command.may_allocate() || !command.replaces_values(args);

    (bytes > LARGE_BYTES || may_be_full()) && needs_memory()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture;
    use crate::transaction::with_request;
    use dcache_protocol::namespace::DEFAULT;
    use dcache_protocol::resp::value::encode_request;
    use dcache_protocol::{Consistency, Eviction, NamespaceSpec};
    use std::sync::Arc;

    /// Describes the strategy of `lines` on a node that owns their keys, which have replicas.
    fn strategy_of(configure: fn(&mut NamespaceSpec), lines: &str) -> &'static str {
        let mut metadata = fixture::metadata(2);
        metadata.table.iter_mut().for_each(|partition| *partition = fixture::copied(0, 1));
        configure(metadata.namespaces.get_mut(DEFAULT).expect("it always exists"));
        let node = fixture::node(0, &metadata);
        node.publish(Arc::new(metadata), None);
        let view = node.view();

        let mut profile = Profile::default();
        for line in lines.split('|') {
            let mut request = Vec::new();
            encode_request(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut request);
            with_request(&request, |command, args| match command.name {
                "watch" => profile.watch(&node, &view, 0, &args[1]),
                _ => profile.add(&node, &view, command, args, 0, request.len()),
            });
        }

        match profile.strategy() {
            Strategy { needs_round: false, .. } => "at once",
            Strategy { is_tentative: false, .. } => "deferred",
            Strategy { anchor: None, .. } => "tentative",
            Strategy { anchor: Some(_), .. } => "anchored",
        }
    }

    #[test]
    fn strategy_follows_the_keys_and_the_namespace() {
        let strong: fn(&mut NamespaceSpec) = |spec| spec.consistency = Consistency::Strong;
        let cache: fn(&mut NamespaceSpec) = |spec| spec.consistency = Consistency::Eventual;
        let store: fn(&mut NamespaceSpec) =
            |spec| (spec.consistency, spec.eviction) = (Consistency::Eventual, Eviction::None);
        let minority: fn(&mut NamespaceSpec) =
            |spec| (spec.consistency, spec.minority_writes) = (Consistency::Eventual, true);

        for (configure, lines, expected) in [
            (strong, "MSET {a}1 v {a}2 v", "at once"),
            (strong, "MGET a b", "at once"),
            (strong, "MSET a v b v", "anchored"),
            (strong, "GET a|SET b v", "anchored"),
            (strong, "SET a v|SET b v|FLUSHDB", "deferred"),
            (cache, "MSET a v b v|DEL c", "at once"),
            (cache, "GET a|INCR b", "at once"),
            (cache, "INCR {a}1|INCR {a}2", "at once"),
            (cache, "SET a v|INCR b", "anchored"),
            (cache, "WATCH a|MSET a v b v", "anchored"),
            (store, "DEL a b", "anchored"),
            (minority, "INCR a|INCR b", "at once"),
        ] {
            assert_eq!(strategy_of(configure, lines), expected, "{lines}");
        }
    }
}
