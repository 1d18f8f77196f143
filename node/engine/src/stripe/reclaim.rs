//! Reclaims a stripe's memory by compacting and evicting segments, and sweeps expired entries.
//!
//! The policies in `policy/` decide which entries to evict, and `budget.rs` decides which namespace to reclaim from.

use super::*;
use crate::overdraft;

/// Number of entries scanned ahead, so that their hash table buckets are prefetched before they are evaluated.
const LOOKAHEAD: usize = 16;

/// Minimum number of consecutive replica entries that eviction skips before it evicts one.
const PASSED_LEAST: u64 = 4096;

/// Number of replica entries that are evicted after such a pass. With a pass for each, a large write would give up after
/// it has evicted all other entries.
const REPLICAS_PER_PASS: u8 = 64;

/// Size from which an entry is skipped by eviction for [`LARGE_GRACE_MS`] after its last use. The buffers that carry such
/// a value force evictions, and a policy that favours small entries would choose the value itself.
const LARGE_BYTES: usize = 1 << 20;
const LARGE_GRACE_MS: u64 = 1000;

/// Minimum interval between sweeps of the same segment.
const SWEEP_INTERVAL_MS: u64 = 1000;

/// The aggressiveness of reclamation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimUrgency {
    /// Reclaims dead space only, and evicts nothing.
    DeadSpace,
    /// Evicts in advance, as the policy decides.
    Background,
    /// A write is waiting for space. The policy decides, but may keep only a few entries in a row.
    Now,
    /// A write has waited too long. Evicts at least every second entry, regardless of the policy.
    Forced,
}

/// The result of a reclamation step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reclaimed {
    pub visited: usize,
    /// Bytes of removed entries and of reclaimed dead space.
    pub bytes: u64,
    /// Whether nothing more of the namespace can be reclaimed in this stripe.
    pub is_stuck: bool,
    has_evicted: bool,
    /// Whether the journal has rejected an eviction, as it does while a partition changes its primary.
    was_rejected: bool,
}

impl Reclaimed {
    pub const STUCK: Reclaimed =
        Reclaimed { visited: 0, bytes: 0, is_stuck: true, has_evicted: false, was_rejected: false };

    /// Returns whether another step right away would probably free nothing.
    pub fn is_futile(&self) -> bool {
        self.is_stuck || (self.was_rejected && !self.has_evicted)
    }
}

impl Stripe {
    /// Asks the namespace's policy for a new entry's queue and initial access counter.
    pub fn target(&mut self, namespace: NamespaceId, hash: u64, bytes: usize, now: u32) -> (u8, u8) {
        self.now = now;
        let meta = Meta { hash, bytes: bytes as u32, used: now, uses: 0, queue: 0 };
        self.space(namespace).replacement.insert(&meta, now)
    }

    /// Returns an entry's current queue and access counter, for a move within its namespace.
    pub fn present_target(&self, found: &Found) -> (u8, u8) {
        (self.segment(found.word.segment()).queue, found.word.uses())
    }

    /// Reclaims memory from `namespace`, visiting at most `max` entries.
    pub fn reclaim(&mut self, namespace: NamespaceId, now_ms: u64, max: usize, urgency: ReclaimUrgency) -> Reclaimed {
        let mut done = Reclaimed::default();
        self.now = item::tick_of(now_ms);
        let keeps_all = urgency == ReclaimUrgency::DeadSpace;
        self.free_under_pressure(max, &mut done);

        let space = self.space(namespace);
        space.kept_max = match urgency {
            ReclaimUrgency::Now => KEPT_MAX,
            ReclaimUrgency::Forced => 1,
            ReclaimUrgency::Background | ReclaimUrgency::DeadSpace => KEPT_MAX.max(space.stats.items),
        };

        while done.visited < max {
            let walk = match self.space(namespace).walk {
                Some(walk) => walk,
                None => match self.next_walk(namespace, now_ms, keeps_all) {
                    Some(walk) => walk,
                    None => {
                        self.release_spare(namespace);
                        done.bytes += self.release_pages_ahead(namespace);
                        self.report_protected(namespace);

                        // The last entry may have just been evicted, or its collection may still have to be freed.
                        done.is_stuck = done.bytes == 0 && self.garbage.is_empty();
                        return done;
                    }
                },
            };
            if !self.walk_some(namespace, walk, now_ms, max, keeps_all, &mut done) {
                done.is_stuck = true;
                return done;
            }
        }

        done.is_stuck = !keeps_all && !self.space(namespace).evicts_held && self.has_only_held(namespace);
        done
    }

