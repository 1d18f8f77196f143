//! Trains a dictionary on part of a group's sample, and compares it with the current one on the rest.

use super::codec::Dictionary;
use super::survey::GroupSample;
use crate::stripe::FRAME_HEADER_BYTES;
use crate::{Engine, NamespaceId};

/// Size of the values that a trial reads.
const SAMPLE_BYTES: usize = 512 << 10;

/// Number of values that a trial reads even if they are larger than that.
const SAMPLE_VALUES_MIN: usize = 32;

/// The lengths of the pieces from which dictionaries are assembled. The better result is kept.
const PIECE_BYTES: [u32; 2] = [256, 1536];

/// A group is compressed only if its values shrink to this share.
const USEFUL_SHARE: f64 = 0.94;

/// A dictionary is replaced if a new one shrinks the values to this share of their current size. The difference must fit
/// in the headroom that `budget/admission.rs` keeps.
pub const BETTER_SHARE: f64 = 0.94;

/// Replaces `BETTER_SHARE` when a group has doubled. Recompression then costs no more than the growth did, and keeping the
/// best of several dictionaries makes the ratio more repeatable.
pub const BETTER_SHARE_WHEN_GROWN: f64 = 0.98;

/// The outcome for one group.
pub struct Trial {
    /// A dictionary that is clearly better than the current one, and saves more than its own size.
    pub replacement: Option<Dictionary>,
    /// The stored size divided by the original size, with the replacement or else the current dictionary.
    pub share: f64,
}

impl Trial {
    pub fn run(
        engine: &Engine,
        namespace: NamespaceId,
        group: &GroupSample,
        current: Option<&Dictionary>,
        better_share: f64,
    ) -> Trial {
        let mut values = Vec::new();
        let mut bytes = 0;
        for (stripe, string) in &group.values {
            let value = engine.stripes[*stripe].lock().read_string(namespace, string);
            bytes += value.as_ref().map_or(0, Vec::len);
            values.extend(value);
            if bytes >= SAMPLE_BYTES && values.len() >= SAMPLE_VALUES_MIN {
                break;
            }
        }
        if values.is_empty() {
            return Trial { replacement: None, share: group.stored_bytes as f64 / group.original_bytes as f64 };
        }

        let (training, test) = values.split_at(values.len() / 2);
        let before = current.map_or(1.0, |current| share_of(current, test));
        let trained = PIECE_BYTES.into_iter().filter_map(|piece_bytes| Dictionary::train(training, piece_bytes));
        let best = trained
            .map(|new| (share_of(&new, test), new))
            .take_while(|(share, _)| *share < 1.0)
            .min_by(|a, b| a.0.total_cmp(&b.0));

        let pays = |(after, new): &(f64, Dictionary)| {
            *after < USEFUL_SHARE
                && *after < before * better_share
                && (before - after) * group.original_bytes as f64 > new.bytes() as f64
        };
        let (share, replacement) = best.filter(pays).unzip();
        Trial { replacement, share: share.unwrap_or(before) }
    }

    pub fn is_useful(&self) -> bool {
        self.share < USEFUL_SHARE
    }
}

fn share_of(dictionary: &Dictionary, values: &[Vec<u8>]) -> f64 {
    let mut frame = Vec::new();
    let mut stored = 0;
    let mut original = 0;
    for value in values {
        frame.resize(FRAME_HEADER_BYTES, 0);
        stored += if dictionary.compress(value, &mut frame) { frame.len() } else { value.len() };
        original += value.len();
    }

    stored as f64 / original as f64
}
