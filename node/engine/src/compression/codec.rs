//! zstd dictionaries, and the memory and CPU time that they use.

use crate::budget::Budget;
use crate::pages::pages_for;
use crate::{NamespaceCounters, NamespaceId};
use std::cell::{Cell, RefCell};
use std::io::Cursor;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use zstd::zstd_safe::{self, CCtx, CDict, CParameter, DCtx, DDict, DParameter, FrameFormat, zstd_sys};

/// The range of value lengths that are compressed. The upper bound limits the time for which a stripe is locked.
pub const VALUE_BYTES_MIN: usize = 128;
pub const VALUE_BYTES_MAX: usize = 64 << 10;

/// Level 3 saves a few percent more, but its dictionaries take five times the memory. `.cargo/config.toml` leaves the
/// algorithms of higher levels out of the build.
const LEVEL: i32 = 1;

const DICTIONARY_BYTES: usize = 32 << 10;

/// One in this many calls is timed. A prime does not fall into step with a periodic workload.
const TIMED_INTERVAL: u64 = 251;

thread_local! {
    // Frames omit the magic number, the dictionary ID and the length, which would add 7 % to a typical one.
    static COMPRESSOR: RefCell<CCtx<'static>> = {
        let mut context = CCtx::create();
        let format = CParameter::Format(FrameFormat::Magicless);
        for parameter in [format, CParameter::DictIdFlag(false), CParameter::ContentSizeFlag(false)] {
            context.set_parameter(parameter).expect("the bundled zstd has this parameter");
        }
        RefCell::new(context)
    };
    static DECOMPRESSOR: RefCell<DCtx<'static>> = {
        let mut context = DCtx::create();
        context.set_parameter(DParameter::Format(FrameFormat::Magicless)).expect("the bundled zstd has this parameter");
        RefCell::new(context)
    };
    static CALLS: [Cell<u64>; 3] = const { [const { Cell::new(0) }; 3] };
}

/// Returns whether compressing a value may pay. Each `PFADD` changes a HyperLogLog, so those are left alone.
#[inline]
pub fn is_eligible(value: &[u8]) -> bool {
    (VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len()) && !value.starts_with(b"HYLL")
}

/// A trained dictionary. It contains fragments of values, so it is never printed or serialized.
pub struct Dictionary {
    compressor: CDict<'static>,
    decompressor: DDict<'static>,
    /// Whether every value is compressed, whatever the gain.
    is_forced: bool,
    /// The namespace's usage, once the dictionary is in use.
    usage: Option<Arc<Usage>>,
    charge: OnceLock<(Arc<Budget>, NamespaceId)>,
}

impl Dictionary {
    /// Trains a dictionary from pieces of `piece_bytes`. Returns `None` if there are too few samples.
    ///
    /// The crate's safe function searches for parameters, which is much slower.
    #[allow(unsafe_code)]
    pub fn train(samples: &[Vec<u8>], piece_bytes: u32) -> Option<Dictionary> {
        let bytes: Vec<u8> = samples.concat();
        let lengths: Vec<usize> = samples.iter().map(Vec::len).collect();
        let mut content = vec![0u8; DICTIONARY_BYTES];
        let count = u32::try_from(lengths.len()).ok()?;

        // SAFETY: the parameters are plain numbers, for which zero selects the default. The lengths add up to the size of
        // `bytes`, and zstd writes at most the given capacity.
        let length = unsafe {
            let mut parameters: zstd_sys::ZDICT_fastCover_params_t = std::mem::zeroed();
            parameters.k = piece_bytes;
            parameters.d = 8;
            parameters.f = 17;
            parameters.zParams.compressionLevel = LEVEL;

            let to = content.as_mut_ptr().cast();
            let from = bytes.as_ptr().cast();
            zstd_sys::ZDICT_trainFromBuffer_fastCover(to, content.len(), from, lengths.as_ptr(), count, parameters)
        };

        // Error codes are larger than any length.
        Dictionary::load(content.get(..length)?, false)
    }

    pub fn forced() -> Option<Dictionary> {
        Dictionary::load(b"foobar Hello World 0123456789", true)
    }

    fn load(content: &[u8], is_forced: bool) -> Option<Dictionary> {
        let compressor = CDict::try_create(content, LEVEL)?;
        let decompressor = DDict::try_create(content)?;
        Some(Dictionary { compressor, decompressor, is_forced, usage: None, charge: OnceLock::new() })
    }

    /// Counts the dictionary and its further use in a namespace's statistics.
    pub fn adopt(mut self, usage: &Arc<Usage>) -> Arc<Dictionary> {
        usage.dictionaries.fetch_add(1, Relaxed);
        usage.trained.fetch_add(1, Relaxed);
        usage.bytes.fetch_add(self.bytes() as u64, Relaxed);
        self.usage = Some(Arc::clone(usage));
        Arc::new(self)
    }

