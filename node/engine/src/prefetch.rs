//! Asks for the memory that a batch of lookups will need, so that the processor waits for it once a batch, not once a key.
//!
//! ```text
//!   slot ─► its table's record ─┬─► word ─► its segment's record ─► entry
//!       └─► hint ─► bucket ─────┘
//! ```
//!
//! Each step needs the memory of the one before, so all keys take one step before any takes the next. The processor also stops at a
//! prefetch until it knows where the page lies; in short loops it looks up many pages at a time.

use crate::stripe::Stripe;
use crate::{Engine, STRIPES_MAX, pages, table};
use std::sync::atomic::Ordering::Relaxed;

/// Keys that are prefetched together.
const KEYS_MAX: usize = 64;

/// The end of a list of keys.
const NONE: u8 = KEYS_MAX as u8;

/// For each stripe a list of its keys, by their places in the batch.
struct KeysByStripe {
    /// A bit for each stripe that has keys.
    stripes: u64,
    firsts: [u8; STRIPES_MAX],
    nexts: [u8; KEYS_MAX],
}

impl Engine {
    /// Prefetches for keys given by slot and hash. Waits for no lock: the keys of a stripe that is in use are left out.
    pub fn prefetch(&self, keys: &[(u16, u64)]) {
        for keys in keys.chunks(KEYS_MAX) {
            let lists = self.keys_by_stripe(keys);
            self.visit_keys(&lists, |stripe, place| stripe.prefetch_table(keys[place].0));
            for (slot, hash) in keys {
                if let Some(address) = table::bucket_address(self.hints[usize::from(*slot)].load(Relaxed), *hash) {
                    pages::prefetch(address);
                }
            }
            let mut words = [None; KEYS_MAX];
            self.visit_keys(&lists, |stripe, place| {
                words[place] = stripe.prefetch_segment(keys[place].0, keys[place].1)
            });
            self.visit_keys(&lists, |stripe, place| {
                words[place].into_iter().for_each(|word| stripe.prefetch_entry(word))
            });
        }
    }

    fn keys_by_stripe(&self, keys: &[(u16, u64)]) -> KeysByStripe {
        let mut lists = KeysByStripe { stripes: 0, firsts: [NONE; STRIPES_MAX], nexts: [NONE; KEYS_MAX] };
        for ((place, next), (slot, _)) in (0..NONE).zip(&mut lists.nexts).zip(keys) {
            let stripe = self.stripe_of(*slot);
            lists.stripes |= 1 << stripe;
            *next = std::mem::replace(&mut lists.firsts[stripe], place);
        }
        lists
    }

    /// Visits the place of each key under its stripe's lock.
    #[inline(always)]
    fn visit_keys(&self, lists: &KeysByStripe, mut visit: impl FnMut(&Stripe, usize)) {
        let mut left = lists.stripes;
        while left != 0 {
            let number = left.trailing_zeros() as usize;
            left &= left - 1;
            let Some(stripe) = self.stripes[number].try_lock() else { continue };
            let mut place = usize::from(lists.firsts[number]);
            while let Some(next) = lists.nexts.get(place) {
                visit(&stripe, place);
                place = usize::from(*next);
            }
        }
    }
}
