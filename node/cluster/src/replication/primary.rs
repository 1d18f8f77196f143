//! The primary's side of replication: tracks each peer's progress, sends the log with flow control, and runs full
//! syncs.

use super::{
    BATCH, Body, DOUBLED_MAX, EffectBytes, GROUP_BYTES_MAX, Position, REPROPOSE_AFTER, RESEND_AFTER, Replica,
    ReplicaOutput, SNAPSHOT_AGAIN_AFTER, STORED_BYTES_PER_MS, TRANSFER_TIMEOUT, WINDOW, broken, log,
};
use crate::failover::{Change, Member};
use std::time::Duration;

/// The primary's view of one peer.
#[derive(Debug)]
pub(super) struct ReplicaProgress {
    member: Member,
    /// Whether the peer is currently an in-sync member or a learner. If it is neither, this record is kept only for its
    /// `floor`, until another process of its node becomes a peer.
    is_wanted: bool,
    /// The highest acknowledged sequence number. `None` if the peer has not responded in this term or needs a full
    /// sync.
    acked: Option<u64>,
    /// The highest sequence number applied to the peer's store.
    applied: u64,
    /// Whether the peer has reported a complete store since its last sync started.
    has_data: bool,
    /// The newest configuration version that the peer has reported, and its attempt number at that time. `None` if it
    /// reports no version.
    config_version: Option<(u64, u64)>,
    /// The sequence number of the last entry sent.
    sent: u64,
    /// The time of the last message sent. `silent_since` is the time since which a response has been outstanding.
    sent_at: Duration,
    silent_since: Duration,
    /// The last time at which a transfer to or from the peer's node made progress. Its response may be behind that.
    transferred_at: Duration,
    /// The lowest attempt number for which a report of a complete store is trusted. A sync may have cleared the store
    /// since an earlier report.
    floor: u64,
    /// The sequence number after which the peer's log starts, as set by its last full sync.
    begins: u64,
    sync: Option<Sync>,
    /// The number of syncs that have timed out since one last completed.
    silent_syncs: u32,
    /// The time since which a peer that commits wait for has reported that it has no position to resume from. Its next
    /// acknowledgement clears this.
    rewound_at: Option<Duration>,
}

/// A full sync in progress to one learner.
#[derive(Debug)]
struct Sync {
    attempt: u64,
    /// The end of the log before the first chunk was read. The learner needs all later entries.
    start: Position,
    /// The number of chunks sent. `loaded` is the number acknowledged.
    sent: u64,
    loaded: u64,
    /// The state of the next chunk.
    next: NextChunk,
    /// The last sequence number when the caller started reading the current chunk.
    reads_as_of: Option<u64>,
    /// The time of the last progress. The timeout runs only while chunks are in flight, so slow reads on the primary do
    /// not abort the sync.
    progress_at: Duration,
}

