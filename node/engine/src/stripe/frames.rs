//! A stripe's dictionaries, and the stored form of a compressed string.
//!
//! ```text
//!   │ 0x4000 + dictionary, u16 big-endian │ original length - 1, u16 │ zstd frame │
//! ```
//!
//! The entry's header marks it as a collection, so that plain strings pay nothing. Dictionaries are numbered per stripe.

use crate::NamespaceId;
use crate::compression::Rule;
use crate::compression::codec::{Dictionary, is_eligible};
use std::cell::{Cell, OnceCell};
use std::sync::Arc;

pub const FRAME_HEADER_BYTES: usize = 4;

/// The marker in a frame's first two bytes, and the number of dictionaries that they can identify.
const MARKER: u16 = 0x4000;

/// Returns the original length if the stored value of an entry that is marked as a collection is a frame.
#[inline]
pub fn original_length(stored: &[u8]) -> Option<usize> {
    let [0x40..0x80, _, low, high, ..] = *stored else { return None };
    Some(usize::from(u16::from_le_bytes([low, high])) + 1)
}

pub(super) fn dictionary_of(frame: &[u8]) -> u16 {
    u16::from_be_bytes([frame[0], frame[1]]) - MARKER
}

#[derive(Default)]
pub struct Frames {
    /// Each dictionary, with the number of entries that use it.
    dictionaries: Vec<Option<(Arc<Dictionary>, u64)>>,
    namespaces: Vec<Option<Rules>>,
    /// The original bytes of the entry that a guard has last returned, once they have been read.
    original: OnceCell<Vec<u8>>,
    spare: Cell<Vec<u8>>,
}

#[derive(Default)]
struct Rules {
    groups: Vec<(Box<[u8]>, Option<u16>)>,
    written: u64,
}

impl Frames {
    /// Returns whether this stripe has ever had a dictionary.
    #[inline]
    pub fn is_used(&self) -> bool {
        !self.dictionaries.is_empty()
    }

    #[inline]
    pub fn compresses(&self, namespace: NamespaceId) -> bool {
        self.rules(namespace).is_some()
    }

    #[inline]
    fn rules(&self, namespace: NamespaceId) -> Option<&Rules> {
        self.namespaces.get(namespace.index())?.as_ref()
    }

    /// Returns the original bytes of all eligible values written to a compressed namespace.
    pub fn written(&self, namespace: NamespaceId) -> u64 {
        self.rules(namespace).map_or(0, |rules| rules.written)
    }

    /// Replaces a namespace's rules. `None` turns compression off.
    pub(crate) fn set_rules(&mut self, namespace: NamespaceId, rules: Option<&[Rule]>) {
        self.namespaces.resize_with(self.namespaces.len().max(namespace.index() + 1), || None);
        let written = self.written(namespace);
        let numbered =
            |(prefix, dictionary): &Rule| (prefix.clone(), dictionary.as_ref().and_then(|it| self.number(it)));
        let groups = rules.map(|rules| rules.iter().map(numbered).collect());
        self.namespaces[namespace.index()] = groups.map(|groups| Rules { groups, written });
        self.release_unused();
    }

    fn number(&mut self, dictionary: &Arc<Dictionary>) -> Option<u16> {
        let all = &mut self.dictionaries;
        let known = all.iter().position(|held| held.as_ref().is_some_and(|(held, _)| Arc::ptr_eq(held, dictionary)));
        let index = known.or_else(|| all.iter().position(Option::is_none)).unwrap_or(all.len());
        let number = u16::try_from(index).ok().filter(|number| *number < MARKER)?;

        all.resize(all.len().max(index + 1), None);
        all[index].get_or_insert_with(|| (Arc::clone(dictionary), 0));
        Some(number)
    }

    /// Drops the dictionaries without entries or rules. This does not happen with the removal of the last entry, because
    /// a guard may still hold a copy of that entry's frame. Returns whether any are left.
    pub fn release_unused(&mut self) -> bool {
        let ruled = self.namespaces.iter().flatten().flat_map(|rules| &rules.groups).map(|(_, number)| *number);
        for (number, held) in (0..).zip(&mut self.dictionaries) {
            held.take_if(|(_, entries)| *entries == 0 && ruled.clone().all(|ruled| ruled != Some(number)));
        }
        self.dictionaries.iter().any(Option::is_some)
    }

    /// Adds `change` to the number of entries that use a frame's dictionary.
    pub(super) fn count(&mut self, frame: &[u8], change: i64) {
        let held = self.dictionaries[usize::from(dictionary_of(frame))].as_mut();
        let (_, entries) = held.expect("a dictionary outlives its frames");
        *entries = entries.strict_add_signed(change);
    }

    /// Records that all entries have been removed.
    pub(super) fn clear(&mut self) {
        for (_, entries) in self.dictionaries.iter_mut().flatten() {
            *entries = 0;
        }
    }

    /// Returns the number of the dictionary for a key's value.
    #[inline]
    pub(super) fn dictionary_for(&self, namespace: NamespaceId, key: &[u8]) -> Option<u16> {
        self.rules(namespace)?.groups.iter().find(|(prefix, _)| key.starts_with(prefix))?.1
    }

    /// Counts a write, and returns the frame to store instead of its value. Pass it to [`Frames::recycle`] afterwards.
    pub fn compress_write(&mut self, namespace: NamespaceId, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let rules = self.namespaces.get_mut(namespace.index())?.as_mut()?;
        rules.written += if is_eligible(value) { value.len() as u64 } else { 0 };

        self.compress(self.dictionary_for(namespace, key)?, value)
    }

    pub(super) fn compress(&self, number: u16, value: &[u8]) -> Option<Vec<u8>> {
        let length = u16::try_from(value.len().checked_sub(1)?).ok()?;
        let mut frame = self.spare.take();
        frame.clear();
        frame.extend_from_slice([(MARKER + number).to_be_bytes(), length.to_le_bytes()].as_flattened());

        if self.dictionary(number).compress(value, &mut frame) {
            return Some(frame);
        }
        self.recycle(frame);
        None
    }

    pub fn recycle(&self, buffer: Vec<u8>) {
        self.spare.set(buffer);
    }

    pub fn decompress(&self, frame: &[u8]) -> Vec<u8> {
        let length = original_length(frame).expect("the value is a frame");
        let mut value = self.spare.take();
        self.dictionary(dictionary_of(frame)).decompress(&frame[FRAME_HEADER_BYTES..], length, &mut value);
        value
    }

    /// Prepares [`Frames::original`] for another frame.
    pub fn forget_original(&mut self) {
        if let Some(buffer) = self.original.take() {
            self.recycle(buffer);
        }
    }

    /// Decompresses a frame, at most once after each call of [`Frames::forget_original`].
    pub fn original(&self, frame: &[u8]) -> &[u8] {
        self.original.get_or_init(|| self.decompress(frame))
    }

    fn dictionary(&self, number: u16) -> &Dictionary {
        &self.dictionaries[usize::from(number)].as_ref().expect("a dictionary outlives its frames and rules").0
    }
}

impl std::fmt::Debug for Frames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Frames").field("dictionaries", &self.dictionaries).finish_non_exhaustive()
    }
}
