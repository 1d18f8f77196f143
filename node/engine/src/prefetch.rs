//! Prefetches the memory for a batch of lookups, so that the CPU stalls once per batch instead of once per key.
//!
//! ```text
//!   slot ─► table descriptor ─┬─► word ─► segment descriptor ─► entry
//!       └─► hint ─► bucket ───┘
//! ```
//!
//! Each step depends on the memory loaded by the previous one, so all keys complete one step before any starts the
//! next. A prefetch also stalls on a TLB miss; short loops let the CPU resolve many of these in parallel.

use crate::stripe::Stripe;
use crate::{Engine, STRIPES_MAX, pages, table};
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of keys that are prefetched together.
const KEYS_MAX: usize = 64;

/// Marker for the end of a list of keys.
const NONE: u8 = KEYS_MAX as u8;

/// A linked list of keys for each stripe, stored as indexes into the batch.
struct KeysByStripe {
    /// Bit mask of the stripes that have keys.
    stripes: u64,
    firsts: [u8; STRIPES_MAX],
    nexts: [u8; KEYS_MAX],
}

impl Engine {
    /// Prefetches the entries for keys given by slot and hash. Never blocks: keys in a locked stripe are skipped.
    pub fn prefetch(&self, keys: &[(u16, u64)]) {
        for keys in keys.chunks(KEYS_MAX) {
            let lists = self.keys_by_stripe(keys);
            self.visit_keys(&lists, |stripe, place| stripe.prefetch_table(keys[place].0));
            for (slot, hash) in keys {
                self.watch.prefetch_role(*slot);
                if let Some(address) = table::bucket_address(self.hints[usize::from(*slot)].load(Relaxed), *hash) {
                    pages::prefetch(address);
                }
            }

            let mut words = [None; KEYS_MAX];
            self.visit_keys(&lists, |stripe, place| {
                words[place] = stripe.prefetch_segment(keys[place].0, keys[place].1)
            });
            self.visit_keys(&lists, |stripe, place| {
                if let Some(word) = words[place] {
                    stripe.prefetch_entry(word);
                }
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

    /// Calls `visit` with each key's index in the batch, under its stripe's lock. Skips stripes that are locked.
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