    /// Charges the dictionary against the memory limits, unless that is done or there is no space yet.
    pub fn try_charge(&self, budget: &Arc<Budget>, namespace: NamespaceId) {
        if self.charge.get().is_none() && budget.charge_unsettled(namespace, pages_for(self.bytes())) {
            self.charge.get_or_init(|| (Arc::clone(budget), namespace));
        }
    }

    /// Returns the memory used, in bytes.
    pub fn bytes(&self) -> usize {
        self.compressor.sizeof() + self.decompressor.sizeof()
    }

    /// Appends a value's frame to `out`. Returns `false` unless all of `out` is at least an eighth shorter than the value.
    pub fn compress(&self, value: &[u8], out: &mut Vec<u8>) -> bool {
        if !(is_eligible(value) || (self.is_forced && (1..=VALUE_BYTES_MAX).contains(&value.len()))) {
            return false;
        }

        out.reserve_exact(zstd_safe::compress_bound(value.len()));
        let start = out.len() as u64;
        let mut end = Cursor::new(&mut *out);
        end.set_position(start);

        let compress = |context: &mut CCtx| context.compress_with_cdict(&mut end, value, &self.compressor);
        let result = self.sampled(Work::Compress, || COMPRESSOR.with_borrow_mut(compress));
        result.is_ok() && (self.is_forced || out.len() <= value.len() - value.len() / 8)
    }

    /// Replaces `out` with the value of `length` bytes that this dictionary compressed to `frame`.
    pub fn decompress(&self, frame: &[u8], length: usize, out: &mut Vec<u8>) {
        out.clear();
        // zstd copies faster if it may write past the end.
        out.reserve_exact(length + 64);
        let decompress = |context: &mut DCtx| context.decompress_using_ddict(out, frame, &self.decompressor);
        let result = self.sampled(Work::Decompress, || DECOMPRESSOR.with_borrow_mut(decompress));
        assert_eq!(result, Ok(length), "a compressed value is corrupt");
    }

    #[inline]
    fn sampled<T>(&self, work: Work, run: impl FnOnce() -> T) -> T {
        let Some(usage) = &self.usage else { return run() };
        let calls = CALLS.with(|calls| calls[work as usize].replace(calls[work as usize].get() + 1));
        if calls % TIMED_INTERVAL == TIMED_INTERVAL / 2 { usage.timed(work, TIMED_INTERVAL, run) } else { run() }
    }
}

impl Drop for Dictionary {
    fn drop(&mut self) {
        if let Some((budget, namespace)) = self.charge.get() {
            budget.discharge_unsettled(*namespace, pages_for(self.bytes()));
        }
        if let Some(usage) = &self.usage {
            usage.dictionaries.fetch_sub(1, Relaxed);
            let before = usage.bytes.fetch_sub(self.bytes() as u64, Relaxed);
            debug_assert!(before >= self.bytes() as u64, "a dictionary is larger than when it was adopted");
        }
    }
}

impl std::fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dictionary").finish_non_exhaustive()
    }
}

#[derive(Clone, Copy)]
pub enum Work {
    Compress,
    Decompress,
    Train,
}

/// The dictionaries and CPU time of one namespace.
#[derive(Debug, Default)]
pub struct Usage {
    cpu_clock: Option<fn() -> Duration>,
    nanos: [AtomicU64; 3],
    dictionaries: AtomicU64,
    trained: AtomicU64,
    bytes: AtomicU64,
}

impl Usage {
    pub fn new(cpu_clock: Option<fn() -> Duration>) -> Usage {
        Usage { cpu_clock, ..Usage::default() }
    }

    pub fn dictionaries(&self) -> u64 {
        self.dictionaries.load(Relaxed)
    }

    /// Counts the CPU time of `run`, `weight` times.
    pub fn timed<T>(&self, work: Work, weight: u64, run: impl FnOnce() -> T) -> T {
        let Some(now) = self.cpu_clock else { return run() };

        // Reading the clock takes about as long as decompressing, so its cost is measured and subtracted.
        let _warm_up = now();
        let first = now();
        let second = now();
        let result = run();
        let end = now();

        let time = end.saturating_sub(second).saturating_sub(second.saturating_sub(first));
        self.nanos[work as usize].fetch_add(time.as_nanos() as u64 * weight, Relaxed);
        result
    }

    pub fn add_to(&self, counters: &mut NamespaceCounters) {
        let stats = &mut counters.compression;
        [stats.compress_ns, stats.decompress_ns, stats.train_ns] =
            self.nanos.each_ref().map(|nanos| nanos.load(Relaxed));
        stats.dictionaries = self.dictionaries();
        stats.trained = self.trained.load(Relaxed);
        stats.dictionary_bytes = self.bytes.load(Relaxed);
        counters.bytes += stats.dictionary_bytes;
    }
}