    fn next_walk(&mut self, namespace: NamespaceId, now_ms: u64, keeps_all: bool) -> Option<ReclaimWalk> {
        let sparse = self.space(namespace).sparse.pop_front();
        let mut cutoff_ms = NEVER;
        let (number, compacts) = match sparse {
            Some(number) => {
                self.segment_mut(number).is_sparse = false;
                (number, true)
            }
            None if keeps_all => (self.most_dead(namespace)?, true),
            None => match self.victim(namespace, now_ms) {
                Some(victim) => {
                    cutoff_ms = victim.1;
                    (victim.0, false)
                }
                None if self.protects_some(namespace) => (self.most_dead(namespace)?, true),
                None => return None,
            },
        };

        self.unlink(number);
        self.segment_mut(number).state = SegmentState::Walked;
        let walk = ReclaimWalk { segment: number, at: 0, compacts, cutoff_ms };
        self.space(namespace).walk = Some(walk);
        Some(walk)
    }

    /// Returns the sealed segment with the most dead space, if at least a sixteenth of it is dead.
    fn most_dead(&mut self, namespace: NamespaceId) -> Option<u32> {
        let of = |(number, segment): (usize, &Option<Segment>)| {
            let segment = segment.as_ref().filter(|segment| segment.namespace == namespace)?;
            Some((segment.compactable_bytes()?, number as u32))
        };
        self.segments.iter().enumerate().filter_map(of).max().map(|found| found.1)
    }

    /// Returns the segment to evict from, and the cutoff of its walk.
    fn victim(&mut self, namespace: NamespaceId, now_ms: u64) -> Option<(u32, u64)> {
        if self.evicts_by_deadline(namespace)
            && let Some(victim) = self.soonest_to_expire(namespace, now_ms)
        {
            return Some(victim);
        }

        Some((self.oldest(namespace, now_ms)?, NEVER))
    }

    fn oldest(&mut self, namespace: NamespaceId, now_ms: u64) -> Option<u32> {
        let [queues @ .., _] = self.space(namespace).queues;
        let stats = queues.map(|SegmentQueue { oldest, open, stats, .. }| {
            let has_open = open != NIL && self.segment(open).items > 0;
            let first = if oldest != NIL { oldest } else { open };
            let begun = if first != NIL { self.segment(first).begun } else { self.now };
            QueueStats { segments: stats.segments + u32::from(has_open), begun, ..stats }
        });

        let shared = Arc::clone(&self.shared[namespace.index()]);
        let budget = Arc::clone(&self.budget);
        shared.note_time(now_ms);
        self.sample_for_policy(namespace, item::tick_of(now_ms));
        let now = item::tick_of(now_ms);
        let space = self.space(namespace);
        if space.policy != Policy::None {
            shared.follow_curve(&mut space.curve, space.policy, crate::policy::sum(&stats), now, budget.shared_arena());
        }

        let wanted = usize::from(space.replacement.reclaim_from(&stats, now)) % QUEUES;
        // After a full pass in which nothing in this queue could be evicted, move on to the next queue.
        let rounds = space.passed / stats[wanted].items.max(1);
        let wanted = (wanted + rounds as usize) % QUEUES;

        // Entries that are no longer protected go to the policy first.
        let released = (!self.protects_some(namespace)).then_some(usize::from(PROTECTED));
        for queue in released.into_iter().chain([wanted]).chain(0..QUEUES) {
            let space = self.space(namespace);
            let SegmentQueue { oldest, open, .. } = space.queues[queue];
            if oldest != NIL {
                return Some(oldest);
            }
            if open != NIL && self.segment(open).items > 0 {
                self.seal(open);
                // Sealing may have queued the segment for compaction, but it is walked now anyway.
                self.forget_sparse(open);
                return Some(open);
            }
        }

        None
    }

