//! An indexed sequence: a B-tree whose leaves are packed blocks and whose nodes count the items below them.
//!
//! It stores the items of a large list, and the elements of a large sorted set in score order.
//!
//! ```text
//!   node │ count │ children …           at most CHILDREN_MAX
//!   leaf │ count │ item │ item │ …      at most LEAF_BYTES, plus one item
//! ```
//!
//! All leaves are at the same depth. Inserting at either end leaves full leaves behind, and inserting in the middle
//! splits a full leaf in two. An underfull node is merged with its neighbour. A change costs the tree's height, usually
//! two or three, plus one leaf. The sequence does not define an ordering; searches take a predicate.

use super::allocated;
use super::packed::{insert_item, item_at, length_bytes, splice};
use crate::pages;
use std::ops::Range;

const CHILDREN_MAX: usize = 64;
const LEAF_BYTES: usize = 2048;
const LEAF_ITEMS: usize = 128;
const CACHE_LINE_BYTES: usize = 64;

#[derive(Clone, Debug)]
enum TreeNode {
    Leaf { bytes: Vec<u8>, count: usize },
    Inner { children: Vec<TreeNode>, count: usize },
}

#[derive(Clone, Debug)]
pub struct Sequence {
    root: TreeNode,
    /// Heap bytes used, including allocator overhead.
    heap: usize,
}

impl Default for Sequence {
    fn default() -> Sequence {
        Sequence { root: TreeNode::Leaf { bytes: Vec::new(), count: 0 }, heap: 0 }
    }
}

/// Returns the byte offset of item `index` in a leaf, or the leaf's end if `index` equals its count.
fn offset_of(bytes: &[u8], index: usize) -> usize {
    (0..index).fold(0, |at, _| item_at(bytes, at).end)
}

impl TreeNode {
    fn count(&self) -> usize {
        match self {
            TreeNode::Leaf { count, .. } | TreeNode::Inner { count, .. } => *count,
        }
    }

    /// Returns the heap bytes of this node, excluding its descendants.
    fn own_heap(&self) -> usize {
        match self {
            TreeNode::Leaf { bytes, .. } => allocated(bytes.capacity()),
            TreeNode::Inner { children, .. } => allocated(children.capacity() * size_of::<TreeNode>()),
        }
    }

    fn first(&self) -> &[u8] {
        match self {
            TreeNode::Leaf { bytes, .. } => &bytes[item_at(bytes, 0)],
            TreeNode::Inner { children, .. } => children[0].first(),
        }
    }

    fn get(&self, index: usize) -> &[u8] {
        match self {
            TreeNode::Leaf { bytes, .. } => &bytes[item_at(bytes, offset_of(bytes, index))],
            TreeNode::Inner { children, .. } => {
                let (child, index) = place(children, index);
                children[child].get(index)
            }
        }
    }

    /// Returns the number of leading items for which `is_before` is true.
    fn partition_point(&self, is_before: &mut impl FnMut(&[u8]) -> bool) -> usize {
        match self {
            TreeNode::Leaf { bytes, count } => {
                // Each item's address depends on the previous item, so the CPU would wait for one line after the other.
                for line in bytes[..bytes.len().min(LEAF_BYTES)].chunks(CACHE_LINE_BYTES) {
                    pages::prefetch(line.as_ptr().addr());
                }

                let mut at = 0;
                (0..*count)
                    .position(|_| {
                        let item = item_at(bytes, at);
                        at = item.end;
                        !is_before(&bytes[item])
                    })
                    .unwrap_or(*count)
            }
            TreeNode::Inner { children, .. } => {
                let child = children.partition_point(|child| is_before(child.first())).saturating_sub(1);
                let before: usize = children[..child].iter().map(TreeNode::count).sum();
                before + children[child].partition_point(is_before)
            }
        }
    }

    fn is_small(&self) -> bool {
        match self {
            TreeNode::Leaf { bytes, .. } => bytes.len() < LEAF_BYTES / 4,
            TreeNode::Inner { children, .. } => children.len() < CHILDREN_MAX / 4,
        }
    }

    fn fits_with(&self, other: &TreeNode) -> bool {
        match (self, other) {
            (TreeNode::Leaf { bytes: a, count: c }, TreeNode::Leaf { bytes: b, count: d }) => {
                a.len() + b.len() <= LEAF_BYTES / 2 && c + d <= LEAF_ITEMS / 2
            }
            (TreeNode::Inner { children: a, .. }, TreeNode::Inner { children: b, .. }) => {
                a.len() + b.len() <= CHILDREN_MAX / 2
            }
            _ => false,
        }
    }

    fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// Returns whether this is a leaf with space for one more item of `length` bytes.
    fn has_capacity(&self, length: usize) -> bool {
        matches!(self, TreeNode::Leaf { bytes, count } if bytes.len() + length <= LEAF_BYTES && *count < LEAF_ITEMS)
    }

    /// Inserts an item. Returns the new right sibling if this node was split.
    fn insert(&mut self, index: usize, item: &[u8], heap: &mut usize) -> Option<TreeNode> {
        match self {
            TreeNode::Leaf { bytes, count } => {
                let length = length_bytes(item.len()) + item.len();
                if *count > 0 && (bytes.len() + length > LEAF_BYTES || *count >= LEAF_ITEMS) {
                    return Some(self.insert_cutting(index, item, heap));
                }

                let before = allocated(bytes.capacity());
                let at = if index == *count { bytes.len() } else { offset_of(bytes, index) };
                // Grow by half instead of doubling, to limit the unused capacity across many leaves.
                if bytes.capacity() < bytes.len() + length {
                    bytes.reserve_exact(length.max(bytes.len() / 2).max(16));
                }

                insert_item(bytes, at, item);
                *count += 1;
                *heap = *heap + allocated(bytes.capacity()) - before;
                None
            }
            TreeNode::Inner { children, count } => {
                *count += 1;
                let (mut child, mut index) = place_to_insert(children, index);

                // At a boundary between leaves, prefer the one with space. Otherwise every insert there would cause a
                // split.
                let length = length_bytes(item.len()) + item.len();
                if index == children[child].count()
                    && !children[child].has_capacity(length)
                    && children.get(child + 1).is_some_and(|next| next.has_capacity(length))
                {
                    child += 1;
                    index = 0;
                }

                let right = children[child].insert(index, item, heap)?;
                let before = allocated(children.capacity() * size_of::<TreeNode>());
                children.insert(child + 1, right);
                let cut = (children.len() > CHILDREN_MAX).then(|| {
                    // When appending, split near the end so that the nodes left behind stay full.
                    let at = if child + 2 == children.len() { children.len() - 2 } else { children.len() / 2 };
                    let right = children.split_off(at);
                    children.shrink_to_fit();
                    let moved = right.iter().map(TreeNode::count).sum();
                    *count -= moved;
                    TreeNode::Inner { children: right, count: moved }
                });

                *heap = *heap + allocated(children.capacity() * size_of::<TreeNode>()) - before;
                *heap += cut.as_ref().map_or(0, TreeNode::own_heap);
                cut
            }
        }
    }

    /// Inserts into a full leaf by splitting it. Returns the new right sibling.
    fn insert_cutting(&mut self, index: usize, item: &[u8], heap: &mut usize) -> TreeNode {
        let TreeNode::Leaf { bytes, count } = self else { unreachable!("only leaves hold items") };
        let before = allocated(bytes.capacity());

        let mut cut = match index {
            _ if index == *count => *count,
            0 => 0,
            _ => (*count / 2).max(1),
        };
        let mut goes_right = index > cut || (index == cut && cut > 0);
        let mut at = offset_of(bytes, cut);
        if LEAF_BYTES < if goes_right { bytes.len() - at } else { at } {
            // The target half already holds a long item. Split at the insertion point instead, and add the new item to
            // the shorter side.
            cut = index;
            at = offset_of(bytes, index);
            goes_right = bytes.len() - at < at;
        }

        let mut right = bytes[at..].to_vec();
        bytes.truncate(at);
        bytes.shrink_to_fit();
        let mut right_count = *count - cut;
        *count = cut;

        let (to, to_count, index) =
            if goes_right { (&mut right, &mut right_count, index - cut) } else { (bytes, count, index) };
        let at = offset_of(to, index);
        to.reserve_exact(length_bytes(item.len()) + item.len());
        insert_item(to, at, item);
        *to_count += 1;

        let right = TreeNode::Leaf { bytes: right, count: right_count };
        *heap = *heap + self.own_heap() + right.own_heap() - before;
        right
    }

