//! Sorting, and building ordered maps, with little machine code. For code off the data path.
//!
//! The standard library instantiates its sort for every element type and comparator, at about 6 KB of machine
//! code each. These methods sort a list of indices through one non-generic function instead. That costs an
//! allocation per sort and an indirect call per comparison, so hot code should use the standard methods.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Slice sorting that favours compile time over speed. Results equal those of the standard stable sorts.
pub trait ColdSort<T> {
    /// Sorts like [`slice::sort_by`].
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts like [`slice::sort_by_key`].
    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Sorts like [`slice::sort`].
    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = sorting_swaps(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        for (index, other) in swaps.into_iter().enumerate() {
            self.swap(index, other);
        }
    }
}

/// Collecting into an ordered map without a sort. `collect` compiles one for every call that builds a [`BTreeMap`].
pub trait ColdCollect<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Inserts the entries one by one. As with `collect`, the last value of a key wins.
    fn cold_collect(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> ColdCollect<K, V> for I {}

/// Returns the swaps that sort `len` elements: exchange element `i` with element `swaps[i]`, in order of `i`.
#[inline(never)]
fn sorting_swaps(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut source: Vec<usize> = (0..len).collect();
    source.sort_by(|a, b| compare(*a, *b));

    let mut destination = vec![0; len];
    for (to, from) in source.iter().enumerate() {
        destination[*from] = to;
    }

    // Each swap displaces the element at `index`, so record where to find it.
    for index in 0..len {
        let from = source[index];
        let to = destination[index];
        source[to] = from;
        destination[from] = to;
    }
    source
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn matches_the_standard_stable_sort(items in prop::collection::vec((0..8u8, any::<u8>()), 0..100)) {
            let (mut expected, mut sorted) = (items.clone(), items);
            expected.sort_by_key(|(key, _)| *key);
            sorted.cold_sort_by_key(|(key, _)| *key);
            prop_assert_eq!(&sorted, &expected);
            expected.sort();
            sorted.cold_sort();
            prop_assert_eq!(sorted, expected);
        }
    }
}