    fn forget_sparse(&mut self, number: u32) {
        let segment = self.segment_mut(number);
        if std::mem::take(&mut segment.is_sparse) {
            let namespace = segment.namespace;
            self.space(namespace).sparse.retain(|sparse| *sparse != number);
        }
    }

    /// Continues a walk. Returns `false` if an entry must be kept and there is no space to copy it to.
    fn walk_some(
        &mut self,
        namespace: NamespaceId,
        walk: ReclaimWalk,
        now_ms: u64,
        max: usize,
        keeps_all: bool,
        done: &mut Reclaimed,
    ) -> bool {
        // First pass: locate the next entries and prefetch their hash table buckets.
        let number = walk.segment;
        let segment = self.segment(number);
        let bytes = segment.run.bytes();
        let end = segment.len;
        let mut ahead = [(0u32, 0u64, 0u16); LOOKAHEAD];
        let mut count = 0;
        let mut at = walk.at;
        while at < end && count < LOOKAHEAD && done.visited < max {
            match item::read(&bytes[at as usize..]) {
                SegmentRecord::Filler(length) => {
                    at += length as u32;
                    done.bytes += length as u64;
                }
                SegmentRecord::Entry(layout) => {
                    let of_entry = &bytes[at as usize..];
                    if layout.is_dead() {
                        done.bytes += layout.len() as u64;
                    } else {
                        let key = &of_entry[layout.key()];
                        let hash = self.hasher.hash(layout.database(of_entry), key);
                        let slot = layout.slot(of_entry, self.slot_of);
                        self.tables.prefetch(self.local(slot), hash);
                        ahead[count] = (at, hash, slot);
                        count += 1;
                    }
                    at += layout.len() as u32;
                    done.visited += 1;
                }
            }
        }

        let now = item::tick_of(now_ms);
        for (offset, hash, slot) in ahead.into_iter().take(count) {
            let keeps = keeps_all || walk.compacts;
            if !self.evaluate(namespace, number, offset, (hash, slot), (now, now_ms), (keeps, keeps_all), done) {
                self.space(namespace).walk = Some(ReclaimWalk { at: offset, ..walk });
                // Put the segment back at the head of its queue, to retry later.
                self.relink_oldest(number);
                return false;
            }
            if self.space(namespace).walk.is_none() {
                // The segment held a single surviving entry, and was requeued as a whole.
                return true;
            }
        }

        if at >= end {
            self.space(namespace).walk = None;
            done.visited += 1;
            self.free_segment(number);
        } else {
            self.space(namespace).walk = Some(ReclaimWalk { at, ..walk });
        }
        true
    }

    /// Aborts a walk and puts the segment back at the head of its queue. The part already walked is dead space, and the
    /// rest is reclaimed later.
    fn relink_oldest(&mut self, number: u32) {
        let segment = self.segment_mut(number);
        segment.state = SegmentState::Sealed;
        let namespace = segment.namespace;
        let queue = usize::from(segment.queue);

        let oldest = self.space(namespace).queues[queue].oldest;
        let segment = self.segment_mut(number);
        segment.previous = NIL;
        segment.next = oldest;
        if oldest != NIL {
            self.segment_mut(oldest).previous = number;
        }

        let space = self.space(namespace);
        space.walk = None;
        let of_queue = &mut space.queues[queue];
        of_queue.oldest = number;
        if of_queue.youngest == NIL {
            of_queue.youngest = number;
        }
        of_queue.stats.segments += 1;

        if self.segment(number).items == 0 {
            self.free_segment(number);
        }
    }

