//! Reports the effect of compression, and predicts it for the namespaces that do not use it.

use super::Node;
use dcache_engine::NamespaceCounters;
use dcache_protocol::compression::{Compress, CompressionForecast, CompressionStats, ratio};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time after which a request for forecasts starts no further training.
const FORECAST_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time for which a forecast is reused while its namespace keeps its size. The dashboard polls for advice.
const FORECAST_TTL: Duration = Duration::from_secs(30);

/// Approximate memory of an entry beyond its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 20;

/// The recent forecasts by namespace, with their times.
pub(crate) type Forecasts = Mutex<BTreeMap<String, (Duration, CompressionForecast)>>;

impl Node {
    /// Runs one step of training or recompression. Returns `false` if nothing was due.
    pub fn compress_step(&self) -> bool {
        self.engine().compress_step(self.unix_ms())
    }

    /// See [`dcache_engine::Engine::is_full`].
    pub(crate) fn is_full(&self, namespace: dcache_engine::NamespaceId) -> bool {
        self.engine().is_full(namespace, || self.unix_ms())
    }

    /// Compresses a sample of each uncompressed namespace, largest first. Those that do not fit in the time limit are left
    /// for the next call.
    pub fn compression_forecasts(&self) -> Vec<CompressionForecast> {
        let view = self.view();
        let counters = self.engine().stats();
        let begun = self.now();
        let plain = view.namespaces().filter(|(_, spec)| spec.compress == Compress::Off);
        let mut plain: Vec<_> =
            plain.filter_map(|(id, spec)| Some((id, &spec.name, counters.get(usize::from(id.0))?))).collect();
        plain.sort_by_key(|(.., counters)| std::cmp::Reverse(counters.stored_bytes));

        let mut recent = self.forecasts.lock();
        let mut before = std::mem::take(&mut *recent);
        for (id, name, counters) in plain.into_iter().filter(|(.., counters)| counters.items > 0) {
            let original_bytes = counters.original_bytes();
            let is_current = |(at, forecast): &(Duration, CompressionForecast)| {
                begun < *at + FORECAST_TTL && forecast.original_bytes.abs_diff(original_bytes) <= original_bytes / 16
            };
            let forecast = before.remove(name).filter(is_current).or_else(|| {
                let estimate = self.engine().estimate_compression(id, &|| self.now() > begun + FORECAST_TIMEOUT)?;
                let stored_bytes = counters.stored_bytes.saturating_sub(estimate.saved_bytes);
                let overhead = counters.items * ENTRY_OVERHEAD_BYTES;
                let forecast = CompressionForecast {
                    namespace: name.clone(),
                    ratio: ratio(original_bytes, stored_bytes),
                    original_bytes,
                    memory_bytes: counters.stored_bytes + overhead,
                    compressed_memory_bytes: stored_bytes + overhead + estimate.dictionary_bytes,
                };
                Some((begun, forecast))
            });
            recent.extend(forecast.map(|forecast| (name.clone(), forecast)));
        }

        recent.values().map(|(_, forecast)| forecast.clone()).collect()
    }
}

/// Returns a namespace's statistics, unless it neither compresses nor holds compressed values.
pub(super) fn stats_of(mode: Compress, counters: &NamespaceCounters) -> Option<CompressionStats> {
    let own = &counters.compression;
    (mode != Compress::Off || own.items > 0).then(|| CompressionStats {
        ratio: ratio(counters.original_bytes(), counters.stored_bytes),
        original_bytes: counters.original_bytes(),
        compressed_items: own.items,
        dictionaries: own.dictionaries,
        dictionary_bytes: own.dictionary_bytes,
        compress_cpu_us: own.compress_ns / 1000,
        decompress_cpu_us: own.decompress_ns / 1000,
        train_cpu_us: own.train_ns / 1000,
    })
}
