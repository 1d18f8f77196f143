//! The node's script cache, keyed by the SHA-1 digest of the source.
//!
//! Scripts added by `SCRIPT LOAD` stay until `SCRIPT FLUSH`. Scripts added only by `EVAL` are evicted in LRU order when
//! the cache is full.

use super::declared::names_its_keys;
use super::loop_free::is_straight;
use data_encoding::HEXLOWER;
use dcache_state::clients::memory::{Charge, ClientMemory};
use sha1::{Digest, Sha1};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

/// Maximum number of scripts cached by `EVAL` alone. Redis has the same limit.
const EVALUATED_MAX: usize = 500;

/// Minimum distance from the front of the LRU list at which a hit moves a script. This avoids reordering the list on
/// every use of a hot script.
const USE_REFRESH_DISTANCE: u64 = EVALUATED_MAX as u64 / 10;

/// Maximum number of cached scripts that [`Cache::find_by_source`] compares with a source.
const COMPARISONS_MAX: usize = 4;

/// Maximum total size of the cached scripts on a large node.
const BYTES_MAX: usize = 64 << 20;

/// Maximum length of a script's source.
pub(crate) const SCRIPT_BYTES_MAX: usize = 512 << 10;

/// A SHA-1 digest in lowercase hexadecimal.
pub(crate) type Sum = [u8; 40];

/// A script's source and properties. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Script {
    pub sum: Sum,
    pub text: Arc<[u8]>,
    /// Whether static analysis shows that the script neither repeats a statement nor waits for a slot.
    pub is_straight: bool,
    history: Arc<History>,
}

/// The node's experience with a script. Updates that race may be lost.
#[derive(Debug, Default)]
struct History {
    /// Whether an attempt has ever been made to add the script to the cache.
    is_kept: AtomicBool,
    /// Number of short runs, reduced by [`LONG_COUNTS`] for each long run.
    short_runs: AtomicU32,
    /// [`LONG_COUNTS`] for each long run or aborted round, reduced by one for each short run.
    misfits: AtomicU32,
}

/// Maximum duration of a script run that counts as short. A script needs enough short runs before it may run on a
/// worker.
pub(super) const SHORT: Duration = Duration::from_millis(1);

/// Number of short runs required before a script may run on a worker.
const SHORT_RUNS: u32 = 16;

/// Upper limit of the short-run counter.
const SHORT_RUNS_MAX: u32 = 256;

/// Penalty for a long run. It does not reset the counter, because the thread may merely have been preempted.
const LONG_COUNTS: u32 = 32;

/// Value of [`History::misfits`] above which a script no longer joins the round of a pipeline.
const MISFITS_TOLERATED: u32 = 2 * LONG_COUNTS;

#[derive(Debug)]
pub(crate) struct Cache {
    scripts: BTreeMap<Sum, CachedScript>,
    /// The evictable scripts, ordered by last use.
    by_use: BTreeMap<u64, Sum>,
    /// The source length and digest of every script.
    by_length: BTreeSet<(usize, Sum)>,
    uses: u64,
    charge: Charge,
    bytes_max: usize,
    /// Total size of the scripts added by `SCRIPT LOAD`.
    loaded_bytes: usize,
    /// Number of times the cache has been flushed. Read without the cache's lock.
    flushes: Arc<AtomicU64>,
    /// Number of times that scripts have been added or removed. Read without the cache's lock.
    changes: Arc<AtomicU64>,
}

#[derive(Debug)]
struct CachedScript {
    script: Arc<Script>,
    /// Position in the LRU order, or `None` if the script is never evicted.
    used: Option<u64>,
}

pub(crate) fn sum_of(text: &[u8]) -> Sum {
    let mut sum = [0; 40];
    HEXLOWER.encode_mut(&Sha1::digest(text), &mut sum);
    sum
}

/// Parses a digest sent by a client, ignoring case.
pub(crate) fn parse_sum(text: &[u8]) -> Option<Sum> {
    let sum: Sum = text.try_into().ok()?;
    Some(sum.map(|byte| byte.to_ascii_lowercase()))
}

impl Cache {
    pub fn new(memory: &Arc<ClientMemory>) -> Cache {
        Cache {
            scripts: BTreeMap::new(),
            by_use: BTreeMap::new(),
            by_length: BTreeSet::new(),
            uses: 0,
            charge: Charge::new(memory, None),
            bytes_max: memory.buffer_limit().min(BYTES_MAX),
            loaded_bytes: 0,
            flushes: Arc::default(),
            changes: Arc::default(),
        }
    }