    /// Removes or keeps one entry of the segment being walked. Returns `false` if it must be kept but cannot be moved.
    #[allow(clippy::too_many_arguments)]
    fn evaluate(
        &mut self,
        namespace: NamespaceId,
        number: u32,
        offset: u32,
        (hash, slot): (u64, u16),
        (now, now_ms): (u32, u64),
        (keeps, keeps_all): (bool, bool),
        done: &mut Reclaimed,
    ) -> bool {
        let Some((place, word)) = self.tables.find_at(self.local(slot), hash, number, offset) else {
            debug_assert!(false, "every live entry has a table word");
            return true;
        };
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let found = Found { place, word, layout };
        let length = layout.len();
        let heap = self.heap_of(bytes, &layout);

        if self.is_dead(bytes, &layout) && self.may_go(slot, hash, word, Cause::Invalidated) {
            done.bytes += (length + heap) as u64;
            self.count_gone(slot, hash, word, Cause::Invalidated);
            self.remove(slot, &found);
            return true;
        }

        let expires_at_ms = layout.expires_at_ms(bytes);
        let used = layout.used(bytes);
        // Stale entries survive compaction, but not an eviction pass.
        let ends_ms = if keeps { self.leases.stays_until(namespace, expires_at_ms) } else { expires_at_ms };
        let is_expired = ends_ms <= now_ms;
        let is_deferred = is_expired && ends_ms > self.expiry_time(slot, now_ms);
        if is_expired && !is_deferred && self.may_go(slot, hash, word, Cause::Expired) {
            done.bytes += length as u64;
            self.count_gone(slot, hash, word, Cause::Expired);
            self.remove(slot, &found);
            return true;
        }

        let queue = self.queue_for(namespace, self.segment(number).queue, Traits::of_entry(bytes, &layout));
        let is_kept = keeps || queue == PROTECTED;
        // Another thread may have used the entry since this one read the clock.
        let idle_ms = u64::from(now.wrapping_sub(used).cast_signed().unsigned_abs()) * item::TICK_MS;
        let is_in_grace = length + heap >= LARGE_BYTES
            && idle_ms < LARGE_GRACE_MS
            && self.budget.is_within_max(namespace, (length + heap) as u64);
        let is_skipped = is_kept || self.passes(namespace, slot, is_in_grace) || self.spares(namespace, slot);
        let (queue, uses) = if is_skipped {
            (queue, word.uses())
        } else {
            let bytes = u32::try_from(length + heap).unwrap_or(u32::MAX);
            let meta = Meta { hash, bytes, used, uses: word.uses(), queue };
            let space = self.space(namespace);
            let verdict = match space.walk {
                Some(walk) if expires_at_ms > walk.cutoff_ms => Verdict::Keep { queue, uses: meta.uses },
                _ => space.replacement.verdict(&meta, now),
            };

            match verdict {
                Verdict::Keep { queue, uses } if space.kept < space.kept_max => {
                    space.kept += 1;
                    (queue % QUEUES as u8, uses)
                }
                _ if self.may_go(slot, hash, word, Cause::Evicted) => {
                    let is_replica = self.role(slot) == SlotRole::Kept;
                    let space = self.space(namespace);
                    space.kept = 0;
                    space.replicas_evicted =
                        if is_replica { (space.replicas_evicted + 1) % REPLICAS_PER_PASS } else { 0 };
                    space.passed = if space.replicas_evicted > 0 { full_pass(space.stats.items) } else { 0 };
                    done.has_evicted = true;
                    done.bytes += (length + heap) as u64;
                    self.count_gone(slot, hash, word, Cause::Evicted);
                    self.remove(slot, &found);
                    return true;
                }
                _ => {
                    done.was_rejected = true;
                    (queue, word.uses())
                }
            }
        };

        // A staged entry starts after the filler that its header did not need.
        let before = item::read(self.segment(number).run.bytes());
        let is_first = offset == 0 || before == SegmentRecord::Filler(offset as usize);
        let is_alone = self.segment(number).items == 1 && is_first && self.gets_own_segment(namespace, length);
        // A segment with much dead space must be compacted, or it would be selected again and again.
        if is_alone && !self.segment(number).has_much_dead() {
            if self.evicts_by_deadline(namespace) {
                // The bound may be that of a removed entry, and would select this segment again.
                self.segment_mut(number).expires_at_ms = expires_at_ms;
            }
            self.move_whole(number, queue);
            self.tables.set(place, word.with_uses(uses));
            return true;
        }

        if expires_at_ms <= now_ms && !is_deferred && self.role(slot) != SlotRole::Kept {
            // The sweeper may already have passed the entry's new location.
            self.notify_stale(word);
        }
        if self.forward(namespace, hash, slot, &found, (queue, uses)) {
            return true;
        }

        // An overdraft may have taken the reserve for copying, and only compaction can repay it.
        if keeps_all || self.must_keep_entry(word) || self.is_spared(namespace, slot) {
            return overdraft::force(|| self.forward(namespace, hash, slot, &found, (queue, uses)));
        }
        if !self.may_evict(slot, hash, word) {
            return false;
        }

        done.bytes += length as u64;
        if let Some((place, word)) = self.tables.find_at(self.local(slot), hash, number, offset) {
            self.count_gone(slot, hash, word, Cause::Evicted);
            self.remove(slot, &Found { place, word, layout });
        }
        true
    }

