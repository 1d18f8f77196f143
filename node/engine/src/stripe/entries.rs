//! Adds, overwrites and removes a stripe's entries, and keeps the counters and the journal up to date.
//!
//! `segments.rs` chooses the segment for an entry, and `heap.rs` manages the memory of large collections.

use super::*;

impl Stripe {
    /// Appends an entry and returns its table word, which the caller must insert. Returns `None`, with no change, if
    /// there is no space.
    pub fn append(
        &mut self,
        namespace: NamespaceId,
        target: (u8, u8),
        (slot, hash): (u16, u64),
        draft: &Draft<'_>,
        need: Need,
        prepared: &mut Option<PageRun>,
    ) -> Option<Word> {
        let queue = self.queue_for(namespace, target.0, Traits::of_draft(draft));
        let uses = target.1;

        let bytes = draft.len();
        let wanted = if draft.grows { bytes + bytes / GROWTH_PADDING_DIVISOR } else { bytes };
        let is_apart = wanted > bytes && self.gets_own_segment(namespace, bytes);
        // A dedicated segment is only as large as requested, so include the padding. A shared segment usually has spare
        // space anyway.
        let padded = is_apart.then(|| self.segment_with_space(namespace, queue, wanted, need, prepared)).flatten();
        let number = match padded {
            Some(number) => number,
            None => self.segment_with_space(namespace, queue, bytes, need, prepared)?,
        };

        let segment = self.segment_mut(number);
        let offset = segment.len;
        draft.write(&mut segment.run.bytes_mut()[offset as usize..]);
        let stored = (draft.key.len() + draft.value.len()) as u64;
        self.count_in(number, bytes as u32, stored, draft.database, draft.expires_at_ms, slot);
        if draft.grows {
            self.leave_padding(number, bytes / GROWTH_PADDING_DIVISOR);
        }

        let word = Word::new(hash, uses, number, offset);
        self.note_fields(word);
        self.report_protected(namespace);
        Some(word)
    }

    /// Leaves up to `bytes` of padding after the last entry of a segment.
    fn leave_padding(&mut self, number: u32, bytes: usize) {
        let segment = self.segment_mut(number);
        let end = segment.len as usize;
        let bytes = bytes.min(segment.run.len() - end);
        if bytes > 0 {
            item::fill(&mut segment.run.bytes_mut()[end..end + bytes]);
            segment.len += bytes as u32;
        }
    }

    /// Turns a staged value's pages into a dedicated segment. Returns the entry's table word, which the caller must
    /// insert. The entry starts after `gap` bytes of filler.
    pub fn adopt(&mut self, target: (u8, u8), hash: u64, gap: usize, staged: Staged) -> Option<Word> {
        let namespace = staged.namespace();
        let (queue, uses) = target;
        let run = staged.settle(self.number);
        self.space(namespace).run_bytes += run.len() as u64;
        self.debug_assert_charges(namespace);

        let entry = &run.bytes()[gap..];
        let queue = self.queue_for(namespace, queue, Traits::of_entry(entry, &Layout::read(entry)));
        let number = self.add_segment(run, namespace, queue)?;
        self.segment_mut(number).len = gap as u32;

        let word = Word::new(hash, uses, number, gap as u32);
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let database = layout.database(bytes);
        let expires_at_ms = layout.expires_at_ms(bytes);
        let slot = layout.slot(bytes, self.slot_of);
        let stored = u64::from(layout.key_len() + layout.value_len());
        self.count_in(number, layout.len() as u32, stored, database, expires_at_ms, slot);

        self.note_tags(word);
        self.seal(number);
        self.report_protected(namespace);
        Some(word)
    }

