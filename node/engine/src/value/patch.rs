//! The difference between two versions of a packed block, which a journal can store in place of the new version.
//!
//! ```text
//!   │ checksum of the old block u64 │ new head, 3 bytes │ kept at the start u32 │ kept at the end u32 │ new bytes │
//! ```
//!
//! The head has the element count, so it is sent apart from the one range that has changed. A patch applies only to the
//! block that it was made from. A log can therefore be replayed on a later version: patches are skipped until one
//! matches, and from there they lead to the same result as on the primary.

use super::packed::{self, HEAD};
use xxhash_rust::xxh3::xxh3_64;

/// Number of bytes that a patch must leave out to repay the checksums and the receiver's lookup.
const KEPT_BYTES_MIN: usize = 128;

/// Size of an encoded patch without its new bytes.
const FIXED_BYTES: usize = 8 + HEAD + 4 + 4;

/// A change to a packed block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Patch<'a> {
    checksum: u64,
    head: [u8; HEAD],
    /// The number of bytes after the head that stay.
    prefix: u32,
    /// The number of bytes at the end that stay.
    suffix: u32,
    bytes: &'a [u8],
}

impl<'a> Patch<'a> {
    /// Returns the patch from `old` to `new`, or `None` if the whole block should be sent.
    pub(crate) fn between(old: &[u8], new: &'a [u8]) -> Option<Patch<'a>> {
        // Each node that loads a hash from a file removes the expired fields, so the blocks may differ.
        if old.len().min(new.len()) < HEAD + KEPT_BYTES_MIN || old[0] == packed::HASH_WITH_EXPIRIES {
            return None;
        }

        let (head, body) = new.split_first_chunk::<HEAD>()?;
        let prefix = common_prefix(&old[HEAD..], body);
        let suffix = common_suffix(&old[HEAD + prefix..], &body[prefix..]);
        if prefix + suffix < KEPT_BYTES_MIN {
            return None;
        }

        let bytes = &body[prefix..body.len() - suffix];
        Some(Patch { checksum: xxh3_64(old), head: *head, prefix: prefix as u32, suffix: suffix as u32, bytes })
    }

    /// Returns the new block, or `None` if the patch was not made from `old`.
    pub(crate) fn apply(&self, old: &[u8]) -> Option<Vec<u8>> {
        let (prefix, rest) = old.get(HEAD..)?.split_at_checked(self.prefix as usize)?;
        let suffix = &rest[rest.len().checked_sub(self.suffix as usize)?..];
        if xxh3_64(old) != self.checksum {
            return None;
        }

        let new = [&self.head[..], prefix, self.bytes, suffix].concat();
        packed::is_block(&new).then_some(new)
    }

    /// Returns the size of the new block.
    pub fn block_len(&self) -> u64 {
        (HEAD + self.bytes.len()) as u64 + u64::from(self.prefix) + u64::from(self.suffix)
    }

    /// Returns the size of the encoded patch.
    pub fn encoded_len(&self) -> usize {
        FIXED_BYTES + self.bytes.len()
    }

    /// Passes the parts of the encoded patch to `put`.
    pub fn encode(&self, mut put: impl FnMut(&[u8])) {
        put(&self.checksum.to_le_bytes());
        put(&self.head);
        put(&self.prefix.to_le_bytes());
        put(&self.suffix.to_le_bytes());
        put(self.bytes);
    }

    /// Decodes a patch. Returns `None` if it is truncated.
    pub fn decode(bytes: &'a [u8]) -> Option<Patch<'a>> {
        let (checksum, rest) = bytes.split_first_chunk()?;
        let (head, rest) = rest.split_first_chunk()?;
        let (prefix, rest) = rest.split_first_chunk()?;
        let (suffix, bytes) = rest.split_first_chunk()?;

        Some(Patch {
            checksum: u64::from_le_bytes(*checksum),
            head: *head,
            prefix: u32::from_le_bytes(*prefix),
            suffix: u32::from_le_bytes(*suffix),
            bytes,
        })
    }
}

/// Number of bytes that are compared at once.
const STEP: usize = 32;

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    let steps = one.as_chunks::<STEP>().0.iter().zip(other.as_chunks::<STEP>().0);
    let known = STEP * steps.take_while(|(one, other)| one == other).count();

    let rest = one[known..].iter().zip(&other[known..]);
    known + rest.take_while(|(one, other)| one == other).count()
}

fn common_suffix(one: &[u8], other: &[u8]) -> usize {
    let steps = one.as_rchunks::<STEP>().1.iter().rev().zip(other.as_rchunks::<STEP>().1.iter().rev());
    let known = STEP * steps.take_while(|(one, other)| one == other).count();

    let rest = one[..one.len() - known].iter().rev().zip(other[..other.len() - known].iter().rev());
    known + rest.take_while(|(one, other)| one == other).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn list(items: &[u8]) -> Vec<u8> {
        let mut block = packed::empty(packed::LIST);
        for item in items {
            packed::put_item(&[*item; 9], &mut block);
        }
        packed::set_count(&mut block, items.len());
        block
    }

    proptest! {
        /// Two different items and few edits make versions recur, which is the hard case for a replay.
        #[test]
        fn replay_on_any_version_ends_at_the_last(edits in prop::collection::vec((0..3usize, 0..3u8), 1..20)) {
            let mut items = vec![0; 60];
            let mut versions = vec![list(&items)];
            for (place, item) in edits {
                let index = place * (items.len() - 1) / 2;
                if item == 2 { items.remove(index); } else { items.insert(index, item); }
                versions.push(list(&items));
            }

            for start in &versions {
                let mut block = start.clone();
                for pair in versions.windows(2) {
                    let mut encoded = Vec::new();
                    Patch::between(&pair[0], &pair[1]).expect("similar blocks").encode(|part| encoded.extend_from_slice(part));
                    prop_assert!(encoded.len() <= FIXED_BYTES + 10);

                    let patch = Patch::decode(&encoded).expect("complete");
                    prop_assert_eq!(patch.block_len(), pair[1].len() as u64);
                    block = patch.apply(&block).unwrap_or(block);
                }
                prop_assert_eq!(Some(&block), versions.last());
            }
        }
    }

    #[test]
    fn patch_cannot_produce_a_malformed_block() {
        let (old, new) = (list(&[0; 60]), list(&[0; 61]));
        let patch = Patch::between(&old, &new).expect("similar blocks");

        assert_eq!(Patch { bytes: b"\x20", ..patch }.apply(&old), None);
        assert_eq!(Patch { suffix: u32::MAX, ..patch }.apply(&old), None);
    }
}