    /// Removes a range and calls `removed` for each item. Drops empty children and merges small ones; the parent must
    /// do the same for this node.
    fn remove(&mut self, range: Range<usize>, removed: &mut dyn FnMut(&[u8]), heap: &mut usize) {
        match self {
            TreeNode::Leaf { bytes, count } => {
                let start = offset_of(bytes, range.start);
                let mut end = start;
                for _ in range.clone() {
                    let item = item_at(bytes, end);
                    end = item.end;
                    removed(&bytes[item]);
                }

                bytes.drain(start..end);
                *count -= range.len();

                if bytes.capacity() > 64 && bytes.len() * 4 < bytes.capacity() {
                    let before = allocated(bytes.capacity());
                    bytes.shrink_to(bytes.len() * 2);
                    *heap = *heap + allocated(bytes.capacity()) - before;
                }
            }
            TreeNode::Inner { children, count } => {
                *count -= range.len();

                let mut start = 0;
                let mut touched = None;
                let mut child = 0;
                let mut left = range;
                while !left.is_empty() {
                    let of_child = children[child].count();
                    if left.start < start + of_child {
                        let part = left.start - start..(left.end - start).min(of_child);
                        left.start += part.len();
                        children[child].remove(part, removed, heap);
                        touched.get_or_insert(child);
                    }
                    start += of_child;
                    child += 1;
                }

                let Some(first) = touched else { return };
                let before = allocated(children.capacity() * size_of::<TreeNode>());
                for empty in children.extract_if(first..child, |node| node.is_empty()) {
                    *heap -= empty.own_heap();
                }

                for at in [first, first.saturating_sub(1)] {
                    join_at(children, at, heap);
                }

                if children.capacity() > 8 && children.len() * 4 < children.capacity() {
                    children.shrink_to(children.len() * 2);
                }
                *heap = *heap + allocated(children.capacity() * size_of::<TreeNode>()) - before;
            }
        }
    }

    fn each(&self, range: Range<usize>, visit: &mut dyn FnMut(&[u8]) -> bool) -> bool {
        match self {
            TreeNode::Leaf { bytes, .. } => {
                let mut at = offset_of(bytes, range.start);
                range.into_iter().all(|_| {
                    let item = item_at(bytes, at);
                    at = item.end;
                    visit(&bytes[item])
                })
            }
            TreeNode::Inner { children, .. } => {
                let mut start = 0;
                children.iter().all(|child| {
                    let count = child.count();
                    let part =
                        range.start.clamp(start, start + count) - start..range.end.clamp(start, start + count) - start;
                    start += count;
                    part.is_empty() || child.each(part, visit)
                })
            }
        }
    }

    fn each_back(&self, range: Range<usize>, visit: &mut dyn FnMut(&[u8]) -> bool) -> bool {
        match self {
            TreeNode::Leaf { bytes, .. } => {
                let mut places = [(0u32, 0u32); LEAF_ITEMS];
                let mut at = offset_of(bytes, range.start);
                let count = range.len();
                for place in &mut places[..count] {
                    let item = item_at(bytes, at);
                    *place = (item.start as u32, item.end as u32);
                    at = item.end;
                }
                places[..count].iter().rev().all(|(start, end)| visit(&bytes[*start as usize..*end as usize]))
            }
            TreeNode::Inner { children, count } => {
                let mut end = *count;
                children.iter().rev().all(|child| {
                    let start = end - child.count();
                    let part = range.start.clamp(start, end) - start..range.end.clamp(start, end) - start;
                    end = start;
                    part.is_empty() || child.each_back(part, visit)
                })
            }
        }
    }

    /// Removes and returns the last leaf, or returns `None` if this node is itself a leaf.
    fn pop_leaf(&mut self) -> Option<TreeNode> {
        let TreeNode::Inner { children, .. } = self else { return None };
        let last = children.last_mut()?;
        match last.pop_leaf() {
            Some(leaf) => {
                if matches!(last, TreeNode::Inner { children, .. } if children.is_empty()) {
                    children.pop();
                }
                Some(leaf)
            }
            None => children.pop(),
        }
    }

    #[cfg(test)]
    fn check(&self, heap: &mut usize) -> usize {
        *heap += self.own_heap();
        match self {
            TreeNode::Leaf { bytes, count } => {
                assert_eq!(offset_of(bytes, *count), bytes.len());
                assert!(*count <= LEAF_ITEMS && bytes.len() <= LEAF_BYTES + 3003);
                0
            }
            TreeNode::Inner { children, count } => {
                assert_eq!(children.iter().map(TreeNode::count).sum::<usize>(), *count);
                assert!(!children.is_empty() && children.len() <= CHILDREN_MAX);
                let depths: Vec<usize> = children
                    .iter()
                    .map(|child| {
                        assert!(!child.is_empty());
                        child.check(heap)
                    })
                    .collect();
                assert!(depths.windows(2).all(|pair| pair[0] == pair[1]));
                depths[0] + 1
            }
        }
    }
}

