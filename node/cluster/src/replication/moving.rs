//! A partition on its way to other nodes, at its primary.
//!
//! ```text
//!   the new copies come in sync, as learners do ─► what is not copied is carried to the successor ─► parked ─► Transfer
//!   the successor, now primary: all copies it is to have are in sync ─► Settle
//! ```
//!
//! Entries of namespaces without copies are in no backup, and go along by the log: from the moment the move is known the host
//! records what is done to them too, addressed to the successor, and it tells the log what there is already, piece by piece
//! ([`ReplicaOutput::ReadUnreplicated`]), each piece under the lock under which such entries change. So the log has every one of them in order,
//! and once all of it is committed the successor has them. Whoever else gets the log passes over them.
//!
//! Left out: which partitions move and when (`operation`), how fast the host reads.

use super::primary::NextChunk;
use super::{Replica, ReplicaOutput};
use crate::failover::{Change, Member};
use dcache_protocol::NodeId;
use std::time::Duration;

/// Bytes of log that the successor has not acknowledged beyond which nothing more is carried.
const AHEAD_BYTES: u64 = 1 << 20;

/// What is not copied on its way to a successor.
#[derive(Debug)]
pub(super) struct Carry {
    pub to: Member,
    next: NextChunk,
    /// The log up to here has all of it, once nothing is left to be read.
    end: u64,
}

impl Replica {
    /// The node to which, as long as this copy is primary, what is done in namespaces without copies is to be recorded too.
    pub fn addressee(&self) -> Option<NodeId> {
        let first = *self.configuration.moving.as_ref()?.to.first()?;
        (self.is_primary() && first != self.me.node).then_some(first)
    }

    fn successor(&self) -> Option<Member> {
        let node = self.addressee()?;
        self.configuration.in_sync.iter().copied().find(|member| member.node == node)
    }

    /// One more step of the move, if there is one: what is to be proposed, unless it is that this copy parks.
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
            // At the end of an earlier move that it has not heard of yet, it drops what it was carried.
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

    /// Whether a piece of the rest that was asked for is still to be told the log.
    pub fn wants_unreplicated(&self, to: Member) -> bool {
        self.carry.as_ref().is_some_and(|carry| carry.to == to && carry.next == NextChunk::Reading)
    }

    /// The piece that [`ReplicaOutput::ReadUnreplicated`] asked for is in the log. `next`: where the one after it begins; none: it was the last.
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

    /// What was carried to a copy that is not in sync any more, or not the successor, is void. `has_gaps`: it may have been neither
    /// for a while.
    pub(super) fn keep_carry(&mut self, has_gaps: bool) {
        let is_continuation = |carry: &Carry| !has_gaps && self.successor() == Some(carry.to);
        if !self.carry.as_ref().is_some_and(is_continuation) {
            self.carry = None;
        }
    }
}