    /// Returns whether eviction skips an entry because it is in a replica slot, or large and recently used. After a full
    /// pass of only such entries there is nothing else to evict, so they are no longer skipped. The large ones go last.
    fn passes(&mut self, namespace: NamespaceId, slot: u16, is_in_grace: bool) -> bool {
        let passes = u64::from(self.role(slot) == SlotRole::Kept) + 2 * u64::from(is_in_grace);
        if passes == 0 {
            return false;
        }

        let space = self.space(namespace);
        space.passed += 1;
        space.passed <= passes * full_pass(space.stats.items)
    }

    /// Moves a walked segment with a single surviving entry to the tail of `queue`, without copying.
    fn move_whole(&mut self, number: u32, queue: u8) {
        let mut segment = self.segments[number as usize].take().expect("a walked segment exists");
        let namespace = segment.namespace;
        let old = usize::from(segment.queue);
        let live = u64::from(segment.live);

        self.count_segment_out(&segment);
        segment.begun = self.now;
        segment.queue = queue;
        self.count_segment_in(&segment);
        self.segments[number as usize] = Some(segment);

        let space = self.space(namespace);
        space.walk = None;
        let stats = &mut space.queues[old].stats;
        stats.items -= 1;
        stats.bytes -= live;
        let stats = &mut space.queues[usize::from(queue)].stats;
        stats.items += 1;
        stats.bytes += live;

        self.seal(number);
    }

    /// Copies an entry to the tail of a queue. Returns `false` if there is no space.
    fn forward(&mut self, namespace: NamespaceId, hash: u64, slot: u16, found: &Found, target: (u8, u8)) -> bool {
        let length = found.layout.len();
        let Some(to) = self.segment_with_space(namespace, target.0, length, Need::Reclaim, &mut None) else {
            return false;
        };

        let from = found.word.segment();
        let Some(source) = self.segments[from as usize].take() else { return false };
        let bytes = &source.run.bytes()[found.word.offset() as usize..][..length];
        let segment = self.segment_mut(to);
        let offset = segment.len;
        segment.run.bytes_mut()[offset as usize..offset as usize + length].copy_from_slice(bytes);
        let database = found.layout.database(bytes);
        let expires_at_ms = found.layout.expires_at_ms(bytes);
        let stored = u64::from(found.layout.key_len() + found.layout.value_len());
        self.count_in(to, length as u32, stored, database, expires_at_ms, slot);
        self.segments[from as usize] = Some(source);

        // Allocating may have moved hash tables, so the table position is looked up again below.
        let word = Word::new(hash, target.1, to, offset);
        self.note_fields(word);
        self.renew_moved(word);
        if let Some((place, _)) = self.tables.find_at(self.local(slot), hash, from, found.word.offset()) {
            self.tables.set(place, word);
        }

        self.kill(found.word, found.layout);
        true
    }

    /// Moves an entry to its queue in `namespace`. If there is no space, evicts an entry that changes its namespace,
    /// provided that both allow that.
    pub(super) fn move_to(&mut self, slot: u16, hash: u64, found: &Found, namespace: NamespaceId, now: u32) {
        let queue = self.target(namespace, hash, found.layout.len(), now).0;
        let traits = self.traits_at(found.word);
        let target = (self.queue_for(namespace, queue, traits), found.word.uses());
        let old = self.namespace_of(found.word);
        let heap = self.heap_of(self.bytes_at(found.word), &found.layout) as u64;
        let must_keep = old == namespace || self.must_keep(namespace, traits) || self.must_keep_entry(found.word);

        let mut forward = || self.forward(namespace, hash, slot, found, target);
        let is_moved = forward() || (must_keep && overdraft::force(forward));

        if is_moved {
            self.heap_moves(old, namespace, heap);
            self.report_protected(old);
            self.report_protected(namespace);
        } else if !must_keep && self.may_evict(slot, hash, found.word) {
            self.count_gone(slot, hash, found.word, Cause::Evicted);
            self.remove(slot, found);
        }
    }

