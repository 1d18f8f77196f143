//! The life cycle of a stripe's segments: allocating, choosing one for the next entry, sealing and freeing.
//!
//! Reclamation is in `reclaim.rs`, and page allocation is in `pages.rs`.

use super::*;

impl Segment {
    /// Returns the layout of each live entry, with the segment's bytes from that entry onwards.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], Layout)> {
        let mut rest = &self.run.bytes()[..self.len as usize];

        std::iter::from_fn(move || {
            while !rest.is_empty() {
                let bytes = rest;
                match item::read(bytes) {
                    SegmentRecord::Filler(length) => rest = &bytes[length..],
                    SegmentRecord::Entry(layout) => {
                        rest = &bytes[layout.len()..];
                        if !layout.is_dead() {
                            return Some((bytes, layout));
                        }
                    }
                }
            }
            None
        })
    }

    /// Returns whether at least a quarter of the segment is dead space.
    pub(super) fn has_much_dead(&self) -> bool {
        (self.len - self.live) as usize * 4 >= self.run.len()
    }

    /// Returns the bytes by which an evictable segment is larger than `segment_bytes_max`.
    pub(super) fn oversize(&self, segment_bytes_max: usize) -> u64 {
        if self.queue == PROTECTED { 0 } else { self.run.len().saturating_sub(segment_bytes_max) as u64 }
    }

    /// Returns the dead space if the segment is worth compacting, which takes at least a sixteenth of it.
    pub(super) fn compactable_bytes(&self) -> Option<u32> {
        // The unused end does not count, because the copy would have one too.
        let dead = self.len - self.live;
        let is_worthwhile = self.is_sparse || (dead as usize * 16 >= self.run.len() && self.items > 1);

        (self.state == SegmentState::Sealed && is_worthwhile).then_some(dead)
    }

    /// Returns the unused bytes at offset `place`, in fillers or at the end of the segment. Stops counting once
    /// `needed` is reached.
    pub(super) fn free_bytes_after(&self, place: usize, needed: usize) -> usize {
        let end = self.len as usize;
        if place == end {
            return needed.min(self.run.len() - end);
        }
        let bytes = &self.run.bytes()[..end];
        let mut available = 0;
        while available < needed
            && place + available < end
            && let SegmentRecord::Filler(length) = item::read(&bytes[place + available..])
        {
            available += length;
        }
        available
    }
}

impl Stripe {
    /// Returns the size in bytes for the namespace's next segment.
    pub(super) fn segment_bytes(&mut self, namespace: NamespaceId) -> usize {
        let max = self.segment_bytes_max;
        let wanted = (self.space(namespace).live_bytes / SEGMENTS_PER_SPACE) as usize;
        (wanted + 1).next_power_of_two().clamp(self.budget.arena().run_bytes_min(), max)
    }

    /// Returns the dead space that compaction would free in a namespace's segments, in bytes.
    pub fn dead_bytes(&self, namespace: NamespaceId) -> u64 {
        let segments = self.segments.iter().flatten().filter(|segment| segment.namespace == namespace);
        segments.filter_map(Segment::compactable_bytes).map(u64::from).sum()
    }

    fn pages_for(&self, bytes: usize) -> u32 {
        self.budget.arena().pages_for(bytes)
    }

    /// Returns whether an entry of `bytes` wastes less in a dedicated segment than in a shared one. On average, a
    /// dedicated segment wastes half a page, and a shared one wastes half an entry at its end.
    pub(super) fn gets_own_segment(&mut self, namespace: NamespaceId, bytes: usize) -> bool {
        let segment_bytes = self.segment_bytes(namespace);
        bytes > segment_bytes || bytes.pow(2) > self.budget.arena().run_bytes_min() * segment_bytes
    }

    /// Returns the size of the run that [`Stripe::prepare`] takes for `bytes` if the open segments are full.
    pub fn run_bytes_for(&mut self, namespace: NamespaceId, bytes: usize) -> u64 {
        let length = if self.gets_own_segment(namespace, bytes) { bytes } else { self.segment_bytes(namespace) };
        u64::from(self.pages_for(length)) * PAGE as u64
    }

