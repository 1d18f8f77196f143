//! The part of the locks that threads use without a mutex: one word for each slot, and a few flags.
//!
//! ```text
//! 0                          the slot is free
//! n                          its queue in the table has n entries
//! THIN | script? | seconds   a thin claim holds it, and the table does not know yet
//! ```
//!
//! Only the table changes a word that holds a count. Any other change is an atomic exchange, because thin claims race
//! with each other and with the table.

use super::Holder;
use dcache_protocol::SLOTS;
use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};
use std::time::Duration;

const THIN: u32 = 1 << 31;
const SCRIPT: u32 = 1 << 30;
const SECONDS: u32 = SCRIPT - 1;

/// The values of [`Flags::activity`]: no slot is in use, no claim has begun for a while, or one has begun recently.
const IDLE: u8 = 0;
const FADING: u8 = 1;
const ACTIVE: u8 = 2;

#[derive(Debug)]
pub(super) struct Counts {
    slots: [AtomicU32; SLOTS as usize],
    flags: Flags,
}

/// Values that every request reads, and that change at most a few times per second.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Flags {
    /// Lets commands skip their slot's word, which is rarely in the CPU's cache, while the node has no claims.
    activity: AtomicU8,
    /// Whether some slots refuse new claims, which only the table can check.
    bars_thin: AtomicBool,
    /// The number of the whole claim, or 0.
    whole: AtomicU32,
    /// Time of the last sweep.
    swept_seconds: AtomicU32,
}

/// A thin claim, as its slot's word records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Thin {
    pub slot: u16,
    word: u32,
}

impl Thin {
    fn of(slot: u16, word: u32) -> Option<Thin> {
        (word & THIN != 0).then_some(Thin { slot, word })
    }

    pub fn to_bits(self) -> u64 {
        u64::from(self.slot) << 32 | u64::from(self.word)
    }

    pub fn from_bits(bits: u64) -> Thin {
        Thin { slot: (bits >> 32) as u16, word: bits as u32 }
    }

    /// Returns the number with which a thread acts for the thin claim on `slot`. No claim in the table has it.
    pub fn id_in(slot: u16) -> u32 {
        THIN | u32::from(slot)
    }

    /// Returns whether `id` stands for a thin claim or a set of them.
    pub fn is_id(id: u32) -> bool {
        id & THIN != 0
    }

    /// Returns the kind of holder. A script's number is known only to its claim.
    pub fn holder(self) -> Holder {
        if self.word & SCRIPT == 0 { Holder::Brief } else { Holder::Script(0) }
    }

    /// Returns a time no later than the last sweep before the claim.
    pub fn since(self) -> Duration {
        Duration::from_secs((self.word & SECONDS).into())
    }
}

impl Counts {
    pub fn new() -> Counts {
        Counts { slots: [const { AtomicU32::new(0) }; SLOTS as usize], flags: Flags::default() }
    }

    /// Returns `false` if no slot has locks. It may return `true` for two seconds after the last claim.
    #[inline]
    pub fn may_be_used(&self) -> bool {
        self.flags.activity.load(SeqCst) != IDLE
    }

    #[inline]
    pub fn is_used(&self, slot: u16) -> bool {
        self.word(slot).load(SeqCst) != 0 || self.whole().is_some()
    }

    /// Returns the number of the claim that holds every slot, if there is one.
    #[inline]
    pub fn whole(&self) -> Option<u32> {
        Some(self.flags.whole.load(SeqCst)).filter(|id| *id != 0)
    }

    /// Gives every slot to claim `id`, unless a thin claim has one. The caller must hold the table's lock.
    pub fn take_whole(&self, id: u32) -> bool {
        self.flags.whole.store(id, SeqCst);

        // A thin claim that the scan misses finds the flag.
        let is_free = self.slots.iter().all(|word| word.load(SeqCst) == 0);
        if !is_free {
            self.release_whole();
        }
        is_free
    }

    pub fn release_whole(&self) {
        self.flags.whole.store(0, SeqCst);
    }

    #[inline]
    pub fn thin_in(&self, slot: u16) -> Option<Thin> {
        Thin::of(slot, self.word(slot).load(SeqCst))
    }

    /// Records that a claim has begun. Call it before waiting for announced commands.
    #[inline]
    pub fn note_claim(&self) {
        if self.flags.activity.load(SeqCst) != ACTIVE {
            self.flags.activity.store(ACTIVE, SeqCst);
        }
    }

    /// Takes a free slot. The claim may be used only if [`Counts::bars_thin`] returns `false` afterwards.
    #[inline]
    pub fn take_thin(&self, slot: u16, holder: Holder) -> Option<Thin> {
        debug_assert!(matches!(holder, Holder::Brief | Holder::Script(_)), "only a worker's own request is thin");

        let kind = if holder == Holder::Brief { 0 } else { SCRIPT };
        let word = THIN | kind | (self.flags.swept_seconds.load(Relaxed) & SECONDS);
        self.word(slot).compare_exchange(0, word, SeqCst, Relaxed).ok()?;

        self.note_claim();
        Some(Thin { slot, word })
    }

    /// Frees the slot of a thin claim. Returns `false` if the table has inflated the claim.
    #[inline]
    pub fn release_thin(&self, thin: Thin) -> bool {
        self.word(thin.slot).compare_exchange(thin.word, 0, Release, Relaxed).is_ok()
    }

    /// Hands a slot with an empty queue to the table, which must then give it an entry. Returns its thin claim, if any.
    #[inline]
    pub fn take_for_table(&self, slot: u16) -> Option<Thin> {
        Thin::of(slot, self.word(slot).swap(1, SeqCst))
    }

    /// Like [`Counts::take_for_table`], but leaves the slot alone unless it has a thin claim.
    pub fn take_if_thin(&self, slot: u16) -> Option<Thin> {
        let taken = self.word(slot).try_update(SeqCst, SeqCst, |word| (word & THIN != 0).then_some(1));
        Thin::of(slot, taken.ok()?)
    }

    /// Sets the number of entries of a slot that the table has taken.
    #[inline]
    pub fn set_entries(&self, slot: u16, entries: usize) {
        self.word(slot).store(entries as u32, Release);
    }

    #[inline]
    pub fn bars_thin(&self) -> bool {
        self.flags.bars_thin.load(SeqCst) || self.whole().is_some()
    }

    pub fn set_bars_thin(&self, is_barred: bool) {
        if self.flags.bars_thin.load(SeqCst) != is_barred {
            self.flags.bars_thin.store(is_barred, SeqCst);
        }
    }

    /// Advances the time of new thin claims, and notices once per second whether claims have stopped. The caller must
    /// hold the table's lock.
    pub fn sweep(&self, now: Duration, table_has_claims: bool) {
        let Flags { activity, swept_seconds, .. } = &self.flags;
        let seconds = now.as_secs() as u32;
        if swept_seconds.load(Relaxed) == seconds {
            return;
        }
        swept_seconds.store(seconds, Relaxed);

        // A thin claim that the scan misses has not noted itself yet, and so finds a value other than `ACTIVE`.
        match activity.load(SeqCst) {
            ACTIVE => activity.store(FADING, SeqCst),
            FADING if !table_has_claims && !(0..SLOTS).any(|slot| self.is_used(slot)) => {
                _ = activity.compare_exchange(FADING, IDLE, SeqCst, SeqCst);
            }
            _ => {}
        }
    }

    #[inline]
    fn word(&self, slot: u16) -> &AtomicU32 {
        &self.slots[usize::from(slot % SLOTS)]
    }
}
