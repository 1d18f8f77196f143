//! Groups: consecutive log entries that a replica receives together or not at all.
//!
//! A promoted replica applies its whole log, so it keeps a request whole if its log never ends between that request's
//! entries. The primary ensures this alone: it holds back the entries of an open group, and never ends a message inside
//! a closed one. Entries are not marked, and a replica treats each message as a group, in case it is promoted.

use super::Replica;
use std::collections::VecDeque;

/// The groups of one log.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// The closed groups with several entries, oldest first. They do not overlap.
    closed: VecDeque<Span>,
    /// The sequence number after which the open group starts.
    open_after: Option<u64>,
}

/// The entries after `after`, up to and including `last`.
#[derive(Clone, Copy, Debug)]
struct Span {
    after: u64,
    last: u64,
}

impl Groups {
    /// Records that the entries after `after`, up to and including `last`, are a group.
    #[inline]
    pub fn add(&mut self, after: u64, last: u64) {
        let after = self.closed.back().map_or(after, |previous| previous.last.max(after));
        if last > after + 1 {
            self.closed.push_back(Span { after, last });
        }
    }

    /// Returns the last entry that may be sent, in a log that ends at `end`.
    #[inline]
    pub fn sendable(&self, end: u64) -> u64 {
        self.open_after.unwrap_or(end)
    }

    /// Returns the last entry of the closed group that contains `seq`, or `seq` if there is none.
    #[inline]
    pub fn end_of(&self, seq: u64) -> u64 {
        if self.closed.back().is_none_or(|newest| newest.last <= seq) {
            return seq;
        }

        let span = self.closed[self.closed.partition_point(|span| span.last <= seq)];
        if span.after < seq { span.last } else { seq }
    }

    /// Forgets the entries after `seq`.
    pub fn cut(&mut self, seq: u64) {
        self.closed.retain(|span| span.last <= seq);
        self.open_after = self.open_after.map(|after| after.min(seq));
    }

    /// Forgets all entries, because the log restarts after `base`.
    pub fn restart(&mut self, base: u64) {
        self.closed = VecDeque::new();
        self.open_after = self.open_after.map(|_| base);
    }

    /// Forgets the groups that end at or before `base`.
    #[inline]
    pub fn forget(&mut self, base: u64) {
        while self.closed.front().is_some_and(|oldest| oldest.last <= base) {
            self.closed.pop_front();
        }
    }

    /// Frees the spare capacity that a burst has left behind.
    pub fn compact(&mut self) {
        self.closed.shrink_to(2 * self.closed.len());
    }
}

impl Replica {
    /// Holds back all further entries until [`Replica::close_group`]. Does nothing if a group is open.
    #[inline]
    pub fn open_group(&mut self) {
        let last = self.log.last().seq;
        self.log.groups.open_after.get_or_insert(last);
    }

    /// Lets the entries of the open group be sent, in one message.
    #[inline]
    pub fn close_group(&mut self) {
        let last = self.log.last().seq;
        if let Some(after) = self.log.groups.open_after.take() {
            self.log.groups.add(after, last);
        }
    }

    /// Returns the number of entries in the open group.
    #[inline]
    pub fn held_back(&self) -> u64 {
        self.log.last().seq - self.sendable()
    }

    /// Returns the last entry that may be sent.
    #[inline]
    pub(super) fn sendable(&self) -> u64 {
        self.log.groups.sendable(self.log.last().seq)
    }

    /// Returns whether a log that ends at `seq` has only whole groups.
    pub(super) fn is_between_groups(&self, seq: u64) -> bool {
        seq <= self.sendable() && self.log.groups.end_of(seq) == seq
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_map_to_the_end_of_their_group() {
        let mut groups = Groups::default();
        groups.add(1, 4);
        groups.add(4, 5);
        groups.add(5, 7);

        let ends: Vec<u64> = (0..=8).map(|seq| groups.end_of(seq)).collect();
        assert_eq!(ends, [0, 1, 4, 4, 4, 5, 7, 7, 8]);

        groups.forget(3);
        assert_eq!(groups.end_of(3), 4);

        groups.cut(6);
        assert_eq!(groups.end_of(6), 6);
    }
}
