//! An immutable snapshot of routing and namespaces, which a worker loads once per batch.
//!
//! A [`View`] is built from one version of the metadata and is replaced as a whole. It answers three questions without
//! allocating: which node owns a slot, which namespace a key belongs to, and what topology a cluster-aware client sees
//! (encoded once per epoch, by the `CLUSTER` handlers). The views of two nodes with the same metadata differ only
//! in which node is `me`.
//!
//! ```text
//! slot ──► partition (shift) ──► owners[partition] ──► nodes[index]: me | up | down
//! key  ──► namespace id ([`dcache_keyspace::namespaces`])
//! ```
//!
//! Namespace ids are local to each node (`NamespaceIds`). They index the engine's counters, and a namespace keeps its
//! id for as long as it exists.

mod failovers;
mod log_changes;
mod namespace_ids;
mod published;
pub(crate) mod topology;
mod zones;

pub use namespace_ids::NamespaceIds;
pub use published::{CachedView, Published};

use crate::access::permissions::UserPermissions;
use crate::sub_request::{Broadcast, ReplyPolicy};
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::metadata::Metadata;
use dcache_engine::NamespaceId;
use dcache_keyspace::Slots;
use dcache_keyspace::namespaces::Namespaces;
use dcache_protocol::namespace::{DATABASES, PINNED, Pins, Relocated};
use dcache_protocol::{
    Epoch, Incarnation, NamespaceSpec, NodeId, NodeRecord, NodeState, PartitionId, SLOTS, Slot, SlotRange, slot_in,
};
use failovers::Failovers;
use log_changes::may_hide_unlogged_keys;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Acquire, Ordering::Release};
use std::time::Duration;
use topology::Topology;

/// The highest node tag. Tags have 12 bits.
pub const TAG_MAX: u16 = 4095;

const NO_OWNER: u16 = u16::MAX;

/// Flag set on an entry of `owners` if the partition is waiting for that node, which is not serving it at present.
const WAITED_FOR: u16 = 1 << 15;

/// Time allowed for a partition's new primary to learn of a switchover after the old primary has.
pub const HANDING_OVER: Duration = Duration::from_secs(1);

fn is_late(since: Duration, now: Duration) -> bool {
    now.saturating_sub(since) < HANDING_OVER
}

/// The routing state that workers use during one metadata epoch.
#[derive(Debug)]
pub struct View {
    /// The metadata from which the view was built.
    pub metadata: Arc<Metadata>,
    /// The leader of the metadata log, as far as this node knows.
    pub leader: Option<NodeId>,
    /// This node's id.
    pub me: NodeId,
    /// This process: the node id and its incarnation.
    member: Member,
    nodes: Arc<[ViewNode]>,
    my_index: u16,
    /// For each partition, an index into `nodes` (possibly with the [`WAITED_FOR`] flag) or [`NO_OWNER`].
    owners: Box<[u16]>,
    /// For each partition, whether it has a replica that could be promoted.
    replicated: Box<[bool]>,
    /// For each partition, whether this node holds its data: as a member of the replica set, as an in-sync holder while
    /// there is no primary, or while recovering it from disk.
    held: Box<[bool]>,
    has_replicas: bool,
    is_guarded: bool,
    is_partly_logged: bool,
    may_refuse_writes: bool,
    /// Partitions that this node recently switched over to another node, with the time of each switchover.
    handed_over: BTreeMap<PartitionId, Duration>,
    /// The latest epoch at which this node may have gained or lost a partition.
    last_change: Epoch,
    /// The partitions' failovers up to this view.
    pub failovers: Failovers,
    /// Number of views in which written keys may have left the write log, or in which a log has started.
    pub log_changes: u64,
    slot_shift: u32,
    owns_everything: bool,
    namespaces: Namespaces,
    /// The keys that must not be written, because a change of the pins is being checked.
    fenced: Option<Box<Relocated>>,
    /// The permissions of the users.
    pub users: Arc<UserPermissions>,
    /// A copy of the metadata's protocol level, stored next to the other fields that every request reads.
    level: u16,
    /// The encoded replies about the cluster's layout.
    pub topology: Topology,
    /// Whether this node cannot read some of its persisted files. All views share it, and only error messages use it.
    has_unreadable_files: Arc<AtomicBool>,
}