impl Sync {
    /// Returns whether the learner has acknowledged the last chunk.
    fn is_loaded(&self) -> bool {
        self.next == NextChunk::Nothing && self.loaded == self.sent
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextChunk {
    /// The caller has been asked to read the chunk.
    Reading,
    /// The chunk starts at this cursor and has not been requested yet.
    From(u64),
    Nothing,
}

impl ReplicaProgress {
    /// Forgets the peer's progress and aborts its sync.
    pub(super) fn lose(&mut self) {
        self.acked = None;
        self.applied = 0;
        self.has_data = false;
        self.sync = None;
    }

    /// Returns whether the peer has no chunk left to load, but has not reported a complete store. It sends that report
    /// once its data is on disk, and repeats it only in response to a probe.
    fn is_completion_due(&self) -> bool {
        !self.has_data && self.sync.as_ref().is_none_or(Sync::is_loaded)
    }

    /// Returns the time that the peer needs to store the entries in flight, once they have arrived.
    fn storing_time(&self, log: &log::Log) -> Duration {
        let bytes =
            self.acked.filter(|acked| *acked < self.sent).map_or(0, |acked| log.bytes_between(acked, self.sent));
        Duration::from_millis(bytes / STORED_BYTES_PER_MS)
    }

    /// Returns whether the entries in flight are probably still on their way, and too large to be sent twice.
    fn is_receiving(&self, log: &log::Log, now: Duration) -> bool {
        let storing_time = self.storing_time(log);
        let is_large = storing_time >= RESEND_AFTER / 8;

        is_large && now < self.sent_at.max(self.transferred_at) + 2 * RESEND_AFTER + storing_time
    }

    /// Returns the sequence number after which entries must be kept for this peer, if any.
    fn needs(&self) -> Option<u64> {
        let start = self.sync.as_ref().map(|sync| sync.start.seq);
        self.acked.or(start).filter(|_| self.is_wanted)
    }
}

/// The replication lag of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// The peer.
    pub member: Member,
    /// Number of entries that the peer has not acknowledged. This is all of them if it has not responded yet.
    pub unacknowledged: u64,
    /// Number of entries that the peer is not known to have applied.
    pub unapplied: u64,
    /// The peer's progress towards the in-sync set.
    pub sync_state: SyncState,
}

/// A peer's progress towards the in-sync set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// The peer is in the committed in-sync set.
    InSync,
    /// The peer has been proposed for the in-sync set, and commits already wait for it.
    Pending,
    /// The peer is receiving a full sync.
    Syncing {
        /// The number of chunks that the peer has loaded.
        chunks: u64,
    },
    /// The peer is not in sync, and no full sync is running.
    Learner,
}

impl Replica {
    pub(super) fn keep_peers(&mut self, now: Duration) {
        debug_assert!(self.is_primary(), "only a primary tracks peers");

        let wanted: Vec<Member> = self.others().chain(self.learners.iter().copied()).collect();
        let end = self.log.last().seq;

        self.peers.retain(|peer| {
            wanted.contains(&peer.member) || !wanted.iter().any(|member| member.node == peer.member.node)
        });
        for peer in self.peers.iter_mut().filter(|peer| !wanted.contains(&peer.member)) {
            peer.is_wanted = false;
            peer.lose();
        }

        for member in wanted {
            let known = self.peers.iter().position(|peer| peer.member == member);
            if known.is_some_and(|index| self.peers[index].is_wanted) {
                continue;
            }

            let floor = known.map_or(0, |index| self.peers.swap_remove(index).floor);
            self.peers.push(ReplicaProgress {
                member,
                is_wanted: true,
                acked: None,
                applied: 0,
                has_data: false,
                config_version: None,
                sent: end,
                sent_at: now.saturating_sub(RESEND_AFTER),
                silent_since: now,
                transferred_at: Duration::ZERO,
                floor,
                begins: 0,
                sync: None,
                silent_syncs: 0,
                rewound_at: None,
            });
        }
    }