    /// Updates the counters for an entry that was appended to a segment.
    pub(super) fn count_in(
        &mut self,
        number: u32,
        bytes: u32,
        stored: u64,
        database: u16,
        expires_at_ms: u64,
        slot: u16,
    ) {
        let sweep_at_ms = self.sweep_due(self.segment(number).namespace, expires_at_ms);
        self.next_sweep_ms = self.next_sweep_ms.min(sweep_at_ms);

        let segment = self.segment_mut(number);
        segment.len += bytes;
        segment.live += bytes;
        segment.items += 1;
        segment.expires_at_ms = segment.expires_at_ms.min(expires_at_ms);
        segment.sweep_at_ms = segment.sweep_at_ms.min(sweep_at_ms);
        let namespace = segment.namespace;
        let queue = usize::from(segment.queue);

        let space = self.space(namespace);
        space.live_bytes += u64::from(bytes);
        space.stats.items += 1;
        space.stats.stored_bytes += stored;
        let stats = &mut space.queues[queue].stats;
        stats.items += 1;
        stats.bytes += u64::from(bytes);

        let state = &mut self.slots[usize::from(slot / self.stride)];
        state.counts.items += 1;
        state.bytes += u64::from(bytes) + TABLE_SHARE;

        at_database(&mut self.databases, database).0 += 1;
        if database != 0 {
            self.others.entry((slot, database)).or_default().items += 1;
        }
        if expires_at_ms != NEVER {
            self.count_expiry(slot, database, 1);
        }
    }

    /// Adds `change` to the number of a slot's entries in `database` that have an expiry.
    #[inline]
    fn count_expiry(&mut self, slot: u16, database: u16, change: i32) {
        let of_database = &mut at_database(&mut self.databases, database).1;
        *of_database = of_database.wrapping_add_signed(i64::from(change));

        let of_slot = &mut self.slots[usize::from(slot / self.stride)].counts;
        of_slot.expiring = of_slot.expiring.wrapping_add_signed(change);

        if database != 0
            && let Some(of_both) = self.others.get_mut(&(slot, database))
        {
            of_both.expiring = of_both.expiring.wrapping_add_signed(change);
        }
    }

    /// Marks an entry as dead and updates the counters. May free its segment.
    ///
    /// The caller is responsible for the table word and any large collection, because the entry may only have moved.
    pub fn kill(&mut self, word: Word, layout: Layout) {
        self.count_frame(word, layout, -1);

        let number = word.segment();
        let bytes = self.bytes_at(word);
        let database = layout.database(bytes);
        let has_expiry = layout.has_expiry();
        let slot = layout.slot(bytes, self.slot_of);
        layout.kill(self.bytes_at_mut(word));
        let length = layout.len() as u32;

        let segment = self.segment_mut(number);
        segment.live -= length;
        segment.items -= 1;
        debug_assert_eq!(segment.items == 0, segment.live == 0, "the segment's live bytes have drifted");

        let namespace = segment.namespace;
        let queue = usize::from(segment.queue);
        let state = segment.state;
        let is_empty = segment.items == 0;
        let is_open = state == SegmentState::Open;

        let space = self.space(namespace);
        space.live_bytes -= u64::from(length);
        space.stats.items -= 1;
        space.stats.stored_bytes -= u64::from(layout.key_len() + layout.value_len());
        debug_assert!(
            space.stats.items > 0 || (space.live_bytes == 0 && space.stats.stored_bytes == 0),
            "an empty namespace still counts bytes"
        );

        let stats = &mut space.queues[queue].stats;
        stats.items -= 1;
        stats.bytes -= u64::from(length);

        let of_slot = &mut self.slots[usize::from(slot / self.stride)];
        of_slot.counts.items -= 1;
        of_slot.bytes -= u64::from(length) + TABLE_SHARE;

        if has_expiry {
            self.count_expiry(slot, database, -1);
        }
        at_database(&mut self.databases, database).0 -= 1;
        if database != 0
            && let Some(counts) = self.others.get_mut(&(slot, database))
        {
            counts.items -= 1;
            if counts.items == 0 {
                self.others.remove(&(slot, database));
            }
        }

        if is_empty && is_open && self.segment(number).run.len() > self.segment_bytes(namespace) {
            // The segment was sized when the namespace held more data.
            self.space(namespace).queues[queue].open = NIL;
            self.free_segment(number);
            self.release_spare(namespace);
        } else if is_empty && is_open {
            // No entry is left in the open segment, so reuse it from the start.
            let segment = self.segment_mut(number);
            segment.len = 0;
            segment.expires_at_ms = NEVER;
            segment.sweep_at_ms = NEVER;
            if self.sweep.segment == number {
                self.sweep = Sweep::default();
            }
        } else if is_empty && state == SegmentState::Sealed {
            self.free_segment(number);
        } else {
            self.note_dead(number);
        }
    }

