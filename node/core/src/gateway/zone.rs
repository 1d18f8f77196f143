//! Zone reads: a gateway reads from its own node, then from a replica in its zone, and then from the primary.
//!
//! A read is planned for its primaries as usual. [`ZoneReader::divert`] then hands the sub-requests to a task that tries
//! the replicas first (`zone/detour.rs`), and the original plan resumes with their replies. Until then, the client's
//! later writes wait, and its later reads do not.
//!
//! Each request carries the lag that it tolerates: the namespace's bound, or the age of this node's last write to the
//! slot if that is less. The replica measures that duration back from the request's arrival, on its own clock
//! (`zone/replica.rs`), so time in transit only makes the check stricter.

mod detour;
pub(super) mod replica;
#[cfg(test)]
mod tests;

pub(super) use detour::Detour;

use super::split::Split;
use super::{Fragment, FragmentReply, Origin, PendingReply};
use crate::handlers::ClientState;
use crate::node::Node;
use crate::round::plan::owner_of;
use dcache_cluster::lease::DRIFT_PER_MILLE;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_commands::{Command, Flags, InternalFlags, Merge, Routing, keys_of};
use dcache_protocol::NodeId;
use dcache_protocol::resp::parse::Args;
use dcache_state::view::View;
use std::collections::BTreeMap;
use std::time::Duration;

/// Age below which a replica may not have confirmed a write yet: two poll intervals.
const RECENT_WRITE: Duration = Duration::from_millis(40);

/// A replica to try for a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub node: NodeId,
    pub max_lag: Duration,
}

/// The planner of one zone read.
pub(crate) struct ZoneReader<'a> {
    node: &'a Node,
    view: &'a View,
    database: u16,
    now: Duration,
    /// The end of the client's last script, which may have written any key.
    written_until: Duration,
}

impl<'a> ZoneReader<'a> {
    /// Returns `None` if the read must run on the primaries, because of its command, its keys or the client's state.
    pub fn new<'k>(
        node: &'a Node,
        view: &'a View,
        state: &ClientState,
        command: &Command,
        (database, mut keys): (u16, impl Iterator<Item = &'k [u8]>),
    ) -> Option<ZoneReader<'a>> {
        let is_allowed = |key| node.replication().reads_in_zone(view.namespace_of(database, key));
        if state.needs_primary() || !keys.all(is_allowed) || !runs_on_replicas(command) {
            return None;
        }
        let written_until = state.order.as_ref().map_or(Some(Duration::ZERO), |order| order.written_until())?;
        Some(ZoneReader { node, view, database, now: node.now(), written_until })
    }

    /// Returns the replica to try for a request, if it is the same for all of its keys.
    pub fn source(&self, command: &'static Command, args: Args<'_>) -> Option<Source> {
        let mut sources = keys_of(command, args).map(|key| self.source_of(key));
        let first = sources.next()??;
        sources.try_fold(first, |all, next| {
            let next = next.filter(|next| next.node == all.node)?;
            Some(Source { max_lag: all.max_lag.min(next.max_lag), ..all })
        })
    }

    /// Plans `MGET` or `EXISTS` with one fragment per pair of primary and replica. Returns `None` if no replica would be
    /// used, or if the keys of this node are not available now.
    pub fn split(&self, origin: Origin, merge: Merge, args: Args<'_>) -> Option<PendingReply> {
        let ZoneReader { node, view, database, .. } = *self;
        let mut groups: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (place, key) in args.iter().skip(1).enumerate() {
            // A replica refuses a whole fragment, so recently written keys get their own.
            let source = self.source_of(key).map(|source| (source.node, source.max_lag < RECENT_WRITE));
            groups.entry((owner_of(view, view.slot_in(database, key)).ok()?, source)).or_default().push(place);
        }
        groups.keys().find(|(_, source)| source.is_some())?;

        let mut split = Split {
            origin,
            is_again: false,
            sub_requests: Vec::new(),
            fragments: Vec::new(),
            commit_waits: Vec::new(),
        };
        for ((primary, _), places) in groups {
            let request: Vec<&[u8]> =
                [&args[0]].into_iter().chain(places.iter().map(|place| &args[place + 1])).collect();
            let reply = if primary == view.me {
                let _key_guard = node.enter_keys(view, origin.worker, database, &request[1..])?;
                FragmentReply::Have(origin.run_here(node, view, &request, &mut split.commit_waits).ok()?)
            } else {
                split.sub_requests.push(origin.sub_request(primary, &request));
                FragmentReply::OfSubRequest(split.sub_requests.len() - 1)
            };
            split.fragments.push(Fragment { places, reply });
        }
        Some(split.into_pending_reply(merge))
    }

    fn source_of(&self, key: &[u8]) -> Option<Source> {
        let ZoneReader { node, view, database, now, .. } = *self;
        let slot = view.slot_in(database, key);
        let bound = view.namespace(view.namespace_of(database, key)).max_staleness();
        let age = now.saturating_sub(node.replication().last_forwarded_write(slot).max(self.written_until));
        // This clock may run fast while the replica's runs slow.
        let age = age * (1000 - 2 * DRIFT_PER_MILLE) / 1000;
        let max_lag = if is_broken(Rule::ZoneReadsSeeOwnWrites) { bound } else { bound.min(age) };
        if max_lag.as_micros() == 0 || view.is_mine(slot) {
            return None;
        }
        if node.replicator().is_fresh(view.partition_of(slot), max_lag, now) {
            return Some(Source { node: view.me, max_lag });
        }
        let replica = view.zone_replicas(slot).find(|replica| !node.replication().avoided.contains(*replica, now))?;
        Some(Source { node: replica, max_lag: if is_broken(Rule::ZoneReadsKeepTheBound) { age } else { max_lag } })
    }
}

impl Node {
    /// Counts those of `keys` that allow replica reads, but are about to be read from a primary in another zone.
    pub(crate) fn count_cross_zone_reads<'k>(
        &self,
        view: &View,
        worker: usize,
        (database, keys): (u16, impl Iterator<Item = &'k [u8]>),
    ) {
        let leaves = |key: &&[u8]| {
            self.replication().may_read_replicas(view.namespace_of(database, key), false)
                && owner_of(view, view.slot_in(database, key)).is_ok_and(|owner| !view.is_in_my_zone(owner))
        };
        self.stats().worker(worker).cross_zone_reads.add(keys.filter(leaves).count() as u64);
    }
}

/// Returns whether a command only reads its keys, and means the same on every node that holds them.
fn runs_on_replicas(command: &Command) -> bool {
    // Cursors and access statistics belong to one node.
    let is_node_specific = command.internal_flags.has(InternalFlags::SCANS_COLLECTION)
        || matches!(command.name, "touch" | "memory|usage")
        || command.name.starts_with("object|");
    command.is_read()
        && matches!(command.routing, Routing::Single | Routing::Split(_) | Routing::SameSlot)
        && !command.flags.has(Flags::BLOCKING)
        && !command.internal_flags.has(InternalFlags::BY_PATTERN)
        && !command.is_passed_on()
        && !is_node_specific
}
