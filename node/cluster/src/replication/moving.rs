//! The primary's side of a partition move.
//!
//! ```text
//! old primary:  new replicas sync as learners ─► unreplicated keys go to the successor ─► writes pause ─► Transfer
//! new primary:  all target nodes are in sync ─► Settle
//! ```
//!
//! Keys in unreplicated namespaces exist only on the primary, and are transferred through the log. Once the move is
//! known, the caller logs writes to those keys too, addressed to the successor. It also logs the existing keys chunk by
//! chunk ([`ReplicaOutput::ReadUnreplicated`]), holding the lock that protects them. The log therefore contains all of
//! these keys in write order, and the successor has them once the log is committed. Other replicas skip these entries.
//!
//! [`crate::operation`] decides which partitions move and when. The caller paces the reads.

use super::primary::NextChunk;
use super::{Replica, ReplicaOutput};
use crate::failover::{Change, Member};
use dcache_protocol::NodeId;
use std::time::Duration;

/// Number of log bytes not yet acknowledged by the future primary at which the transfer of unreplicated keys pauses.
const AHEAD_BYTES: u64 = 1 << 20;

/// The state of a transfer of unreplicated keys to the successor, which is the partition's future primary.
#[derive(Debug)]
pub(super) struct Carry {
    pub to: Member,
    next: NextChunk,
    /// The sequence number at which the transfer is complete. Valid once all chunks have been read.
    end: u64,
}

impl Replica {
    /// Returns the future primary if this node is the primary and a move will replace it. Writes to unreplicated
    /// namespaces must then be logged for that node too.
    pub fn addressee(&self) -> Option<NodeId> {
        let first = *self.configuration.moving.as_ref()?.to.first()?;
        (self.is_primary() && first != self.me.node).then_some(first)
    }

    fn successor(&self) -> Option<Member> {
        let node = self.addressee()?;
        self.configuration.in_sync.iter().copied().find(|member| member.node == node)
    }

    /// Advances the move, pausing this primary once the successor is ready. Returns `Settle` if the move can be
    /// completed.
    pub(super) fn move_on(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) -> Option<Change> {
        let moving = self.configuration.moving.as_ref().filter(|_| self.is_primary())?;
        let is_in_sync = |node: &NodeId| self.configuration.in_sync.iter().any(|member| member.node == *node);
        let is_all_there = moving.to.iter().all(is_in_sync);
        if moving.to.first() == Some(&self.me.node) {
            return is_all_there.then_some(Change::Settle);
        }

        let successor = self.successor()?;
        if self.parked.is_none() {
            self.carry_on(successor, out);
            if self.is_carried(successor) && is_all_there && self.pending.is_none() {
                self.park(now, successor);
            }
        }
        None
    }

    fn is_carried(&self, to: Member) -> bool {
        self.carry
            .as_ref()
            .is_some_and(|carry| carry.to == to && carry.next == NextChunk::Nothing && self.commit >= carry.end)
    }

    pub(super) fn carry_on(&mut self, to: Member, out: &mut Vec<ReplicaOutput>) {
        if self.carry.as_ref().is_none_or(|carry| carry.to != to) {
            // Wait until the successor has the current configuration. Otherwise it would drop the transferred keys on
            // learning that an earlier move has ended.
            if !self.is_up_to_date(to) {
                return;
            }
            self.carry = Some(Carry { to, next: NextChunk::Reading, end: 0 });
            out.push(ReplicaOutput::ReadUnreplicated { to, cursor: None });
            return;
        }

        let acked = self.acked_by(to);
        let ahead = self.log.bytes_between(acked, self.log.last().seq);
        if let Some(carry) = &mut self.carry
            && let NextChunk::From(cursor) = carry.next
            && ahead < AHEAD_BYTES
        {
            carry.next = NextChunk::Reading;
            out.push(ReplicaOutput::ReadUnreplicated { to, cursor: Some(cursor) });
        }
    }

    /// Returns whether a requested chunk of unreplicated keys is still needed.
    pub fn wants_unreplicated(&self, to: Member) -> bool {
        self.carry.as_ref().is_some_and(|carry| carry.to == to && carry.next == NextChunk::Reading)
    }

    /// Records that the chunk requested by [`ReplicaOutput::ReadUnreplicated`] is in the log. `next` is the cursor of
    /// the following chunk, or `None` after the last.
    pub fn carried(&mut self, to: Member, next: Option<u64>, out: &mut Vec<ReplicaOutput>) {
        if !self.wants_unreplicated(to) {
            return;
        }

        let end = self.log.last().seq;
        if let Some(carry) = &mut self.carry {
            carry.next = next.map_or(NextChunk::Nothing, NextChunk::From);
            carry.end = end;
        }
        self.carry_on(to, out);
    }

    /// Discards the transfer if its target is no longer the in-sync successor. Also does so if `has_gaps` is set,
    /// because a missed configuration may have interrupted it.
    pub(super) fn keep_carry(&mut self, has_gaps: bool) {
        let is_continuation = |carry: &Carry| !has_gaps && self.successor() == Some(carry.to);
        if !self.carry.as_ref().is_some_and(is_continuation) {
            self.carry = None;
        }
    }
}