    /// Returns the in-sync members other than this one.
    fn others(&self) -> impl Iterator<Item = Member> + '_ {
        self.configuration.in_sync.iter().copied().filter(|member| *member != self.me)
    }

    /// Returns the members that commits wait for.
    pub(super) fn counted(&self) -> impl Iterator<Item = Member> + '_ {
        self.others().chain(self.pending)
    }

    /// Returns whether commits wait for `member`.
    fn counts(&self, member: Member) -> bool {
        self.pending == Some(member) || self.configuration.in_sync.contains(&member)
    }

    fn index_of(&self, member: Member) -> Option<usize> {
        self.peers.iter().position(|peer| peer.member == member && peer.is_wanted)
    }

    fn peer(&self, member: Member) -> Option<&ReplicaProgress> {
        self.peers.iter().find(|peer| peer.member == member && peer.is_wanted)
    }

    fn lag_of(&self, peer: &ReplicaProgress) -> Lag {
        let end = self.log.last().seq;
        let sync_state = match &peer.sync {
            _ if self.configuration.in_sync.contains(&peer.member) => SyncState::InSync,
            _ if self.pending == Some(peer.member) => SyncState::Pending,
            Some(sync) => SyncState::Syncing { chunks: sync.loaded },
            None => SyncState::Learner,
        };
        Lag {
            member: peer.member,
            unacknowledged: end - peer.acked.unwrap_or(0).min(end),
            unapplied: end - peer.applied.min(end),
            sync_state,
        }
    }

    /// Returns the lag of every peer. Empty unless this node is the primary.
    pub fn lags(&self) -> impl Iterator<Item = Lag> + '_ {
        let peers = if self.is_primary() { &self.peers[..] } else { &[] };
        peers.iter().filter(|peer| peer.is_wanted).map(|peer| self.lag_of(peer))
    }

    /// Returns the lag of `member`, or `None` if it is not a peer or this node is not the primary.
    pub fn lag(&self, member: Member) -> Option<Lag> {
        self.peer(member).filter(|_| self.is_primary()).map(|peer| self.lag_of(peer))
    }

    pub(super) fn is_primary_idle(&self) -> bool {
        let end = self.log.last().seq;
        let is_level = |peer: &ReplicaProgress| {
            peer.acked == Some(end)
                && peer.applied >= end
                && self.configuration.in_sync.contains(&peer.member)
                && peer.rewound_at.is_none()
        };
        self.commit == end
            && self.configuration.moving.is_none()
            && self.configuration.departed.is_empty()
            && self.parked.is_none()
            && self.draining.is_none()
            && self.pending.is_none()
            && !self.is_lossy
            && self.peers.iter().filter(|peer| peer.is_wanted).all(is_level)
    }

    /// Sends new entries to the peers. Call this after a batch of writes or messages; [`Replica::tick`] also calls it.
    pub fn flush(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        if !self.is_primary() {
            return;
        }
        self.advance();
        for index in 0..self.peers.len() {
            self.flush_to(index, now, out);
        }
    }

    /// Keeps a flush or tick at `now` from resending entries to the peers whose link `is_congested`. Those entries are
    /// probably still queued, and duplicates would delay their acknowledgement further.
    #[inline]
    pub fn defer_resends(&mut self, now: Duration, is_congested: impl Fn(Member) -> bool) {
        for peer in self.peers.iter_mut().filter(|peer| peer.acked.is_some_and(|acked| acked < peer.sent)) {
            if now.saturating_sub(peer.sent_at) >= RESEND_AFTER && is_congested(peer.member) {
                peer.sent_at = now - RESEND_AFTER + Duration::from_micros(1);
            }
        }
    }

    /// Records the last time at which a transfer to or from each peer's node made progress. A peer is not silent while
    /// its messages wait behind data that keeps arriving.
    pub fn note_transfers(&mut self, transferred_at: impl Fn(Member) -> Duration) {
        for peer in &mut self.peers {
            let excused_until = peer.silent_since + TRANSFER_TIMEOUT;
            peer.transferred_at = transferred_at(peer.member).min(excused_until).max(peer.transferred_at);
        }
    }

    /// Sends the commit position to `member` now if that is all it lacks, instead of with the next entry or resend.
    pub fn announce_commit(&mut self, member: Member, now: Duration, out: &mut Vec<ReplicaOutput>) {
        let Some(index) = self.peers.iter().position(|peer| peer.member == member) else { return };
        let peer = &self.peers[index];
        if self.is_primary() && peer.acked == Some(self.log.last().seq) && peer.applied < self.commit {
            self.peers[index].sent_at = now.saturating_sub(RESEND_AFTER);
            self.flush_to(index, now, out);
        }
    }

    fn flush_to(&mut self, index: usize, now: Duration, out: &mut Vec<ReplicaOutput>) {
        let end = self.log.last().seq;
        let sendable = self.sendable();
        let commit = self.commit;
        let term_start = self.term_start;
        let is_late = self.is_awaited(self.peers[index].member) && self.is_late(&self.peers[index]);
        let peer = &mut self.peers[index];
        let is_read_for = |sync: &Sync| sync.reads_as_of.is_some();
        if !peer.is_wanted || peer.sync.as_ref().is_some_and(is_read_for) {
            return;
        }

        let resends = now.saturating_sub(peer.sent_at) >= RESEND_AFTER && !peer.is_receiving(&self.log, now);
        if peer.acked == Some(peer.sent) {
            peer.silent_since = now;
        }

        let needs_probe = || peer.applied < commit || is_late || peer.rewound_at.is_some() || peer.is_completion_due();
        match peer.acked {
            Some(acked) if resends && acked < peer.sent => peer.sent = acked,
            Some(_) if peer.sent < sendable || (resends && needs_probe()) => {}
            // The peer has not responded yet, so probe whether it has the end of this log.
            None if resends => peer.sent = end,
            _ => return,
        }

        // Trimmed entries cannot be sent. Probe at the end of the log instead; the peer's response gives its position.
        let Some(mut previous) = self.log.position(peer.sent).or_else(|| {
            peer.sent = end;
            self.log.position(end)
        }) else {
            return;
        };

        loop {
            let ahead = self.log.bytes_between(peer.acked.unwrap_or(end), peer.sent);
            let count = next_batch(&self.log, peer.sent, self.in_flight_bytes.saturating_sub(ahead), ahead == 0);
            if count == 0 && peer.sent < sendable {
                return;
            }

            let mut entries = Vec::with_capacity(count);
            entries.extend(self.log.after(peer.sent).take(count).cloned());
            let body = Body::Append { previous, entries, commit, term_start };
            let generation = self.configuration.generation;
            let term = self.configuration.term;
            let message = super::Message { from: self.me, generation, term, body };

            peer.sent += count as u64;
            peer.sent_at = now;
            self.sent_through = self.sent_through.max(peer.sent);
            out.push(ReplicaOutput::Send(peer.member, message));
            previous = match self.log.position(peer.sent) {
                Some(position) if peer.sent < sendable => position,
                _ => return,
            };
        }
    }

    /// Handles timeouts: resends unacknowledged entries and proposes any configuration change that is due.
    pub fn tick(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        if !self.is_primary() {
            debug_assert!(self.pending.is_none(), "only a primary admits a learner");
            debug_assert!(self.parked.is_none() && self.draining.is_none(), "only a primary switches over");
            return self.report_if_incomplete(now, out);
        }
        self.end_silent_syncs(now, out);
        self.flush(now, out);
        self.take_in(now, out);
        self.propose_next(now, out);
    }

    /// Proposes the next configuration change, unless one was proposed recently. Also call this after any event that a
    /// move may be waiting for, because clients wait while the primary is paused.
    pub(super) fn propose_next(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        let is_backfilling = self.configuration.backfill.is_some();
        let completion = if is_backfilling { self.advance_backfill(now) } else { self.move_on(now, out) };
        if self.proposed_at.is_some_and(|at| now.saturating_sub(at) < REPROPOSE_AFTER) {
            return;
        }

        let end = self.log.last().seq;
        let change = match (self.leaving(now), self.parked, self.pending) {
            (Some(member), ..) => Change::Shrink(member),
            _ if !self.configuration.departed.is_empty() => Change::ClearDeparted,
            _ if self.must_step_down() => match self.complete_successor() {
                Some(successor) => Change::Transfer(successor),
                None => return,
            },
            (None, Some(successor), _) if self.commit == end || broken!(self, TransferWithoutParking) => {
                Change::Transfer(successor)
            }
            (None, None, Some(member)) => Change::Expand(member),
            (None, None, None) if let Some(change) = completion => change,
            _ => return,
        };
        self.propose(now, change, out);
    }

    /// Returns a member that commits wait for but that should leave the in-sync set.
    fn leaving(&self, now: Duration) -> Option<Member> {
        let end = self.sendable();
        let counted = || self.counted();
        if self.must_be_alone() && !self.must_step_down() {
            return counted().next();
        }

        let is_silent = |member: &Member| {
            // A pending member that has gone away is no longer a peer, and counts as silent.
            self.peer(*member).is_none_or(|peer| {
                let awaited = peer.rewound_at.is_some() || peer.acked.is_none_or(|acked| acked < end);
                let since = match peer.rewound_at {
                    Some(rewound_at) => rewound_at.min(peer.silent_since),
                    None => peer.silent_since.max(peer.transferred_at) + peer.storing_time(&self.log),
                };
                // A silent member may hold the only complete copy. If it has failed, its lease expires.
                let may_leave = peer.rewound_at.is_some() || !self.must_step_down();
                may_leave && awaited && now.saturating_sub(since) > self.failure_timeout.silent_replica()
            })
        };
        let slowest = || {
            let acked = |member: &Member| self.peer(*member).and_then(|peer| peer.acked).unwrap_or(0);
            counted().min_by_key(acked).filter(|member| acked(member) < end)
        };
        counted().find(is_silent).or_else(|| slowest().filter(|_| self.is_held_up && !self.must_step_down()))
    }

    /// Returns an in-sync replica that has acknowledged the whole log, which an incomplete one never does.
    fn complete_successor(&self) -> Option<Member> {
        let is_complete = |peer: &ReplicaProgress| peer.has_data && peer.rewound_at.is_none();
        let successor = self.others().find(|member| self.peer(*member).is_some_and(is_complete));
        successor.filter(|_| self.commit == self.log.last().seq)
    }

    fn propose(&mut self, now: Duration, change: Change, out: &mut Vec<ReplicaOutput>) {
        debug_assert!(self.is_primary(), "only a primary proposes changes");

        self.proposed_at = Some(now);
        out.push(ReplicaOutput::Propose { version: self.configuration.version, change });
    }

    pub(super) fn behind(
        &mut self,
        now: Duration,
        from: Member,
        known: Option<Position>,
        attempt: u64,
        out: &mut Vec<ReplicaOutput>,
    ) {
        let known = known.filter(|known| self.log.position(known.seq) == Some(*known));
        let Some(index) = self.index_of(from) else { return };

        let counts = self.counts(from);
        let must_be_alone = self.must_be_alone();
        let base = self.log.base().seq;
        let end = self.log.last();
        let peer = &mut self.peers[index];
        let is_running = peer.sync.as_ref().is_some_and(|sync| sync.attempt == attempt);

        if !counts && !is_running && attempt < peer.floor {
            // The peer sent this before it learned that the sync was aborted, so notify it of the abort.
            out.push(ReplicaOutput::Send(from, self.message(Body::GivenUp { attempt })));
            return;
        }

        match known {
            Some(known) if !is_running || peer.acked.is_some() => {
                peer.silent_since = now;
                peer.sync.take_if(|_| !is_running);
                peer.acked = Some(peer.acked.unwrap_or(0).max(known.seq));
                peer.sent = known.seq;
                self.flush(now, out);
            }
            // An in-sync peer has every committed entry, including the log's base, so resend from there.
            None if counts => {
                peer.rewound_at.get_or_insert(now);

                // Until its first acknowledgement, the peer gets only probes, and each of them renews `sent_at`.
                if peer.acked.is_none() || now.saturating_sub(peer.sent_at) >= RESEND_AFTER {
                    peer.acked = Some(peer.acked.unwrap_or(0).max(base));
                    peer.sent = base;
                    self.flush(now, out);
                }
            }
            // Start a full sync, unless this primary has evicted keys on its own: those keys must not come back from
            // other replicas.
            None if !counts && !is_running && !must_be_alone => {
                peer.silent_since = now;
                peer.lose();
                peer.floor = attempt + 1;
                peer.begins = end.seq;
                peer.sent = end.seq;

                peer.sync = Some(Sync {
                    attempt,
                    start: end,
                    sent: 0,
                    loaded: 0,
                    next: NextChunk::Reading,
                    reads_as_of: None,
                    progress_at: now,
                });
                out.push(ReplicaOutput::ReadChunk { to: from, attempt, cursor: None });
            }
            _ => {}
        }
    }

    /// Returns whether a requested chunk is still needed.
    pub fn wants_chunk(&self, to: Member, attempt: u64) -> bool {
        let sync = self.peer(to).filter(|_| self.is_primary()).and_then(|peer| peer.sync.as_ref());
        sync.is_some_and(|sync| sync.attempt == attempt && sync.next == NextChunk::Reading)
    }

    /// Records that the caller is about to read a requested chunk. Returns `false` if the chunk is no longer needed.
    ///
    /// This call is required if writes can run during the read. No entries are sent to the learner until
    /// [`Replica::send_chunk`], because the chunk may miss concurrent writes and would overwrite them.
    pub fn begin_chunk(&mut self, to: Member, attempt: u64) -> bool {
        let as_of = self.log.last().seq;
        let is_wanted = self.wants_chunk(to, attempt);
        if let Some(sync) = self.peers.iter_mut().filter(|peer| peer.member == to).find_map(|peer| peer.sync.as_mut())
            && is_wanted
        {
            sync.reads_as_of = Some(as_of);
        }
        is_wanted
    }

    /// Sends the chunk requested by [`ReplicaOutput::ReadChunk`]. `next` is the cursor of the following chunk, or
    /// `None` for the last.
    ///
    /// The scan may return an entry twice, but must return every entry that exists throughout the scan.
    pub fn send_chunk(
        &mut self,
        now: Duration,
        to: Member,
        attempt: u64,
        state: EffectBytes,
        next: Option<u64>,
        out: &mut Vec<ReplicaOutput>,
    ) {
        if !self.wants_chunk(to, attempt) {
            return;
        }

        let last = self.log.last().seq;
        let Some(index) = self.index_of(to) else { return };
        let Some(sync) = self.peers[index].sync.as_mut() else { return };
        debug_assert!(sync.loaded <= sync.sent, "only sent chunks count as loaded");
        debug_assert!(sync.sent - sync.loaded < WINDOW, "a chunk is read only if the window has room");

        let reads_as_of = sync.reads_as_of.take();
        // The chunk contains every write up to `as_of`, and none after `last`.
        let as_of = reads_as_of.unwrap_or(last);
        if sync.sent == sync.loaded {
            sync.progress_at = now;
        }

        let end = next.is_none().then_some(last);
        let body = Body::Chunk { attempt, index: sync.sent, start: sync.start, as_of, state, end };
        sync.sent += 1;
        sync.next = next.map_or(NextChunk::Nothing, NextChunk::From);
        out.push(ReplicaOutput::Send(to, self.message(body)));

        self.read_on(index, out);
        if reads_as_of.is_some_and(|as_of| as_of < last) {
            self.flush_to(index, now, out);
        }
    }

    fn read_on(&mut self, index: usize, out: &mut Vec<ReplicaOutput>) {
        let peer = &mut self.peers[index];
        if let Some(sync) = &mut peer.sync
            && let NextChunk::From(cursor) = sync.next
            && sync.sent - sync.loaded < WINDOW
        {
            sync.next = NextChunk::Reading;
            out.push(ReplicaOutput::ReadChunk { to: peer.member, attempt: sync.attempt, cursor: Some(cursor) });
        }
    }

    pub(super) fn loaded(
        &mut self,
        now: Duration,
        from: Member,
        attempt: u64,
        chunk: u64,
        out: &mut Vec<ReplicaOutput>,
    ) {
        let Some(index) = self.index_of(from) else { return };
        let peer = &mut self.peers[index];
        match &mut peer.sync {
            Some(sync) if sync.attempt == attempt => {
                if chunk >= sync.sent || chunk < sync.loaded {
                    return;
                }

                sync.loaded = chunk + 1;
                sync.progress_at = now;
                peer.silent_since = now;
                if sync.is_loaded() {
                    peer.silent_syncs = 0;
                }
                if peer.acked.is_none() {
                    // The first chunk restarts the learner's log at `start`.
                    peer.acked = Some(sync.start.seq);
                    peer.sent = sync.start.seq;
                }
                self.read_on(index, out);
            }
            _ if attempt < peer.floor => out.push(ReplicaOutput::Send(from, self.message(Body::GivenUp { attempt }))),
            _ => {}
        }
    }

    /// Aborts the syncs whose chunks have timed out, so that their learners start again.
    fn end_silent_syncs(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        for index in 0..self.peers.len() {
            let peer = &mut self.peers[index];
            let timeout = SNAPSHOT_AGAIN_AFTER * (1 << peer.silent_syncs.min(DOUBLED_MAX));
            let silence = |sync: &Sync| now.saturating_sub(sync.progress_at.max(peer.transferred_at));
            let is_silent = |sync: &&Sync| sync.sent > sync.loaded && silence(sync) >= timeout;
            if let Some(attempt) = peer.sync.as_ref().filter(is_silent).map(|sync| sync.attempt) {
                peer.lose();
                peer.silent_syncs += 1;
                let to = peer.member;
                out.push(ReplicaOutput::Send(to, self.message(Body::GivenUp { attempt })));
            }
        }
    }

    /// Returns the lowest sequence number after which a peer still needs the log.
    pub(super) fn needed_by_peers(&self) -> u64 {
        self.peers.iter().filter_map(ReplicaProgress::needs).min().unwrap_or(u64::MAX)
    }

    pub(super) fn is_syncing(&self) -> bool {
        self.is_primary() && self.peers.iter().any(|peer| peer.sync.is_some())
    }

    /// Aborts the syncs whose log entries have been trimmed. The learner is notified in response to its next message.
    pub(super) fn end_syncs_without_log(&mut self) {
        let base = self.log.base().seq;
        let lacks = |peer: &&mut ReplicaProgress| peer.sync.is_some() && peer.needs().is_some_and(|needs| needs < base);
        for peer in self.peers.iter_mut().filter(lacks) {
            peer.lose();
        }
    }

    /// Handles an acknowledgement. `attempt` is the peer's current or next sync, and `seq` is the last entry that it
    /// has.
    pub(super) fn acked(
        &mut self,
        now: Duration,
        from: Member,
        (attempt, seq): (u64, u64),
        applied: u64,
        has_data: bool,
        out: &mut Vec<ReplicaOutput>,
    ) {
        let end = self.log.last().seq;
        let Some(index) = self.index_of(from).filter(|_| seq <= end) else { return };
        let peer = &mut self.peers[index];
        let is_running = peer.sync.as_ref().is_some_and(|sync| sync.attempt == attempt);

        match has_data {
            // Ignore an acknowledgement sent before the peer's latest full sync, which may have cleared its store.
            true if attempt < peer.floor => return,
            true => {
                peer.sync = None;
                peer.has_data = true;
            }
            false if is_running => peer.has_data = false,
            false => {
                peer.has_data = false;
                out.push(ReplicaOutput::Send(from, self.message(Body::GivenUp { attempt })));
                return;
            }
        }

        peer.silent_since = now;
        peer.rewound_at = None;
        peer.acked = Some(peer.acked.unwrap_or(0).max(seq));
        peer.applied = peer.applied.max(applied);
        peer.sent = peer.sent.max(seq);

        self.take_in(now, out);
        self.advance();
        if self.parked.is_some() || self.configuration.moving.is_some() {
            self.propose_next(now, out);
        }
    }

    /// Admits a learner that has caught up: commits start waiting for it, and it is proposed for the in-sync set.
    fn take_in(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        if self.pending.is_some() || self.parked.is_some() || self.must_be_alone() {
            return;
        }

        // Entries from before this term may have been acknowledged to clients.
        let needed = self.commit.max(self.term_start);
        let has_all = |peer: &ReplicaProgress| {
            let has_data = (peer.has_data && peer.rewound_at.is_none()) || broken!(self, ExpandsBeforeEnd);
            // The learner's log must start at a committed entry. Otherwise it could not follow a promoted replica that
            // lacks that entry.
            let is_caught_up = |acked| acked >= needed && self.is_between_groups(acked);
            has_data && peer.begins <= self.commit && peer.acked.is_some_and(is_caught_up)
        };
        let is_learner = |peer: &ReplicaProgress| {
            let is_late = self.is_late(peer) && !broken!(self, TakesInWhoIsLate);
            peer.is_wanted && !is_late && !self.configuration.in_sync.contains(&peer.member)
        };

        let caught_up = self.peers.iter().find(|peer| is_learner(peer) && has_all(peer));
        if let Some(member) = caught_up.map(|peer| peer.member) {
            self.pending = Some(member);
            self.propose(now, Change::Expand(member), out);
        }
    }

    /// Records the peer's configuration version. Returns `false` if `from` is not a peer, or if the version and attempt
    /// are older than those last reported. Such an acknowledgement may describe data that the peer has since dropped.
    pub(super) fn is_current(&mut self, from: Member, config_version: Option<u64>, attempt: u64) -> bool {
        let Some(index) = self.index_of(from) else { return false };

        let reported = config_version.map(|config_version| (config_version, attempt));
        let known = &mut self.peers[index].config_version;

        if reported.is_some() && reported < *known {
            return false;
        }
        *known = reported;
        true
    }

    /// Returns whether `peer` has an older configuration than this node. It may drop its data when it catches up.
    fn is_late(&self, peer: &ReplicaProgress) -> bool {
        peer.config_version.is_some_and(|(config_version, _)| config_version < self.configuration.version)
    }

    /// Returns whether a move, a backfill or an admission is waiting for `member` to apply the current configuration.
    fn is_awaited(&self, member: Member) -> bool {
        let configuration = &self.configuration;
        configuration.moving.is_some() || configuration.backfill.is_some() || !configuration.in_sync.contains(&member)
    }

    pub(super) fn is_up_to_date(&self, member: Member) -> bool {
        self.peer(member).is_some_and(|peer| peer.has_data && !self.is_late(peer))
    }

    pub(super) fn acked_by(&self, member: Member) -> u64 {
        self.peer(member).and_then(|peer| peer.acked).unwrap_or(0)
    }

    pub(super) fn applied_by(&self, member: Member) -> u64 {
        self.peer(member).map_or(0, |peer| peer.applied)
    }

    pub(super) fn advance(&mut self) {
        debug_assert!(self.is_primary(), "only a primary decides commits");
        debug_assert!(
            self.pending.is_none_or(|member| !self.configuration.in_sync.contains(&member)),
            "a pending member is not in sync yet"
        );

        if !self.configuration.departed.is_empty() {
            return;
        }
        let pending = self.pending.filter(|_| !broken!(self, CommitIgnoresPending));
        let everyone = self.others().chain(pending).map(|member| self.acked_by(member)).min();
        let committed = everyone.unwrap_or(u64::MAX).min(self.log.last().seq).min(self.commit_limit());
        debug_assert!(committed <= self.applied, "a primary commits only entries that it has applied");
        self.commit = self.commit.max(committed);
    }
}

/// Returns the number of entries after `sent` for the next message. They fit in `available` bytes, except for the rest
/// of the last group, and for the first entry if the peer `is_idle`.
#[inline]
fn next_batch(log: &log::Log, sent: u64, available: u64, is_idle: bool) -> usize {
    let unsent = log.groups.sendable(log.last().seq).saturating_sub(sent) as usize;

    let mut bytes = 0;
    let mut count = 0;
    for entry in log.after(sent).take(unsent.min(BATCH)) {
        bytes += log::cost(entry);
        if bytes > available && (count > 0 || !is_idle) {
            break;
        }
        count += 1;
    }

    if count == 0 || count == unsent {
        return count;
    }

    let last = log.groups.end_of(sent + count as u64);
    if log.bytes_between(sent, last) > GROUP_BYTES_MAX { count } else { (last - sent) as usize }
}