/// The routing information for one node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// `true` if the metadata marks the node as up.
    pub is_up: bool,
    /// The host of the node's cluster port, without IPv6 brackets.
    pub host: String,
    /// The node's cluster port.
    pub port: u16,
    /// The node's peer port.
    pub peers_port: u16,
    /// Identifies the node in client IDs. Unique in the cluster, from 1 to
    /// [`TAG_MAX`]; 0 only if the cluster has more nodes than that.
    pub tag: u16,
    /// The slots that the node owns, as ascending, merged ranges.
    pub slots: Vec<SlotRange>,
    /// `true` if the node is not yet serving all of `slots`, for example because it is still loading them from disk.
    pub is_waited_for: bool,
}

/// The node that serves a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// This node serves the slot.
    Me,
    /// Another node serves the slot.
    Other(&'a ViewNode),
    /// The owner is marked down or is not ready, so no node serves the slot.
    Down(&'a ViewNode),
    /// The slot is not assigned to any node.
    Unassigned,
}

impl View {
    /// Builds the view of `member` for `metadata`. `before` is the view that it replaces.
    pub fn new(
        metadata: Arc<Metadata>,
        leader: Option<NodeId>,
        member: Member,
        ids: &BTreeMap<String, NamespaceId>,
        before: Option<&View>,
    ) -> View {
        let me = member.node;
        let last_change = match before {
            Some(before) if !may_have_changed(me, &before.metadata, &metadata) => before.last_change,
            _ => metadata.epoch,
        };
        let failovers = match before {
            Some(before) => before.failovers.follow(&before.metadata, &metadata),
            None => Failovers::new(&metadata),
        };
        let log_changes = before
            .map_or(0, |before| before.log_changes + u64::from(may_hide_unlogged_keys(&before.metadata, &metadata)));

        let users = match before.filter(|before| before.users.are_of(&metadata, &before.metadata)) {
            Some(before) => Arc::clone(&before.users),
            None => Arc::new(UserPermissions::new(&metadata, before.map(|before| &*before.users))),
        };
        let has_unreadable_files = before.map_or_else(Arc::default, |before| Arc::clone(&before.has_unreadable_files));

        // Reuse the unchanged parts of the previous view. While partitions move, each update changes only a few of many
        // entries.
        let before = before.filter(|before| before.is_of(&metadata, member));
        let mut nodes = nodes_of(&metadata);
        let index_of: BTreeMap<NodeId, u16> = nodes.iter().zip(0u16..).map(|(node, index)| (node.id, index)).collect();
        let owner = |partition: &Configuration| {
            let Some(index) = partition.holder().and_then(|id| index_of.get(&id)).copied() else { return NO_OWNER };
            // If the primary is an earlier incarnation of this node, its data is lost and this process must not serve
            // it.
            let serves = partition.primary.is_some_and(|primary| primary.node != me || primary == member);
            if serves { index } else { index | WAITED_FOR }
        };
        let owners = by_partition(&metadata, before, |view| &view.owners, owner);
        let slot_shift = (SLOTS / metadata.partitions).trailing_zeros();
        let nodes = match before.filter(|b| b.owners == owners && b.metadata.nodes == metadata.nodes) {
            Some(before) => before.nodes.clone(),
            None => {
                for (number, owner) in (0..metadata.partitions).zip(&owners).filter(|(_, owner)| **owner != NO_OWNER) {
                    let slots = PartitionId(number).slots(metadata.partitions);
                    let node = &mut nodes[usize::from(owner & !WAITED_FOR)];
                    SlotRange::push(&mut node.slots, slots);
                    node.is_waited_for |= owner & WAITED_FOR != 0;
                }
                nodes.into()
            }
        };
        let my_index = index_of.get(&me).copied().unwrap_or(NO_OWNER);
        let replicated = by_partition(&metadata, before, |view| &view.replicated, Configuration::is_replicated);
        let is_read =
            |config: &Configuration| config.disk_recovery.is_some_and(|disk_recovery| disk_recovery.member == member);
        let is_held = |config: &Configuration| {
            let is_awaited = config.primary.is_none() && config.in_sync.contains(&member);
            config.is_replicated() && config.concerns(member) || is_awaited || is_read(config)
        };
        View {
            held: by_partition(&metadata, before, |view| &view.held, is_held),
            has_replicas: replicated.contains(&true),
            is_guarded: replicated.contains(&true) || (metadata.is_formed() && metadata.has_write_log()),
            is_partly_logged: metadata.has_write_log()
                && !metadata.namespaces.values().all(|spec| metadata.is_logged(spec)),
            may_refuse_writes: metadata.pin_fence.is_some()
                || metadata.namespaces.values().any(|spec| spec.may_refuse_for_memory() || spec.min_in_sync.is_some()),
            handed_over: BTreeMap::new(),
            last_change,
            failovers,
            log_changes,
            replicated,
            leader,
            me,
            member,
            my_index,
            owns_everything: my_index != NO_OWNER && owners.iter().all(|&owner| owner == my_index),
            topology: Topology::default(),
            has_unreadable_files,
            nodes,
            owners,
            slot_shift,
            namespaces: Namespaces::new(&metadata.namespaces, ids).with_pin_rules(&metadata.pin_rules),
            fenced: metadata.pin_fence.as_ref().map(|fence| Relocated::new(&metadata.pinning(), &fence.pinning).into()),
            users,
            level: metadata.level,
            metadata,
        }
    }

    /// Returns `true` if this view's per-partition results can be reused for the partitions that are unchanged in
    /// `metadata`.
    fn is_of(&self, metadata: &Metadata, member: Member) -> bool {
        let is_same = self.member == member && self.metadata.partitions == metadata.partitions;
        is_same && self.nodes.iter().map(|node| &node.id).eq(metadata.nodes.keys())
    }

    /// Records the partitions that this node served in `before` and no longer serves.
    pub fn follow(&mut self, before: &View, now: Duration) {
        if before.metadata.partitions != self.metadata.partitions {
            return;
        }
        self.handed_over =
            before.handed_over.iter().filter(|(_, since)| is_late(**since, now)).map(|(&id, &at)| (id, at)).collect();
        let was_mine = |index: usize| before.owners[index] == before.my_index && before.my_index != NO_OWNER;
        let is_mine = |index: usize| self.owners[index] == self.my_index;
        let lost = (0..self.owners.len()).filter(|&index| was_mine(index) && !is_mine(index));
        self.handed_over.extend(lost.map(|index| (PartitionId(index as u16), now)));
    }

    /// Returns `true` if this node's partitions have changed since `epoch`, which a request for all of its slots has named.
    ///
    /// Such a request must not run, because it could miss a partition or cover it on two nodes. A process that has not
    /// registered yet has lost the keys of its predecessor.
    pub fn has_changed_since(&self, epoch: u64) -> bool {
        let has_restarted =
            || self.metadata.nodes.get(&self.me).is_some_and(|record| record.incarnation != self.member.incarnation);

        epoch != 0 && (self.last_change.0 > epoch || has_restarted())
    }

    /// Returns `true` if this node switched `slot` over to another node within the last second.
    pub fn has_handed_over(&self, slot: Slot, now: Duration) -> bool {
        self.handed_over.get(&self.partition_of(slot)).is_some_and(|&since| is_late(since, now))
    }

    /// Returns the metadata epoch of this view.
    pub fn epoch(&self) -> Epoch {
        self.metadata.epoch
    }

    /// Returns the partition that contains `slot`.
    pub fn partition_of(&self, slot: Slot) -> PartitionId {
        PartitionId(slot.number() >> self.slot_shift)
    }

    /// Returns `true` if any partition has replicas.
    #[inline]
    pub fn has_replicas(&self) -> bool {
        self.has_replicas
    }

    /// Returns whether an owner may be unable to serve a partition, because it has replicas or is recovered with its rounds.
    #[inline]
    pub fn is_guarded(&self) -> bool {
        self.is_guarded
    }

    /// Returns whether some namespaces use the write log and others do not.
    #[inline]
    pub fn is_partly_logged(&self) -> bool {
        self.is_partly_logged
    }

    /// Returns whether some namespace can run out of memory or of replicas. A request with several writes then needs
    /// undo data, because that can happen between two of them.
    #[inline]
    pub fn may_refuse_writes(&self) -> bool {
        self.may_refuse_writes
    }

    /// Returns the keys that must not be written, while a change of the pins is being checked.
    #[inline]
    pub fn fenced(&self) -> Option<&Relocated> {
        self.fenced.as_deref()
    }

    /// Returns `true` if any namespace accepts writes on a node that has no lease.
    pub fn allows_minority_writes(&self) -> bool {
        self.namespaces().any(|(_, spec)| spec.minority_writes)
    }

    /// Returns `true` if `partition` has a replica that could be promoted.
    #[inline]
    pub fn is_replicated(&self, partition: PartitionId) -> bool {
        self.replicated[partition.index()]
    }

    /// Returns the owner of `slot`.
    #[inline]
    pub fn owner(&self, slot: Slot) -> Owner<'_> {
        match self.owners[slot.index() >> self.slot_shift] {
            NO_OWNER => Owner::Unassigned,
            index if index == self.my_index => Owner::Me,
            index => {
                let node = &self.nodes[usize::from(index & !WAITED_FOR)];
                if node.is_up && index & WAITED_FOR == 0 { Owner::Other(node) } else { Owner::Down(node) }
            }
        }
    }

    /// Returns the node that owns `slot`, and its incarnation if the node is up.
    pub fn holder(&self, slot: Slot) -> Option<(NodeId, Option<Incarnation>)> {
        let id = match self.owner(slot) {
            Owner::Me => self.me,
            Owner::Other(node) | Owner::Down(node) => node.id,
            Owner::Unassigned => return None,
        };
        Some((id, self.process_of(id)))
    }

    /// Returns `true` if this node serves `slot`.
    pub fn is_mine(&self, slot: Slot) -> bool {
        let owner = self.owners[slot.index() >> self.slot_shift];
        owner == self.my_index && owner != NO_OWNER
    }

    /// Returns `true` if the partition that contains `slot` has replicas.
    pub fn is_replicated_slot(&self, slot: Slot) -> bool {
        self.is_replicated(self.partition_of(slot))
    }

    /// Returns `true` if this node serves `slot` or holds a replica of it.
    pub fn holds(&self, slot: Slot) -> bool {
        self.is_mine(slot) || self.held[slot.index() >> self.slot_shift]
    }

    /// Returns the slots that satisfy `is_so`, for comparing this view with `other`. The predicate is called once per
    /// partition of the view with the smaller partitions, and its result applies to all slots of that partition.
    pub fn slots_where(&self, other: &View, is_so: impl Fn(Slot) -> bool) -> impl Iterator<Item = Slot> {
        let ranges = self.common_ranges(other).filter(move |range| is_so(range.first));
        ranges.flat_map(|range| (range.first.number()..=range.last.number()).filter_map(Slot::new))
    }

    /// Divides the slots into ranges that each lie within one partition of this view, and one of `other`.
    pub fn common_ranges(&self, other: &View) -> impl Iterator<Item = SlotRange> + use<> {
        let partitions = self.metadata.partitions.max(other.metadata.partitions);
        (0..partitions).map(move |number| PartitionId(number).slots(partitions))
    }

    /// Returns all nodes of the cluster, sorted by id.
    pub fn nodes(&self) -> &[ViewNode] {
        &self.nodes
    }

    /// Looks up a node by id.
    pub fn node(&self, id: NodeId) -> Option<&ViewNode> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok().map(|index| &self.nodes[index])
    }

    /// Returns the node's current incarnation, or `None` if the node is not up.
    pub fn process_of(&self, id: NodeId) -> Option<Incarnation> {
        let record = self.metadata.nodes.get(&id)?;
        (record.state == NodeState::Up).then_some(record.incarnation)
    }

    /// Returns `true` if the node announced a graceful shutdown and has since been marked down.
    pub fn has_shut_down(&self, id: NodeId) -> bool {
        self.metadata.nodes.get(&id).is_some_and(|record| record.is_stopping && record.state == NodeState::Down)
    }

    /// Returns the id of this node's cluster, or `None` if the node is standalone.
    pub fn cluster_id(&self) -> Option<NodeId> {
        self.metadata.cluster_id
    }

    /// Returns the users and their permissions.
    pub fn users(&self) -> &UserPermissions {
        &self.users
    }

    /// Returns the protocol level that all nodes of the cluster support ([`dcache_protocol::level`]).
    pub fn level(&self) -> u16 {
        self.level
    }

    /// Returns this node, or `None` if it is not in the metadata.
    pub fn my_node(&self) -> Option<&ViewNode> {
        self.nodes.get(usize::from(self.my_index))
    }

    /// Returns a broadcast of `request` to all other nodes that are up, if there are any.
    pub fn broadcast(&self, request: &[u8], policy: ReplyPolicy) -> Option<Box<Broadcast>> {
        let others = self.nodes().iter().filter(|node| node.is_up && node.id != self.me);
        let requests: Vec<_> = others.map(|node| (node.id, request.to_vec())).collect();
        (!requests.is_empty()).then(|| Box::new(Broadcast { requests, policy }))
    }

    /// Returns the tag for the IDs of new clients, which is 0 if there is no other node.
    pub fn client_tag(&self) -> u16 {
        self.my_node().filter(|_| self.nodes().len() > 1).map_or(0, |node| node.tag)
    }

    /// Returns the nodes that own slots, sorted by tag.
    pub fn owners_by_tag(&self) -> Vec<&ViewNode> {
        let mut owners: Vec<&ViewNode> = self.nodes.iter().filter(|node| !node.slots.is_empty()).collect();
        owners.sort_by_key(|node| node.tag);
        owners
    }

    /// Returns the owner of `slot`, and the first later slot that it does not own, which may be [`SLOTS`]. Returns
    /// `None` if the slot is unassigned.
    pub fn run_at(&self, slot: Slot) -> Option<(&ViewNode, u16)> {
        let owner = match self.owner(slot) {
            Owner::Me => self.my_node()?,
            Owner::Other(node) | Owner::Down(node) => node,
            Owner::Unassigned => return None,
        };

        let run = owner.slots[owner.slots.partition_point(|run| run.last < slot)];
        debug_assert!(run.contains(slot), "a node's ranges cover the slots that it owns");
        Some((owner, run.last.number() + 1))
    }

    /// Returns the partitions whose slots this node owns.
    pub fn own_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let count = self.metadata.partitions;
        (0..count).map(PartitionId).filter(move |partition| self.is_mine(partition.slots(count).first))
    }

    /// Returns the minimum epoch to attach to a request that covers all of a node's slots. A node at an earlier epoch
    /// may not know about the partitions that it has gained.
    pub fn epoch_named(&self) -> u64 {
        self.epoch().0
    }

    /// Returns `true` if `node` is this node or is marked up.
    pub fn is_reachable(&self, node: &ViewNode) -> bool {
        node.is_up || node.id == self.me
    }

    /// Returns the reason why `node` does not serve one of its slots, for an error reply.
    pub fn why_unavailable(&self, node: &ViewNode) -> String {
        let name = &node.name;

        let waiting = self.metadata.table.iter().filter(|it| it.primary.is_none() && it.holder() == Some(node.id));
        let mut awaited = waiting.flat_map(|config| self.metadata.awaited_by(config));

        if node.id == self.me && self.has_unreadable_files.load(Acquire) {
            format!("node {name} cannot read its persisted files (run dcache doctor)")
        } else if let Some(NodeRecord { name, .. }) = awaited.next().filter(|_| self.metadata.persists()) {
            format!(
                "node {name} is down (start it, or give up the keys that only it has: dcache cluster forget {name})"
            )
        } else if node.is_up {
            format!("node {name} does not serve all its slots yet")
        } else {
            format!("node {name} is down")
        }
    }

    /// Records whether this node has persisted files that it cannot read, in this view and in all later ones.
    pub fn note_unreadable_files(&self, has_any: bool) {
        self.has_unreadable_files.store(has_any, Release);
    }

    /// Returns `true` if this node owns every slot, so that its local reply is valid for the whole cluster.
    pub fn owns_everything(&self) -> bool {
        self.owns_everything
    }

    /// Returns the number of slots whose owner is reachable.
    pub fn slots_served(&self) -> u16 {
        let count = |node: &ViewNode| node.slots.iter().map(SlotRange::len).sum::<usize>();
        let served: usize = self.nodes.iter().filter(|node| self.is_reachable(node)).map(count).sum();
        u16::try_from(served).expect("each of the SLOTS slots has at most one owner")
    }

    /// Returns the table that maps keys to namespaces.
    pub fn by_key(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Returns the namespace of `key` in `database`.
    pub fn namespace_of(&self, database: u16, key: &[u8]) -> NamespaceId {
        self.namespaces.of(database, key)
    }

    /// Returns the internal id of database `number` ([`Namespaces::database`]).
    #[inline]
    pub fn database(&self, number: u16) -> u16 {
        self.namespaces.database(number)
    }

    /// Returns the internal id for a database index supplied by a client, or `None` if the index is out of range.
    pub fn database_at(&self, index: i64) -> Option<u16> {
        let number = u16::try_from(index).ok().filter(|number| *number < DATABASES)?;
        Some(self.database(number))
    }

    /// Returns the slot of `key` in the database with the internal id `database`.
    #[inline]
    pub fn slot_in(&self, database: u16, key: &[u8]) -> Slot {
        self.pins().slot_in(database, key)
    }

    /// Returns the rules that pin keys to slots.
    #[inline]
    pub fn pins(&self) -> &Arc<Pins> {
        &self.namespaces.pins
    }

    /// Returns whether the cluster port forwards requests for `key`, because its clients compute another slot for it.
    #[inline]
    pub fn is_pinned(&self, key: &[u8]) -> bool {
        self.pins().find(0, key).is_some()
    }

    /// Returns the slots of the pinned databases and prefixes.
    pub fn pinned_slots(&self) -> impl Iterator<Item = Slot> {
        let inside = (1..DATABASES).map(|number| self.database(number));
        inside
            .filter(|database| database & PINNED != 0)
            .map(|database| slot_in(database, b""))
            .chain(self.pins().prefix_slots())
    }

    /// Returns a namespace's configuration. An id that is no longer in use maps to the default namespace.
    pub fn namespace(&self, id: NamespaceId) -> &NamespaceSpec {
        self.namespaces.spec(id)
    }

    /// Iterates over the namespaces and their ids, starting with the default namespace.
    pub fn namespaces(&self) -> impl Iterator<Item = (NamespaceId, &NamespaceSpec)> {
        self.namespaces.iter()
    }

    /// Returns `true` if `other` assigns every key to the same namespace as this view.
    pub fn classifies_as(&self, other: &View) -> bool {
        self.namespaces.classify_as(&other.namespaces)
    }
}