    fn segment_to_sweep(&mut self, now_ms: u64) -> Option<usize> {
        if now_ms < self.next_sweep_ms {
            return None;
        }
        let times = self.segments.iter().map(|segment| segment.as_ref().map_or(NEVER, |segment| segment.sweep_at_ms));
        let due = times.clone().position(|at| at <= now_ms);
        self.next_sweep_ms = if due.is_some() { 0 } else { times.min().unwrap_or(NEVER) };
        due
    }

    /// Removes expired entries, visiting at most `max`. Returns the number removed, and whether all due work is done.
    pub fn sweep(&mut self, now_ms: u64, max: usize) -> (usize, bool) {
        let mut visited = 0;
        let mut dropped = 0;
        while visited < max {
            if self.sweep.segment == NIL {
                let Some(number) = self.segment_to_sweep(now_ms) else { return (dropped, true) };
                self.sweep = Sweep { segment: number as u32, at: 0, soonest: NEVER, began_at_ms: now_ms };
            }

            let Sweep { segment: number, at, soonest, began_at_ms } = self.sweep;
            let segment = self.segment(number);
            if at >= segment.len {
                let segment = self.segment_mut(number);
                segment.expires_at_ms = soonest;
                segment.swept_at_ms = began_at_ms;
                // Rate-limit sweeps, so that entries that expire one after another do not each trigger one.
                segment.sweep_at_ms = if soonest == NEVER { NEVER } else { soonest.max(now_ms + SWEEP_INTERVAL_MS) };
                self.sweep = Sweep::default();
                visited += 8;
                continue;
            }

            let bytes = &segment.run.bytes()[at as usize..];
            match item::read(bytes) {
                SegmentRecord::Filler(length) => self.sweep.at = at + length as u32,
                SegmentRecord::Entry(layout) => {
                    visited += 1;
                    // Removing the entry may end the sweep of this segment, so advance the cursor first.
                    let next = at + layout.len() as u32;
                    let expires_at_ms = if layout.is_dead() { NEVER } else { layout.expires_at_ms(bytes) };
                    if expires_at_ms > now_ms {
                        let due = self.sweep_due(segment.namespace, expires_at_ms);
                        let soonest = soonest.min(due).min(self.sweep_fields(number, at, now_ms));
                        self.sweep = Sweep { at: next, soonest, ..self.sweep };
                        continue;
                    }

                    let namespace = segment.namespace;
                    let swept_at_ms = segment.swept_at_ms;
                    let database = layout.database(bytes);
                    let key = &bytes[layout.key()];
                    let stays_until_ms = self.leases.stays_until(namespace, expires_at_ms);
                    if stays_until_ms > now_ms {
                        let has_changed = expires_at_ms >= swept_at_ms && self.watch.is_watched();
                        if has_changed && self.role(layout.slot(bytes, self.slot_of)) != SlotRole::Kept {
                            self.watch.stale(database, key);
                        }
                        self.sweep = Sweep { at: next, soonest: soonest.min(stays_until_ms), ..self.sweep };
                        continue;
                    }

                    let hash = self.hasher.hash(database, key);
                    let slot = layout.slot(bytes, self.slot_of);
                    self.sweep.at = next;
                    if let Some((place, word)) = self.tables.find_at(self.local(slot), hash, number, at) {
                        let is_deferred = stays_until_ms > self.expiry_time(slot, now_ms);
                        if is_deferred || !self.may_go(slot, hash, word, Cause::Expired) {
                            // A request, the primary or the journal blocks the removal. Check again in the next sweep.
                            self.sweep.soonest = soonest.min(now_ms + SWEEP_INTERVAL_MS);
                            continue;
                        }
                        // A removal costs more than a visit.
                        visited += 3;
                        dropped += 1;
                        self.count_gone(slot, hash, word, Cause::Expired);
                        self.remove(slot, &Found { place, word, layout });
                    }
                }
            }
        }

        (dropped, false)
    }
}

/// Returns the number of entries that eviction skips in a stripe with `items` before it takes a replica's.
fn full_pass(items: u64) -> u64 {
    items.max(PASSED_LEAST)
}
