//! A per-key linearizability checker for a cache, with sticky misses.
//!
//! A history is valid if its operations can be ordered, each at some point between its request and its reply, so that
//! every read returns the last value written or a miss. A cache may drop a value at any time, so a miss is always
//! allowed. It leaves the key empty until the next write.
//!
//! The search is Lowe's just-in-time linearization with memoized states ("Testing for linearizability", 2017). Its cost
//! depends on the number of concurrent operations, not on their duration. Each value is written only once, so a write
//! with an unknown outcome can be ignored if no read returned its value.

use std::collections::{BTreeMap, BTreeSet};

/// The type of an operation, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A write of a value that is unique within the history.
    Write(u64),
    /// A read and the value that it returned, or `None` for a miss.
    Read(Option<u64>),
}

/// One operation on one key. Times come from a clock that all clients share.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The time at which the request was sent.
    pub begin: u64,
    /// The time at which the reply arrived, or `u64::MAX` if the outcome is unknown.
    pub end: u64,
    /// The operation's type and value.
    pub kind: Kind,
}

/// Checks one key's history. Returns a description of the violation if it is not linearizable.
pub fn check(history: &[Operation]) -> Result<(), String> {
    let mut read_at: BTreeMap<u64, u64> = BTreeMap::new();
    for operation in history {
        if let Kind::Read(Some(value)) = operation.kind
            && operation.end != u64::MAX
        {
            let first = read_at.entry(value).or_insert(u64::MAX);
            *first = operation.end.min(*first);
        }
    }
    let mut operations: Vec<Operation> = history.to_vec();
    operations.retain_mut(|operation| match (operation.end, operation.kind) {
        (u64::MAX, Kind::Read(_)) => false,
        (u64::MAX, Kind::Write(value)) => match read_at.get(&value) {
            // The write took effect before the first read of its value ended.
            Some(end) => {
                operation.end = *end;
                true
            }
            None => false,
        },
        _ => true,
    });
    operations.sort_by_key(|operation| operation.begin);
    Search { operations: &operations, in_progress: Vec::new(), states: BTreeSet::from([(None, Vec::new())]) }.run()
}

/// The key's value, and the in-progress operations that have already taken effect.
type State = (Option<u64>, Vec<usize>);

struct Search<'a> {
    operations: &'a [Operation],
    in_progress: Vec<usize>,
    /// Every state that is possible after the events processed so far.
    states: BTreeSet<State>,
}

impl Search<'_> {
    /// Processes requests and replies in time order. At equal times requests come first, so that such operations count
    /// as concurrent.
    fn run(mut self) -> Result<(), String> {
        let begins = self.operations.iter().enumerate().map(|(index, operation)| (operation.begin, false, index));
        let ends = self.operations.iter().enumerate().map(|(index, operation)| (operation.end, true, index));
        let mut moments: Vec<(u64, bool, usize)> = begins.chain(ends).collect();
        moments.sort_unstable();
        for (_, has_ended, index) in moments {
            if !has_ended {
                self.in_progress.push(index);
                continue;
            }
            self.end(index);
            if self.states.is_empty() {
                let near = &self.operations[index.saturating_sub(4)..(index + 5).min(self.operations.len())];
                return Err(format!("no order explains {:?}, near {near:#?}", self.operations[index]));
            }
        }
        Ok(())
    }

    /// Handles the reply of operation `ended`. It must have taken effect by now, possibly after other operations in
    /// progress.
    fn end(&mut self, ended: usize) {
        let mut seen = std::mem::take(&mut self.states);
        let mut open: Vec<State> = seen.iter().cloned().collect();
        while let Some((value, applied)) = open.pop() {
            if let Ok(place) = applied.binary_search(&ended) {
                let mut rest = applied;
                rest.remove(place);
                self.states.insert((value, rest));
                continue;
            }
            for index in &self.in_progress {
                let Err(place) = applied.binary_search(index) else { continue };
                let after = match self.operations[*index].kind {
                    Kind::Write(written) => Some(written),
                    Kind::Read(None) => None,
                    Kind::Read(Some(read)) if value == Some(read) => value,
                    Kind::Read(Some(_)) => continue,
                };
                let mut with = applied.clone();
                with.insert(place, *index);
                if seen.insert((after, with.clone())) {
                    open.push((after, with));
                }
            }
        }
        self.in_progress.retain(|index| *index != ended);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(operations: &[(u64, u64, Kind)]) -> Vec<Operation> {
        operations.iter().map(|(begin, end, kind)| Operation { begin: *begin, end: *end, kind: *kind }).collect()
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        use Kind::*;
        for good in [
            &[(0, 1, Write(1)), (2, 3, Read(Some(1))), (4, 5, Read(None)), (6, 7, Read(None))][..],
            // The writes overlap each other, and each read overlaps both writes.
            &[(0, 9, Write(1)), (1, 8, Write(2)), (2, 3, Read(Some(2))), (4, 5, Read(Some(1)))],
            &[(0, u64::MAX, Write(1)), (5, 6, Read(Some(1)))],
            &[(0, u64::MAX, Write(1)), (5, 6, Write(2)), (7, 8, Read(Some(2)))],
        ] {
            assert_eq!(check(&history(good)), Ok(()), "{good:?}");
        }
    }

    #[test]
    fn operation_may_overlap_a_thousand_others() {
        for (read, is_good) in [(500, true), (1000, true), (1001, false)] {
            let writes = (1..=1000).map(|n| (2 * n, 2 * n + 1, Kind::Write(n)));
            let whole: Vec<_> = writes.chain([(0, 2001, Kind::Read(Some(read)))]).collect();
            assert_eq!(check(&history(&whole)).is_ok(), is_good, "{read}");
        }
    }

    #[test]
    fn non_linearizable_histories_are_rejected() {
        use Kind::*;
        for bad in [
            // The cases: a stale read, a value that returns after a miss, a value that was never written, and an
            // overwritten value of an unknown-outcome write.
            &[(0, 1, Write(1)), (2, 3, Write(2)), (4, 5, Read(Some(1)))][..],
            &[(0, 1, Write(1)), (2, 3, Read(None)), (4, 5, Read(Some(1)))],
            &[(0, 1, Read(Some(7)))],
            &[(0, u64::MAX, Write(1)), (2, 3, Read(Some(1))), (4, 5, Write(2)), (6, 7, Read(Some(1)))],
        ] {
            assert!(check(&history(bad)).is_err(), "{bad:?}");
        }
    }
}