/// Merges child `at` with the next one, if either is underfull and they fit together.
fn join_at(children: &mut Vec<TreeNode>, at: usize, heap: &mut usize) {
    if at + 1 >= children.len() {
        return;
    }
    let one = &children[at];
    let other = &children[at + 1];
    if !(one.is_small() || other.is_small()) || !one.fits_with(other) {
        return;
    }

    let right = children.remove(at + 1);
    *heap -= right.own_heap() + children[at].own_heap();
    match (&mut children[at], right) {
        (TreeNode::Leaf { bytes, count }, TreeNode::Leaf { bytes: more, count: added }) => {
            bytes.extend_from_slice(&more);
            *count += added;
        }
        (TreeNode::Inner { children, count }, TreeNode::Inner { children: more, count: added }) => {
            children.extend(more);
            *count += added;
        }
        _ => unreachable!("all leaves are at the same depth"),
    }
    *heap += children[at].own_heap();
}

/// Returns the child that contains item `index`, and the item's index within it.
fn place(children: &[TreeNode], mut index: usize) -> (usize, usize) {
    for (number, child) in children.iter().enumerate() {
        let count = child.count();
        if index < count {
            return (number, index);
        }
        index -= count;
    }
    unreachable!("the index is below the item count")
}

/// Returns the child and index at which to insert. At a boundary, prefers the end of a child to the start of the next.
fn place_to_insert(children: &[TreeNode], mut index: usize) -> (usize, usize) {
    for (number, child) in children.iter().enumerate() {
        let count = child.count();
        if index <= count {
            return (number, index);
        }
        index -= count;
    }
    unreachable!("the index is at most the item count")
}

impl Sequence {
    pub fn len(&self) -> usize {
        self.root.count()
    }

    /// Returns the heap bytes used, including allocator overhead.
    pub fn heap_bytes(&self) -> usize {
        self.heap
    }

    /// Returns the item at `index`, which must be in range.
    pub fn get(&self, index: usize) -> &[u8] {
        self.root.get(index)
    }

    /// Relocates the leaf with item `index`, and the nodes that start there. Returns the index after that leaf, or `None`
    /// at the end.
    pub fn relocate(&mut self, index: usize, relocation: &mut super::Relocation) -> Option<usize> {
        let mut node = Some(&mut self.root).filter(|root| index < root.count())?;
        let mut offset = index;
        loop {
            match node {
                TreeNode::Leaf { bytes, count } => {
                    relocation.visit(bytes);
                    return Some(index - offset + *count);
                }
                TreeNode::Inner { children, .. } => {
                    if offset == 0 {
                        relocation.visit(children);
                    }
                    let (child, within) = place(children, offset);
                    node = &mut children[child];
                    offset = within;
                }
            }
        }
    }

    pub fn insert(&mut self, index: usize, item: &[u8]) {
        if let Some(right) = self.root.insert(index, item, &mut self.heap) {
            let count = self.root.count() + right.count();
            let left = std::mem::replace(&mut self.root, TreeNode::Leaf { bytes: Vec::new(), count: 0 });
            self.root = TreeNode::Inner { children: vec![left, right], count };
            self.heap += self.root.own_heap();
        }
    }

    /// Replaces the item at `index`.
    pub fn set(&mut self, index: usize, item: &[u8]) {
        if !self.root.overwrite(index, item) {
            self.remove(index..index + 1, &mut |_| {});
            self.insert(index, item);
        }
    }

    /// Removes a range and calls `removed` for each item.
    pub fn remove(&mut self, range: Range<usize>, removed: &mut dyn FnMut(&[u8])) {
        self.root.remove(range, removed, &mut self.heap);
        loop {
            match &mut self.root {
                TreeNode::Inner { children, .. } if children.len() == 1 => {
                    let only = children.remove(0);
                    self.heap -= self.root.own_heap();
                    self.root = only;
                }
                TreeNode::Inner { children, .. } if children.is_empty() => {
                    self.heap -= self.root.own_heap();
                    self.root = TreeNode::Leaf { bytes: Vec::new(), count: 0 };
                }
                _ => return,
            }
        }
    }

    /// Returns the number of leading items for which `is_before` is true. It must be false for all later items.
    pub fn partition_point(&self, mut is_before: impl FnMut(&[u8]) -> bool) -> usize {
        self.root.partition_point(&mut is_before)
    }

    /// Calls `visit` for each item in `range`, until it returns `false`.
    pub fn each(&self, range: Range<usize>, mut visit: impl FnMut(&[u8]) -> bool) {
        self.root.each(range, &mut visit);
    }

    /// Calls `visit` for each item in `range` in reverse order, until it returns `false`.
    pub fn each_back(&self, range: Range<usize>, mut visit: impl FnMut(&[u8]) -> bool) {
        self.root.each_back(range, &mut visit);
    }

