//! The first step of `INVALIDATE KEY`: deletes the keys on their primaries.
//!
//! The deletion is an ordinary split request. In an eventual namespace, a failover can undo it until the replicas have
//! it, so the keys of a partition whose primary changes during the invalidation are deleted again.

use crate::gateway::{Fragment, FragmentReply, Origin, PendingReply, ReplyPlan, own_request};
use crate::node::Node;
use dcache_commands::{self as command, Merge};
use dcache_engine::{InvalidationTarget, KeyHash};
use dcache_protocol::Slot;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_replication::invalidated::DeletionWait;
use dcache_state::view::View;

/// The keys of an `INVALIDATE KEY` request.
#[derive(Debug)]
pub(super) struct NamedKeys {
    /// The name of the command that deletes them: `UNLINK` or `STALE`.
    command: Vec<u8>,
    /// Each key in an eventual namespace, with its slot and the term in which it was last deleted.
    eventual: Vec<(Vec<u8>, Slot, u64)>,
    /// The wait that makes the deletions permanent.
    pub wait: DeletionWait,
    /// Whether all in-sync replicas have the deletions.
    pub are_replicated: bool,
}

impl NamedKeys {
    /// Parses an encoded `UNLINK` or `STALE` request, and returns its keys and their invalidation targets.
    pub fn new(node: &Node, view: &View, database: u16, request: &[u8]) -> (NamedKeys, Vec<InvalidationTarget>) {
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, request);

        let mut eventual = Vec::new();
        let mut targets = Vec::new();
        let mut wait = DeletionWait::Replicated;
        for key in args.iter().skip(1) {
            let slot = view.slot_in(database, key);
            targets.push(InvalidationTarget::Key(KeyHash::of(slot.number(), database, key)));

            let namespace = view.namespace_of(database, key);
            if !node.replication().is_strong(namespace) {
                eventual.push((key.to_vec(), slot, view.metadata.of_slot(slot).term));
            }
            if view.metadata.is_logged(view.namespace(namespace)) {
                wait = DeletionWait::Synced;
            }
        }

        let command = args.get(0).unwrap_or_default().to_vec();
        (NamedKeys { command, eventual, wait, are_replicated: false }, targets)
    }

    /// Returns a pending reply that deletes the keys whose primary has changed, or `None` if there are none.
    pub fn delete_again(&mut self, view: &View, origin: Origin) -> Option<PendingReply> {
        let mut request: Vec<&[u8]> = vec![&self.command];
        for (key, slot, term) in &mut self.eventual {
            let current = view.metadata.of_slot(*slot).term;
            if std::mem::replace(term, current) != current {
                request.push(key);
            }
        }
        if request.len() == 1 {
            return None;
        }
        // A sub-request for this node is never sent. It fails, and is then split like any retried request.
        let sub_requests = vec![origin.sub_request(view.me, &request)];
        let fragments =
            vec![Fragment { places: (0..request.len() - 1).collect(), reply: FragmentReply::OfSubRequest(0) }];
        self.are_replicated = false;

        // The first deletion has already run.
        let origin = Origin { is_partial: true, ..origin };
        let pending_reply = PendingReply::new(origin, ReplyPlan::Split { merge: Merge::Ok, fragments });
        Some(PendingReply { sub_requests, ..pending_reply }.with_barrier(super::AGAIN_AFTER))
    }
}

/// Plans an encoded `UNLINK` or `STALE` request, and runs its local part.
pub(super) fn delete(node: &Node, view: &View, origin: Origin, request: &[u8]) -> Result<PendingReply, WireError> {
    let mut parser = Parser::new(Limits::default());
    let args = own_request(&mut parser, request);
    crate::gateway::split(node, view, Origin { command: command::resolve(args)?, ..origin }, Merge::Ok, args)
}