    /// Looks up a script by digest and marks it as recently used.
    pub fn find(&mut self, sum: &Sum) -> Option<Arc<Script>> {
        let known = self.scripts.get_mut(sum)?;
        if let Some(used) = &mut known.used
            && self.uses - *used >= USE_REFRESH_DISTANCE
        {
            self.by_use.remove(used);
            self.uses += 1;
            *used = self.uses;
            self.by_use.insert(self.uses, *sum);
        }
        Some(Arc::clone(&known.script))
    }

    /// Looks up a script by its source, which is cheaper than computing its digest.
    ///
    /// May return `None` for a cached script if many others have the same length.
    pub fn find_by_source(&mut self, text: &[u8]) -> Option<Arc<Script>> {
        let same_length = self.by_length.range((text.len(), [0; 40])..=(text.len(), [u8::MAX; 40]));
        let mut candidates = same_length.take(COMPARISONS_MAX).map(|&(_, sum)| sum);
        let sum = candidates.find(|sum| *self.scripts[sum].script.text == *text)?;

        self.find(&sum)
    }

    pub fn has(&self, sum: &Sum) -> bool {
        self.scripts.contains_key(sum)
    }

    /// Caches a script. If `stays` is set, the script is never evicted. Returns `None` if it does not fit.
    pub fn add(&mut self, sum: Sum, text: &[u8], stays: bool) -> Option<Arc<Script>> {
        if let Some(script) = self.find(&sum) {
            if stays
                && let Some(known) = self.scripts.get_mut(&sum)
                && let Some(used) = known.used.take()
            {
                self.by_use.remove(&used);
                self.loaded_bytes += script.bytes();
            }
            return Some(script);
        }
        self.add_new(Script::new(sum, text), stays)
    }

    /// Caches a script from `EVAL`, if it fits.
    pub fn add_evaluated(&mut self, script: &Arc<Script>) {
        if self.find(&script.sum).is_none() {
            self.add_new(Arc::clone(script), false);
        }
    }

    fn add_new(&mut self, script: Arc<Script>, stays: bool) -> Option<Arc<Script>> {
        let sum = script.sum;
        let bytes = script.bytes();
        script.history.is_kept.store(true, Relaxed);
        if self.loaded_bytes + bytes > self.bytes_max {
            return None;
        }

        self.changes.fetch_add(1, Release);
        while self.by_use.len() >= EVALUATED_MAX || self.bytes() + bytes > self.bytes_max {
            let (_, oldest) = self.by_use.pop_first()?;
            self.forget(&oldest);
        }
        self.loaded_bytes += if stays { bytes } else { 0 };
        self.uses += 1;
        let used = (!stays).then_some(self.uses);
        if let Some(used) = used {
            self.by_use.insert(used, sum);
        }
        self.charge.set(self.bytes() + bytes);
        self.by_length.insert((script.text.len(), sum));
        self.scripts.insert(sum, CachedScript { script: Arc::clone(&script), used });
        Some(script)
    }

    fn forget(&mut self, sum: &Sum) {
        if let Some(known) = self.scripts.remove(sum) {
            self.by_length.remove(&(known.script.text.len(), *sum));
            self.charge.shrink(known.script.bytes());
        }
    }

    pub fn clear(&mut self) {
        self.flushes.fetch_add(1, Relaxed);
        self.changes.fetch_add(1, Release);

        self.scripts.clear();
        self.by_use.clear();
        self.by_length.clear();
        self.charge.set(0);
        self.loaded_bytes = 0;
    }

    pub fn flushes(&self) -> &Arc<AtomicU64> {
        &self.flushes
    }

    pub fn changes(&self) -> &Arc<AtomicU64> {
        &self.changes
    }

    pub fn count(&self) -> usize {
        self.scripts.len()
    }

    pub fn bytes(&self) -> usize {
        self.charge.bytes()
    }
}

impl Script {
    pub fn new(sum: Sum, text: &[u8]) -> Arc<Script> {
        Arc::new(Script {
            sum,
            text: text.into(),
            is_straight: is_straight(text) && names_its_keys(text),
            history: Arc::default(),
        })
    }

    fn bytes(&self) -> usize {
        self.text.len() + std::mem::size_of::<Script>()
    }