    /// Frees up to `max` leaves. Returns the bytes freed, or `None` if nothing is left. The sequence is unusable
    /// afterwards.
    pub fn free_step(&mut self, max: usize) -> Option<usize> {
        let mut freed = None;
        for _ in 0..max {
            let Some(leaf) = self.root.pop_leaf() else { break };
            freed = Some(freed.unwrap_or(0) + leaf.own_heap());
        }
        freed
    }
}

impl TreeNode {
    /// Overwrites an item in place. Returns `false` if the new item has a different length.
    fn overwrite(&mut self, index: usize, item: &[u8]) -> bool {
        match self {
            TreeNode::Leaf { bytes, .. } => {
                let place = item_at(bytes, offset_of(bytes, index));
                let fits = place.len() == item.len();
                if fits {
                    splice(bytes, place, item);
                }
                fits
            }
            TreeNode::Inner { children, .. } => {
                let (child, index) = place(children, index);
                children[child].overwrite(index, item)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(usize, usize),
        Append(usize),
        Prepend(usize),
        Set(usize, usize),
        Remove(usize, usize),
        Read(usize, usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let any = 0usize..10_000;
        let length = prop_oneof![6 => 0usize..40, 1 => 200usize..3000];
        prop_oneof![
            6 => (any.clone(), length.clone()).prop_map(|(at, length)| Step::Insert(at, length)),
            4 => length.clone().prop_map(Step::Append),
            4 => length.clone().prop_map(Step::Prepend),
            2 => (any.clone(), length).prop_map(|(at, length)| Step::Set(at, length)),
            4 => (any.clone(), prop_oneof![4 => 1usize..3, 1 => 1usize..200]).prop_map(|(at, count)| Step::Remove(at, count)),
            2 => (any.clone(), any).prop_map(|(at, end)| Step::Read(at, end)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
        #[test]
        fn sequence_matches_vec_model(steps in proptest::collection::vec(step(), 1..1500)) {
            let mut model: Vec<Vec<u8>> = Vec::new();
            let mut sequence = Sequence::default();
            for (number, step) in steps.into_iter().enumerate() {
                let item = |length: usize| vec![number as u8; length];
                match step {
                    Step::Insert(at, length) => {
                        let at = at % (model.len() + 1);
                        model.insert(at, item(length));
                        sequence.insert(at, &item(length));
                    }
                    Step::Append(length) => {
                        model.push(item(length));
                        sequence.insert(sequence.len(), &item(length));
                    }
                    Step::Prepend(length) => {
                        model.insert(0, item(length));
                        sequence.insert(0, &item(length));
                    }
                    Step::Set(at, length) if !model.is_empty() => {
                        let at = at % model.len();
                        model[at] = item(length);
                        sequence.set(at, &item(length));
                    }
                    Step::Remove(at, count) if !model.is_empty() => {
                        let at = at % model.len();
                        let end = (at + count).min(model.len());
                        let expected: Vec<_> = model.drain(at..end).collect();
                        let mut seen = Vec::new();
                        sequence.remove(at..end, &mut |item| seen.push(item.to_vec()));
                        prop_assert_eq!(seen, expected);
                    }
                    Step::Read(at, end) if !model.is_empty() => {
                        let (at, end) = (at % model.len(), end % model.len());
                        prop_assert_eq!(sequence.get(at), &model[at][..]);
                        let range = at.min(end)..at.max(end);
                        let mut seen = Vec::new();
                        sequence.each(range.clone(), |item| { seen.push(item.to_vec()); true });
                        prop_assert_eq!(&seen[..], &model[range.clone()]);
                        seen.clear();
                        sequence.each_back(range.clone(), |item| { seen.push(item.to_vec()); true });
                        seen.reverse();
                        prop_assert_eq!(&seen[..], &model[range]);
                    }
                    _ => {}
                }
                prop_assert_eq!(sequence.len(), model.len());
            }
            let mut heap = 0;
            sequence.root.check(&mut heap);
            prop_assert_eq!(heap, sequence.heap_bytes());
            let mut left = model.len();
            while sequence.free_step(3).is_some() {
                left -= 1;
                prop_assert!(left > 0);
            }
        }
    }

    #[test]
    fn appending_fills_leaves_and_search_finds_items() {
        let mut sequence = Sequence::default();
        for number in 0u64..20_000 {
            sequence.insert(sequence.len(), &number.to_be_bytes());
        }
        for number in (0u64..20_001).step_by(77) {
            assert_eq!(sequence.partition_point(|item| item < &number.to_be_bytes()[..]), number as usize);
        }
        assert!(sequence.heap_bytes() < 20_000 * 12, "{}", sequence.heap_bytes());
    }
}