    /// Reserves space to append `bytes` to any of the namespace's queues. Returns `None` if a limit would be exceeded.
    pub fn prepare(&mut self, namespace: NamespaceId, bytes: usize) -> Option<Prepared> {
        if self.gets_own_segment(namespace, bytes) {
            let run = self.take(namespace, self.pages_for(bytes), Need::Write)?;
            return Some(Prepared { namespace, run: Some(run) });
        }

        let none = Some(Prepared { namespace, run: None });
        let space = self.space(namespace);
        if space.spare.as_ref().is_some_and(|spare| spare.len() >= bytes) {
            return none;
        }

        let opens = space.queues.map(|queue| queue.open);
        let has_capacity = |open: u32| {
            let segment = self.segment(open);
            segment.run.len() - segment.len as usize >= bytes
        };
        let used = QUEUES + usize::from(self.protects_some(namespace));
        if opens[..used].iter().all(|open| *open != NIL && has_capacity(*open)) {
            return none;
        }

        let length = self.segment_bytes(namespace).max(bytes);
        let run = self.take(namespace, self.pages_for(length), Need::Write)?;
        self.release_spare(namespace);
        self.space(namespace).spare = Some(run);
        none
    }

    pub(super) fn release_spare(&mut self, namespace: NamespaceId) {
        if let Some(run) = self.space(namespace).spare.take() {
            self.give(namespace, run);
        }
    }

    /// Returns the reserved pages if they are charged to `namespace`, and releases them otherwise.
    ///
    /// A command reserves in the namespace that its key matches now, but an entry that is modified stays in its old
    /// namespace until it is reclassified.
    #[inline]
    pub fn claim_prepared(&mut self, prepared: &mut Prepared, namespace: NamespaceId) -> Option<PageRun> {
        let run = prepared.run.take()?;
        if prepared.namespace != namespace {
            self.give(prepared.namespace, run);
            return None;
        }

        Some(run)
    }

    /// Releases the pages that a write reserved but did not use.
    pub fn release_prepared(&mut self, prepared: Prepared) {
        if let Some(run) = prepared.run {
            self.give(prepared.namespace, run);
        }
    }

    pub(super) fn take(&mut self, namespace: NamespaceId, pages: u32, need: Need) -> Option<PageRun> {
        let run = self.budget.take(namespace, self.number, pages, need)?;
        self.space(namespace).run_bytes += run.len() as u64;
        self.debug_assert_charges(namespace);
        Some(run)
    }

    pub(super) fn give(&mut self, namespace: NamespaceId, run: PageRun) {
        self.space(namespace).run_bytes -= run.len() as u64;
        self.budget.give(namespace, self.number, run.len() as u64);
        self.debug_assert_charges(namespace);
        self.report_protected(namespace);
    }

    /// Asserts that this stripe and the budget agree on the memory charged to a namespace.
    #[inline]
    pub(super) fn debug_assert_charges(&self, namespace: NamespaceId) {
        debug_assert_eq!(
            self.run_bytes(namespace),
            self.budget.share(namespace, self.number),
            "the stripe's share of the budget has drifted"
        );
    }

    /// Returns a segment of `queue` with space for `bytes`, allocating one if necessary.
    pub(super) fn segment_with_space(
        &mut self,
        namespace: NamespaceId,
        queue: u8,
        bytes: usize,
        need: Need,
        prepared: &mut Option<PageRun>,
    ) -> Option<u32> {
        let index = usize::from(queue);
        let open = self.space(namespace).queues[index].open;
        if open != NIL {
            let segment = self.segment(open);
            if segment.run.len() - segment.len as usize >= bytes {
                return Some(open);
            }
        }

        if self.gets_own_segment(namespace, bytes) {
            let pages = self.pages_for(bytes);
            let run = match prepared.take() {
                Some(mut run) if run.len() >= bytes => {
                    let before = run.len();
                    run.truncate(pages);
                    let cut = (before - run.len()) as u64;
                    self.space(namespace).run_bytes -= cut;
                    self.budget.give(namespace, self.number, cut);
                    run
                }
                other => {
                    if let Some(run) = other {
                        self.give(namespace, run);
                    }
                    self.take(namespace, pages, need)?
                }
            };
            let number = self.add_segment(run, namespace, queue)?;
            self.seal(number);
            return Some(number);
        }

        let length = self.segment_bytes(namespace).max(bytes);
        let run = match self.take(namespace, self.pages_for(length), need) {
            Some(run) => run,
            None => {
                if let Some(run) = prepared.take() {
                    self.give(namespace, run);
                }
                match self.space(namespace).spare.take() {
                    Some(spare) if spare.len() >= bytes => spare,
                    Some(spare) => {
                        self.give(namespace, spare);
                        self.take(namespace, self.pages_for(bytes), Need::Reclaim)?
                    }
                    None => self.take(namespace, self.pages_for(bytes), need)?,
                }
            }
        };

        if open != NIL {
            self.seal(open);
        }
        let number = self.add_segment(run, namespace, queue)?;
        self.space(namespace).queues[index].open = number;
        Some(number)
    }