    pub fn is_kept(&self) -> bool {
        self.history.is_kept.load(Relaxed)
    }

    /// Returns whether the script may run on a worker, because it is expected to take no longer than an ordinary
    /// command.
    pub fn is_short(&self) -> bool {
        self.history.short_runs.load(Relaxed) >= SHORT_RUNS
    }

    /// Returns whether the script may join the round of a pipeline. A new script may, because it can be undone there.
    pub fn fits_rounds(&self) -> bool {
        self.history.misfits.load(Relaxed) <= MISFITS_TOLERATED
    }

    /// Records the duration of one run.
    pub fn note_run(&self, took: Duration) {
        let History { short_runs, misfits, .. } = &*self.history;
        let runs = short_runs.load(Relaxed);
        if took > SHORT {
            short_runs.store(runs.saturating_sub(LONG_COUNTS), Relaxed);
            return self.note_misfit();
        }

        // Threads share the counters, so avoid writing to them once they are saturated.
        if runs < SHORT_RUNS_MAX {
            short_runs.store(runs + 1, Relaxed);
        }
        if let Some(fewer) = misfits.load(Relaxed).checked_sub(1) {
            misfits.store(fewer, Relaxed);
        }
    }

    /// Records that the script has aborted the round of a pipeline, or would have.
    pub fn note_misfit(&self) {
        let misfits = &self.history.misfits;
        misfits.store((misfits.load(Relaxed) + LONG_COUNTS).min(SHORT_RUNS_MAX), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_redis() {
        assert_eq!(&sum_of(b"return 1"), b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        assert_eq!(parse_sum(b"E0E1F9FABFC9D4800C877A703B823AC0578FF8DB"), Some(sum_of(b"return 1")));
        assert_eq!(parse_sum(b"e0"), None);
    }

    #[test]
    fn evaluated_scripts_are_evicted_but_loaded_ones_stay() {
        let mut cache = Cache::new(dcache_state::clients::Clients::new(1, 64 << 20).memory());
        let loaded = sum_of(b"return 'loaded'");
        cache.add(loaded, b"return 'loaded'", true);
        let text = |n: usize| format!("return {n}").into_bytes();
        for n in 0..EVALUATED_MAX {
            cache.add(sum_of(&text(n)), &text(n), false);
        }
        assert_eq!(cache.count(), EVALUATED_MAX + 1);
        assert!(cache.find(&sum_of(&text(0))).is_some(), "used just now");
        cache.add(sum_of(b"return 'new'"), b"return 'new'", false);
        assert!(cache.has(&sum_of(&text(0))) && !cache.has(&sum_of(&text(1))));
        assert!(cache.has(&loaded));
        let bytes = cache.bytes();
        cache.add(sum_of(b"return 'new'"), b"return 'new'", true);
        assert_eq!(cache.bytes(), bytes);
        cache.clear();
        assert_eq!((cache.count(), cache.bytes(), cache.flushes().load(Relaxed)), (0, 0, 1));
    }

    #[test]
    fn lookup_by_source_follows_eviction_and_flush() {
        let mut cache = Cache::new(dcache_state::clients::Clients::new(1, 64 << 20).memory());
        for text in [b"return 1", b"return 2"] {
            cache.add(sum_of(text), text, false);
        }
        assert_eq!(cache.find_by_source(b"return 1").map(|script| script.sum), Some(sum_of(b"return 1")));
        assert_eq!(cache.find_by_source(b"return 2").map(|script| script.sum), Some(sum_of(b"return 2")));
        assert!(cache.find_by_source(b"return 3").is_none());

        for n in 0..EVALUATED_MAX {
            let text = format!("return 'longer {n}'").into_bytes();
            cache.add(sum_of(&text), &text, false);
        }
        assert!(cache.find_by_source(b"return 1").is_none());

        cache.clear();
        assert!(cache.find_by_source(b"return 'longer 7'").is_none());
    }

    #[test]
    fn total_script_size_is_bounded() {
        let mut cache = Cache::new(dcache_state::clients::Clients::new(1, 64 << 20).memory());
        let mut text = b"while".to_vec();
        text.resize(SCRIPT_BYTES_MAX, b' ');

        for n in 0..40u8 {
            cache.add(sum_of(&[n]), &text, true);
        }
        assert!(cache.bytes() <= 8 << 20 && cache.count() > 10, "{}", cache.bytes());
    }
}