impl Slots for View {
    fn is_mine(&self, slot: Slot) -> bool {
        View::is_mine(self, slot)
    }

    fn term_of(&self, slot: Slot) -> Option<u64> {
        (self.metadata.is_formed() && self.is_mine(slot)).then(|| self.metadata.of_slot(slot).term)
    }

    fn are_all_mine(&self) -> bool {
        self.owns_everything
    }
}

/// Returns whether `node` may have gained or lost a partition between two versions of the metadata.
fn may_have_changed(node: NodeId, before: &Metadata, after: &Metadata) -> bool {
    if before.partitions != after.partitions {
        return true;
    }

    // A holder that is no longer the primary has stopped serving the partition.
    let role_in = |config: &Configuration| (config.holder() == Some(node)).then_some(config.primary.is_some());

    before.table.iter().zip(after.table.iter()).any(|(old, new)| {
        // The versions need not be consecutive, so the node may have held the partition for a term in between.
        let has_skipped_a_term = new.term > old.term + 1;
        has_skipped_a_term || role_in(old) != role_in(new)
    })
}

/// Computes a value for each partition, reusing the values in `before` for unchanged partitions.
fn by_partition<T: Copy>(
    metadata: &Metadata,
    before: Option<&View>,
    earlier: impl Fn(&View) -> &Box<[T]>,
    find_out: impl Fn(&Configuration) -> T,
) -> Box<[T]> {
    let Some(before) = before else { return metadata.table.iter().map(find_out).collect() };
    let mut found = earlier(before).clone();
    for (number, found) in found.iter_mut().enumerate() {
        if !metadata.table.is_same(&before.metadata.table, number) {
            *found = find_out(&metadata.table[number]);
        }
    }
    found
}