    pub(super) fn add_segment(&mut self, run: PageRun, namespace: NamespaceId, queue: u8) -> Option<u32> {
        let segment = Segment {
            run,
            namespace,
            queue,
            state: SegmentState::Open,
            is_sparse: false,
            has_tags: false,
            len: 0,
            live: 0,
            items: 0,
            previous: NIL,
            next: NIL,
            expires_at_ms: NEVER,
            sweep_at_ms: NEVER,
            swept_at_ms: 0,
            begun: self.now,
        };

        if self.free_segments.is_empty() && self.segments.len() >= SEGMENTS_MAX as usize {
            self.give(namespace, segment.run);
            return None;
        }
        self.count_segment_in(&segment);

        if let Some(number) = self.free_segments.pop() {
            self.segments[number as usize] = Some(segment);
            return Some(number);
        }
        self.segments.push(Some(segment));
        Some(self.segments.len() as u32 - 1)
    }

    /// Closes a segment to further entries and adds it to the tail of its queue.
    pub(super) fn seal(&mut self, number: u32) {
        let segment = self.segment_mut(number);
        let namespace = segment.namespace;
        let queue = usize::from(segment.queue);
        segment.state = SegmentState::Sealed;

        let youngest = self.space(namespace).queues[queue].youngest;
        let segment = self.segment_mut(number);
        segment.previous = youngest;
        segment.next = NIL;
        if youngest != NIL {
            self.segment_mut(youngest).next = number;
        }

        let of_queue = &mut self.space(namespace).queues[queue];
        of_queue.youngest = number;
        if of_queue.oldest == NIL {
            of_queue.oldest = number;
        }
        if of_queue.open == number {
            of_queue.open = NIL;
        }
        of_queue.stats.segments += 1;

        self.note_dead(number);
    }

    pub(super) fn unlink(&mut self, number: u32) {
        let segment = self.segment(number);
        let namespace = segment.namespace;
        let queue = usize::from(segment.queue);
        let previous = segment.previous;
        let next = segment.next;

        if previous != NIL {
            self.segment_mut(previous).next = next;
        }
        if next != NIL {
            self.segment_mut(next).previous = previous;
        }

        let of_queue = &mut self.space(namespace).queues[queue];
        if of_queue.oldest == number {
            of_queue.oldest = next;
        }
        if of_queue.youngest == number {
            of_queue.youngest = previous;
        }
        of_queue.stats.segments -= 1;
    }

    /// Queues a sealed segment for compaction if it has much dead space.
    pub(super) fn note_dead(&mut self, number: u32) {
        let segment = self.segment_mut(number);
        if segment.state == SegmentState::Sealed && !segment.is_sparse && segment.has_much_dead() {
            segment.is_sparse = true;
            let namespace = segment.namespace;
            self.space(namespace).sparse.push_back(number);
        }
    }

    pub(super) fn free_segment(&mut self, number: u32) {
        if self.segment(number).state == SegmentState::Sealed {
            self.unlink(number);
        }
        let Some(segment) = self.segments[number as usize].take() else { return };
        if self.sweep.segment == number {
            self.sweep = Sweep::default();
        }

        let space = self.space(segment.namespace);
        if segment.is_sparse {
            space.sparse.retain(|sparse| *sparse != number);
        }
        self.free_segments.push(number);
        self.release_segment(segment);
    }

    /// Returns the pages of a segment that has been removed from the stripe.
    pub(super) fn release_segment(&mut self, segment: Segment) {
        self.count_segment_out(&segment);
        self.give(segment.namespace, segment.run);
    }
}