    /// Returns the role of a slot.
    #[inline]
    pub fn role(&self, slot: u16) -> SlotRole {
        self.watch.role(slot)
    }

    /// Marks a slot as changed, and returns whether the change must be passed to [`Stripe::record`].
    #[inline]
    pub fn begin_change(&self, slot: u16) -> bool {
        self.changes.set(self.changes.get() + 1);
        self.watch.begin_change(slot)
    }

    /// Returns whether entries must be passed to [`Stripe::preserve`] before they change.
    #[inline]
    pub fn is_preserving(&self) -> bool {
        self.watch.is_preserving.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Offers an entry to the journal.
    #[cold]
    pub fn preserve(&self, slot: u16, hash: u64, word: Option<Word>) {
        let Some(journal) = self.watch.journal.get() else { return };
        let readers = journal.readers_of(slot, hash);

        if let Some(word) = word.filter(|_| !readers.is_empty()) {
            self.visit_original(slot, word, |entry| journal.preserve(entry, &readers));
        }
    }

    /// Passes an entry with its decompressed value to `visit`, unless it is invalidated.
    pub fn visit_original(&self, slot: u16, word: Word, visit: impl FnOnce(crate::Visit<'_>)) {
        let entry = crate::Visit::of(self, slot, word);
        if entry.is_over(0) {
            return;
        }

        let original = entry.decompressed(self);
        visit(entry.with_value(original.as_deref()));
    }

    /// Passes a change to the journal, if there is one. Returns whether the change may be applied.
    pub fn record(&self, slot: u16, change: EntryChange<'_>) -> bool {
        if self.watch.needs_note(&change) {
            self.record_with_note(slot, change)
        } else {
            self.watch.record(slot, change)
        }
    }

    /// Passes undo data to the journal. Returns whether the change may be applied.
    pub fn save_undo(&self, slot: u16, undo: EntryChange<'_>) -> bool {
        if self.watch.needs_note(&undo) {
            self.save_undo_with_note(slot, undo)
        } else {
            self.watch.save_undo(slot, undo)
        }
    }

    /// Calls [`crate::Journal::save_miss`].
    pub fn save_miss(&self, miss: crate::AnsweredMiss) {
        if let Some(journal) = self.watch.journal.get() {
            journal.save_miss(miss);
        }
    }

    /// Returns whether an entry may be removed for `cause`. Journals and reports the removal as the slot's role
    /// requires.
    #[inline]
    pub fn may_go(&self, slot: u16, hash: u64, word: Word, cause: Cause) -> bool {
        if cause == Cause::Expired && self.is_loading(slot) {
            return false;
        }
        if cause == Cause::Invalidated && self.may_be_retagged(slot, word) {
            return false;
        }

        if cause == Cause::Evicted && self.is_preserving() {
            self.preserve(slot, hash, Some(word));
        }

        let role = self.role(slot);
        let may = match (role, cause) {
            (SlotRole::Own, _) | (SlotRole::Kept, Cause::Deleted) => true,
            (SlotRole::Kept, Cause::Expired | Cause::Invalidated) => false,
            (SlotRole::Journaled, _) | (SlotRole::Kept, Cause::Evicted) => self.record_removal(slot, hash, word, cause),
        };

        if cause != Cause::Deleted && self.watch.is_watched() && may && role != SlotRole::Kept {
            self.report_removal(word, cause);
        }
        may
    }

    /// Returns whether `slot` is being loaded from a file, which suspends expiry and invalidation by tag.
    pub fn is_loading(&self, slot: u16) -> bool {
        self.watch.journal.get().is_some_and(|journal| journal.is_loading(slot))
    }

    #[cold]
    fn report_removal(&self, word: Word, cause: Cause) {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        self.watch.gone(layout.database(bytes), &bytes[layout.key()], cause);
    }

    /// Reports that an entry is stale, so that clients that cache its value read it again.
    pub fn notify_stale(&self, word: Word) {
        if self.watch.is_watched() {
            let bytes = self.bytes_at(word);
            let layout = Layout::read(bytes);
            self.watch.stale(layout.database(bytes), &bytes[layout.key()]);
        }
    }

    /// Reports expired hash fields, unless this is a replica slot. `is_last` means that the key was deleted with them.
    pub fn fields_are_gone(&self, slot: u16, database: u16, key: &[u8], is_last: bool) {
        if self.watch.is_watched() && self.role(slot) != SlotRole::Kept {
            self.watch.fields_gone(database, key, is_last);
        }
    }

    #[cold]
    fn record_removal(&self, slot: u16, hash: u64, word: Word, cause: Cause) -> bool {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let database = layout.database(bytes);
        let key = &bytes[layout.key()];
        let namespace = self.namespace_of(word);
        self.record(slot, EntryChange::Remove { database, key, hash, namespace, cause })
    }

    /// Removes an entry from its hash table and its segment.
    pub fn remove(&mut self, slot: u16, found: &Found) {
        self.begin_change(slot);
        self.tables.remove(self.local(slot), found.place);
        self.release(found.word, found.layout);
        self.kill(found.word, found.layout);
    }

    /// Inserts the table word for a new key. Evicts another entry if the table is full and cannot grow.
    pub fn enter(&mut self, slot: u16, hash: u64, word: Word) {
        let local = self.local(slot);
        for _ in 0..2 {
            let segments = &self.segments;
            let hasher = &self.hasher;
            let hash_of = |word: Word| {
                let Some(Some(segment)) = segments.get(word.segment() as usize) else { return 0 };
                let bytes = &segment.run.bytes()[word.offset() as usize..];
                let layout = Layout::read(bytes);
                hasher.hash(layout.database(bytes), &bytes[layout.key()])
            };
            if self.tables.insert(local, hash, word, hash_of).is_ok() {
                return self.note_written(hash, word);
            }
            if self.must_keep_entry(word)
                && crate::overdraft::force(|| self.tables.insert(local, hash, word, hash_of)).is_ok()
            {
                return self.note_written(hash, word);
            }

            let Some(victim) = self.tables.guess_any(local, hash) else { break };
            let hash_of_victim = hash_of_entry(&self.hasher, self.bytes_at(victim.1));
            if !self.may_evict(slot, hash_of_victim, victim.1) {
                break;
            }

            let layout = Layout::read(self.bytes_at(victim.1));
            self.count_gone(slot, hash_of_victim, victim.1, Cause::Evicted);
            self.remove(slot, &Found { place: victim.0, word: victim.1, layout });
        }

        // With no memory for a table and no entry to evict, the new entry is evicted immediately. The journal has just
        // accepted the write under this lock, so it cannot reject the removal.
        self.may_go(slot, hash, word, Cause::Evicted);
        let layout = Layout::read(self.bytes_at(word));
        self.count_gone(slot, hash, word, Cause::Evicted);
        self.release(word, layout);
        self.kill(word, layout);
    }

    /// Updates the miss tracking and the miss ratio curve after an entry was created or its expiry changed.
    pub fn note_written(&mut self, hash: u64, word: Word) {
        let namespace = self.namespace_of(word);
        let now = self.now;
        self.try_write(namespace, hash, word);

        if self.space(namespace).miss_tracker.has(hash) {
            let bytes = self.bytes_at(word);
            let expires_at_ms = Layout::read(bytes).expires_at_ms(bytes);
            let life = (expires_at_ms != NEVER).then(|| tick_of(expires_at_ms).wrapping_sub(now));
            let mut capacity = self.record_capacity;
            self.space(namespace).miss_tracker.written(hash, life, now, &mut capacity);
            self.record_capacity = capacity;
        }
    }

    /// Feeds a write or an expiry change to the miss ratio curve, if the key is sampled.
    #[inline]
    pub fn try_write(&mut self, namespace: NamespaceId, hash: u64, word: Word) {
        if self.space(namespace).curve.has(hash) && !self.is_protected(word) {
            self.try_sizes(namespace, hash, KeyAccess::Write(self.written(word)));
        }
    }

    fn written(&self, word: Word) -> SampledWrite {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let expires_at_ms = layout.expires_at_ms(bytes);
        SampledWrite {
            bytes: u32::try_from(layout.len() + self.heap_of(bytes, &layout)).unwrap_or(u32::MAX),
            expires: if expires_at_ms == NEVER { 0 } else { tick_of(expires_at_ms).max(1) },
        }
    }

    fn try_sizes(&mut self, namespace: NamespaceId, hash: u64, request: KeyAccess) {
        let now = self.now;
        let shared = Arc::clone(&self.shared[namespace.index()]);
        let space = self.space(namespace);
        let reads = (space.stats.hits, space.stats.misses);
        shared.try_sizes(&mut space.curve, hash, request, reads, now);
    }

    /// Counts an entry that is about to be removed, by cause.
    pub fn count_gone(&mut self, slot: u16, hash: u64, word: Word, cause: Cause) {
        if cause == Cause::Invalidated {
            self.note_invalid_removal(word);
        } else if cause == Cause::Expired
            && let Some(journal) = self.watch.journal.get()
        {
            let bytes = self.bytes_at(word);
            journal.expired(slot, Layout::read(bytes).expires_at_ms(bytes));
        }

        let namespace = self.namespace_of(word);
        let now = self.now;
        let is_kept = self.role(slot) == SlotRole::Kept;
        let space = self.space(namespace);
        let stats = &mut space.stats;
        match cause {
            // A replicated deletion is counted on the primary only.
            Cause::Deleted => stats.deletes += u64::from(!is_kept),
            Cause::Evicted => stats.evictions += 1,
            Cause::Expired => stats.expirations += 1,
            Cause::Invalidated => stats.invalidations += 1,
        }

        let is_of_curve = space.curve.has(hash);
        let is_tracked = space.miss_tracker.has(hash);
        if is_of_curve && matches!(cause, Cause::Deleted | Cause::Invalidated) {
            self.try_sizes(namespace, hash, KeyAccess::Remove);
        }
        if !is_tracked {
            return;
        }

        let (removal_cause, at) = match cause {
            // A replica does not learn why the primary removed an entry.
            Cause::Deleted if is_kept => (None, now),
            Cause::Deleted | Cause::Invalidated => (Some(RemovalCause::Deleted), now),
            Cause::Evicted => (Some(RemovalCause::Evicted), now),
            Cause::Expired => {
                let bytes = self.bytes_at(word);
                (Some(RemovalCause::Expired), tick_of(Layout::read(bytes).expires_at_ms(bytes)))
            }
        };

        let mut capacity = self.record_capacity;
        let space = self.space(namespace);
        space.miss_tracker.went(hash, (removal_cause, at), now, (space.stats.hits, space.stats.misses), &mut capacity);
        self.record_capacity = capacity;
    }

    /// Counts a miss. `is_there` means that an entry is stored, but has expired or is due for a refresh.
    pub fn count_miss(&mut self, namespace: NamespaceId, hash: u64, is_there: bool, now: u32) {
        let space = self.space(namespace);
        space.stats.misses += 1;
        if space.miss_tracker.has(hash) {
            space.miss_tracker.missed(hash, is_there, now, (space.stats.hits, space.stats.misses));
        }
        if space.curve.has(hash) {
            self.now = now;
            self.try_sizes(namespace, hash, KeyAccess::Miss);
        }
    }

    #[inline]
    pub fn count_hit(&mut self, namespace: NamespaceId, hash: u64, word: Word, now: u32) {
        let space = self.space(namespace);
        space.stats.hits += 1;
        if space.curve.has(hash) && !self.is_protected(word) {
            self.now = now;
            self.try_sizes(namespace, hash, KeyAccess::Hit(self.written(word)));
        }
    }

    /// Replaces an entry with the one at `word`, and frees the old entry's large collection, if any.
    pub fn replace(&mut self, found: &Found, word: Word) {
        self.release(found.word, found.layout);
        self.move_word(found, word);
    }

    /// Points an entry's table word at its new location, and marks the old location as dead.
    pub fn move_word(&mut self, found: &Found, word: Word) {
        self.tables.set(found.place, word);
        self.kill(found.word, found.layout);
    }

    /// Overwrites an entry in place. Returns `false` if the namespace differs, or the new entry does not fit in the old
    /// one plus the unused space after it.
    pub fn overwrite(&mut self, slot: u16, found: &mut Found, draft: &Draft<'_>, namespace: NamespaceId) -> bool {
        let old = found.layout.len();
        let new = draft.len();
        let number = found.word.segment();
        let segment = self.segment(number);
        let becomes_evictable = segment.queue == PROTECTED && !self.protects(namespace, Traits::of_draft(draft));
        if segment.namespace != namespace || segment.state == SegmentState::Walked || becomes_evictable {
            return false;
        }

        let pages_for = |bytes| self.budget.arena().pages_for(bytes);
        if segment.items == 1 && segment.state == SegmentState::Sealed && pages_for(new) < pages_for(old) {
            // The entry is alone in its segment, so shrinking it in place would leave whole pages unused.
            return false;
        }

        let offset = found.word.offset() as usize;
        let capacity = if new > old { segment.free_bytes_after(offset + old, new - old) } else { 0 };
        if old + capacity < new {
            return false;
        }

        self.release(found.word, found.layout);
        self.count_frame(found.word, found.layout, -1);
        let had_expiry = found.layout.has_expiry();

        let sweep_at_ms = self.sweep_due(namespace, draft.expires_at_ms);
        self.next_sweep_ms = self.next_sweep_ms.min(sweep_at_ms);

        let segment = self.segment_mut(number);
        segment.len = segment.len.max((offset + old + capacity) as u32);
        let bytes = &mut segment.run.bytes_mut()[offset..offset + old + capacity];
        draft.write(bytes);
        let new_layout = Layout::read(bytes);
        if new < bytes.len() {
            item::fill(&mut bytes[new..]);
        }
        segment.live = segment.live + new as u32 - old as u32;
        segment.expires_at_ms = segment.expires_at_ms.min(draft.expires_at_ms);
        segment.sweep_at_ms = segment.sweep_at_ms.min(sweep_at_ms);

        self.sweeps_past(number, offset..offset + old + capacity, sweep_at_ms);
        self.note_fields(found.word);

        let stored_before = u64::from(found.layout.key_len() + found.layout.value_len());
        let stored = u64::from(new_layout.key_len() + new_layout.value_len());
        let space = self.space(namespace);
        space.stats.stored_bytes = space.stats.stored_bytes + stored - stored_before;
        if new_layout.has_expiry() != had_expiry {
            self.count_expiry(slot, draft.database, if had_expiry { -1 } else { 1 });
        }

        found.layout = new_layout;
        if new != old {
            self.count_length(slot, number, old as u64, new as u64);
        }
        true
    }

    /// Updates the counters after an entry changed length. The segment's own counters must already be updated.
    fn count_length(&mut self, slot: u16, number: u32, old: u64, new: u64) {
        let segment = self.segment(number);
        let namespace = segment.namespace;
        let queue = usize::from(segment.queue);

        let space = self.space(namespace);
        space.live_bytes = space.live_bytes + new - old;
        let stats = &mut space.queues[queue].stats;
        stats.bytes = stats.bytes + new - old;

        let state = &mut self.slots[usize::from(slot / self.stride)];
        state.bytes = state.bytes + new - old;
        self.note_dead(number);
    }

    /// Writes `patch` into a string in place, in time proportional to the patch. Returns `false` if the string cannot
    /// grow enough in place.
    pub fn splice(&mut self, slot: u16, found: &Found, at: usize, patch: &[u8]) -> bool {
        let before = found.layout.value_len() as usize;
        let after = before.max(at + patch.len());
        if after > before && !self.lengthen(slot, found, after) {
            return false;
        }

        item::note_changed_in_parts(self.write_in_place(found, at, patch));
        true
    }

    /// Overwrites bytes within a string. Returns the segment's bytes, starting at the entry.
    pub fn write_in_place(&mut self, found: &Found, at: usize, patch: &[u8]) -> &mut [u8] {
        let bytes = &mut self.segment_mut(found.word.segment()).run.bytes_mut()[found.word.offset() as usize..];
        let from = found.layout.value().start + at;
        bytes[from..from + patch.len()].copy_from_slice(patch);
        bytes
    }

    /// Returns whether a value can grow to `value_len` in place.
    pub fn may_lengthen(&self, found: &Found, value_len: usize) -> bool {
        let segment = self.segment(found.word.segment());
        let more = value_len - found.layout.value_len() as usize;
        segment.state != SegmentState::Walked
            && found.layout.has_width_for(value_len)
            && segment.free_bytes_after(found.word.offset() as usize + found.layout.len(), more) >= more
    }

    /// Extends a value into the unused space after it. The new bytes are not zeroed.
    fn lengthen(&mut self, slot: u16, found: &Found, value_len: usize) -> bool {
        let number = found.word.segment();
        let offset = found.word.offset() as usize;
        let old = found.layout.len();
        let more = value_len - found.layout.value_len() as usize;
        if !self.may_lengthen(found, value_len) {
            return false;
        }

        let segment = self.segment_mut(number);
        let capacity = segment.free_bytes_after(offset + old, more);
        found.layout.set_value_len(&mut segment.run.bytes_mut()[offset..], value_len);
        segment.len = segment.len.max((offset + old + capacity) as u32);
        if capacity > more {
            item::fill(&mut segment.run.bytes_mut()[offset + old + more..offset + old + capacity]);
        }
        segment.live += more as u32;
        let namespace = segment.namespace;
        let expires_at_ms = segment.expires_at_ms;

        self.sweeps_past(number, offset..offset + old + capacity, expires_at_ms);
        self.space(namespace).stats.stored_bytes += more as u64;
        self.count_length(slot, number, old as u64, (old + more) as u64);
        true
    }

    /// Returns when the sweeper must visit an entry with this expiry: at the expiry if removals are being reported,
    /// otherwise when its stale-while-revalidate window ends.
    #[inline]
    pub(super) fn sweep_due(&self, namespace: NamespaceId, expires_at_ms: u64) -> u64 {
        if self.watch.is_watched() { expires_at_ms } else { self.leases.stays_until(namespace, expires_at_ms) }
    }

    /// Schedules a sweep of all segments with expiring entries, after the reporting of removals was turned on.
    pub fn restart_sweep(&mut self) {
        for segment in self.segments.iter_mut().flatten().filter(|segment| segment.expires_at_ms != NEVER) {
            segment.sweep_at_ms = 0;
            self.next_sweep_ms = 0;
        }
    }

    /// Updates a sweep in progress after the entry at `place` changed its expiry or size.
    fn sweeps_past(&mut self, number: u32, place: Range<usize>, expires_at_ms: u64) {
        if self.sweep.segment == number {
            self.sweep.soonest = self.sweep.soonest.min(expires_at_ms);
            if place.contains(&(self.sweep.at as usize)) && self.sweep.at as usize > place.start {
                self.sweep.at = place.end as u32;
            }
        }
    }

    /// Changes an entry's expiry in place. Returns `false` if the new expiry does not fit in its header.
    pub fn set_expiry(&mut self, found: &Found, expires_at_ms: u64) -> bool {
        if !found.layout.set_expiry(self.bytes_at_mut(found.word), expires_at_ms) {
            return false;
        }

        let number = found.word.segment();
        let offset = found.word.offset() as usize;
        let sweep_at_ms = self.sweep_due(self.segment(number).namespace, expires_at_ms);
        self.next_sweep_ms = self.next_sweep_ms.min(sweep_at_ms);

        let segment = self.segment_mut(number);
        segment.expires_at_ms = segment.expires_at_ms.min(expires_at_ms);
        segment.sweep_at_ms = segment.sweep_at_ms.min(sweep_at_ms);
        self.sweeps_past(number, offset..offset, sweep_at_ms);
        true
    }
}

pub(super) fn hash_of_entry(hasher: &crate::Hasher, bytes: &[u8]) -> u64 {
    let layout = Layout::read(bytes);
    hasher.hash(layout.database(bytes), &bytes[layout.key()])
}

pub(super) fn at_database(counts: &mut Vec<(u64, u64)>, database: u16) -> &mut (u64, u64) {
    let database = usize::from(database);
    if counts.len() <= database {
        counts.resize(database + 1, (0, 0));
    }
    &mut counts[database]
}