fn nodes_of(metadata: &Metadata) -> Vec<ViewNode> {
    let tags = tags(metadata.nodes.keys().copied());
    let node = |record: &dcache_protocol::NodeRecord| {
        let (host, port) = split_address(&record.addresses.cluster);
        ViewNode {
            id: record.id,
            name: record.name.clone(),
            is_up: record.state == NodeState::Up,
            host: host.into(),
            port,
            peers_port: split_address(&record.addresses.peers).1,
            tag: tags.get(&record.id).copied().unwrap_or(0),
            slots: Vec::new(),
            is_waited_for: false,
        }
    };
    metadata.nodes.values().map(node).collect()
}

/// Splits `host:port` or `[v6]:port` into host and port. A missing port is returned as 0.
fn split_address(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

/// Assigns each node a tag, the small number that identifies it in client IDs, derived from its id. On a collision,
/// the lower id keeps the tag and the higher id takes the next free one.
fn tags(ids: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, u16> {
    let mut taken = BTreeSet::new();
    let mut tags = BTreeMap::new();
    for id in ids {
        // The splitmix64 multiplier spreads similar ids across the upper bits.
        let wish = (id.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 52) as u16 % TAG_MAX;
        let free = (0..TAG_MAX).map(|step| (wish + step) % TAG_MAX + 1).find(|tag| !taken.contains(tag));
        if let Some(tag) = free {
            taken.insert(tag);
            tags.insert(id, tag);
        }
    }
    tags
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_fixture as fixture;
    use dcache_protocol::Match;
    use dcache_protocol::namespace::NAMESPACES_MAX;
    use proptest::prelude::*;

    fn spec(name: &str, matches: Match) -> NamespaceSpec {
        NamespaceSpec { name: name.into(), matches: Some(matches), ..NamespaceSpec::default_namespace() }
    }

    fn view_with(specs: &[NamespaceSpec]) -> View {
        let mut metadata = fixture::metadata(1);
        metadata.namespaces.extend(specs.iter().map(|s| (s.name.clone(), s.clone())));
        let mut ids = NamespaceIds::default();
        let ids = ids.assign(metadata.namespaces.keys()).clone();
        View::new(Arc::new(metadata), None, fixture::member(0), &ids, None)
    }

    fn name_of<'a>(view: &'a View, database: u16, key: &[u8]) -> &'a str {
        &view.namespace(view.namespace_of(database, key)).name
    }

    #[test]
    fn longest_prefix_wins_then_database_then_default() {
        let view = view_with(&[
            spec("s", Match::Prefix("session:".into())),
            spec("sa", Match::Prefix("session:a".into())),
            spec("z", Match::Prefix("session:a:zzz".into())),
            spec("d3", Match::Database(3)),
        ]);
        for (database, key, expected) in [
            (0, "session:", "s"),
            (3, "session:b", "s"),
            (0, "session:a", "sa"),
            (0, "session:a:y", "sa"),
            (0, "session:a:zzz1", "z"),
            (0, "session:a:zzzz", "z"),
            (0, "session", "default"),
            (3, "session", "d3"),
            (3, "tession:", "d3"),
            (0, "", "default"),
            (99, "x", "default"),
        ] {
            assert_eq!(name_of(&view, database, key.as_bytes()), expected, "{database} {key}");
        }
        let names: Vec<&str> = view.namespaces().map(|(_, spec)| spec.name.as_str()).collect();
        assert_eq!(names, ["default", "d3", "s", "sa", "z"]);
    }

    proptest! {
        #[test]
        fn prefix_lookup_matches_linear_search(
            prefixes in proptest::collection::btree_set("[ab]{1,5}", 0..12),
            keys in proptest::collection::vec("[abc]{0,7}", 1..20),
        ) {
            let specs: Vec<NamespaceSpec> = prefixes.iter().map(|p| spec(&format!("n-{p}"), Match::Prefix(p.clone()))).collect();
            let view = view_with(&specs);
            for key in keys {
                let plain = prefixes.iter().filter(|p| key.starts_with(p.as_str())).max_by_key(|p| p.len());
                let expected = plain.map_or("default".to_string(), |p| format!("n-{p}"));
                prop_assert_eq!(name_of(&view, 0, key.as_bytes()), expected);
            }
        }
    }

    #[test]
    fn namespace_ids_are_stable_and_reused_only_after_settling() {
        let names = |list: &[&str]| list.iter().map(ToString::to_string).collect::<Vec<String>>();
        let mut ids = NamespaceIds::default();
        let first = ids.assign(names(&["default", "a", "b"]).iter()).clone();
        assert_eq!((first["default"], first["a"], first["b"]), (NamespaceId(0), NamespaceId(1), NamespaceId(2)));
        let second = ids.assign(names(&["default", "b", "c"]).iter()).clone();
        assert_eq!((second["b"], second["c"]), (NamespaceId(2), NamespaceId(3)), "entries of `a` may still carry id 1");
        ids.settle();
        assert_eq!(ids.assign(names(&["default", "b", "c", "d"]).iter())["d"], NamespaceId(1));
    }

    #[test]
    fn maximum_number_of_namespaces_all_get_ids() {
        let mut ids = NamespaceIds::default();
        let many: Vec<String> =
            std::iter::once("default".to_string()).chain((1..NAMESPACES_MAX).map(|n| format!("n{n}"))).collect();
        assert_eq!(ids.assign(many.iter()).len(), 256);
        let others: Vec<String> =
            std::iter::once("default".to_string()).chain((1..NAMESPACES_MAX).map(|n| format!("m{n}"))).collect();
        let assigned = ids.assign(others.iter());
        assert_eq!(assigned.values().map(|id| id.0).collect::<BTreeSet<u8>>().len(), 256);
    }

    #[test]
    fn slots_map_to_their_owners() {
        let mut metadata = fixture::metadata(3);
        let down = fixture::id(2);
        metadata.nodes.get_mut(&down).expect("third").state = NodeState::Down;
        let ids = NamespaceIds::default().assign(metadata.namespaces.keys()).clone();
        let view = View::new(Arc::new(metadata.clone()), None, fixture::member(0), &ids, None);
        for slot in Slot::all() {
            let primary = metadata.holder_of(slot).expect("placed").id;
            match view.owner(slot) {
                Owner::Me => assert_eq!(primary, fixture::id(0)),
                Owner::Other(node) => assert_eq!((primary, node.id), (fixture::id(1), fixture::id(1))),
                Owner::Down(node) => assert_eq!((primary, node.id), (down, down)),
                Owner::Unassigned => panic!("slot {slot} should have an owner"),
            }
            assert_eq!(view.is_mine(slot), primary == fixture::id(0));
        }
        let counts: usize = view.nodes().iter().flat_map(|n| &n.slots).map(SlotRange::len).sum();
        assert_eq!(counts, usize::from(SLOTS));
        assert!(view.slots_served() < SLOTS && !view.owns_everything());
        assert_eq!(view.partition_of(Slot::new(16383).expect("last")), PartitionId(metadata.partitions - 1));
    }

    #[test]
    fn empty_metadata_leaves_all_slots_unassigned() {
        let ids = NamespaceIds::default().assign(std::iter::empty()).clone();
        let view = View::new(Arc::new(Metadata::empty()), None, fixture::member(0), &ids, None);
        assert!(Slot::all().all(|slot| view.owner(slot) == Owner::Unassigned && !view.is_mine(slot)));
        assert_eq!((view.slots_served(), view.my_node(), view.owns_everything()), (0, None, false));
    }

    #[test]
    fn node_tags_are_unique_and_in_range() {
        let ids: Vec<NodeId> = (0..2000).map(|n| NodeId(n * 31)).collect();
        let tags = tags(ids.iter().copied());
        assert_eq!(tags.values().collect::<BTreeSet<_>>().len(), ids.len());
        assert!(tags.values().all(|tag| (1..=TAG_MAX).contains(tag)));
    }

    #[test]
    fn addresses_split_at_last_colon() {
        assert_eq!(split_address("127.0.0.1:7400"), ("127.0.0.1", 7400));
        assert_eq!(split_address("[::1]:7400"), ("::1", 7400));
        assert_eq!(split_address("cache.example:1"), ("cache.example", 1));
    }
}
