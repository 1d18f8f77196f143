//! The compression setting of a namespace, its statistics, and the prediction of `dcache advise`.

use serde::{Deserialize, Serialize};

/// The compression mode of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Compress {
    /// New values are stored as they are.
    #[default]
    Off,
    /// Strings are compressed in memory with trained dictionaries, where that saves space.
    Auto,
}

impl Compress {
    /// All compression modes.
    pub const ALL: [Compress; 2] = [Compress::Off, Compress::Auto];

    /// Returns the mode's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Compress::Off => "off",
            Compress::Auto => "auto",
        }
    }
}

/// The effect and cost of compression in one namespace. Times are totals since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompressionStats {
    /// The original size of all keys and values, divided by their stored size.
    pub ratio: f64,
    /// The original size of all keys and values.
    pub original_bytes: u64,
    /// The number of compressed values.
    pub compressed_items: u64,
    /// The number of dictionaries in memory.
    pub dictionaries: u64,
    /// Memory used by the dictionaries.
    pub dictionary_bytes: u64,
    /// CPU time spent compressing, estimated from a sample of the calls.
    pub compress_cpu_us: u64,
    /// CPU time spent decompressing, estimated from a sample of the calls.
    pub decompress_cpu_us: u64,
    /// CPU time spent training dictionaries.
    pub train_cpu_us: u64,
}

impl CompressionStats {
    /// Returns the total CPU time in microseconds.
    pub fn cpu_us(&self) -> u64 {
        self.compress_cpu_us + self.decompress_cpu_us + self.train_cpu_us
    }

    /// Sums the statistics of two nodes, each with its stored bytes. A node without statistics compresses nothing.
    pub(crate) fn sum(parts: [(Option<CompressionStats>, u64); 2]) -> Option<CompressionStats> {
        parts[0].0.or(parts[1].0)?;
        let [a, b] = parts
            .map(|(stats, original_bytes)| stats.unwrap_or(CompressionStats { original_bytes, ..Default::default() }));
        Some(CompressionStats {
            ratio: ratio(a.original_bytes + b.original_bytes, parts[0].1 + parts[1].1),
            original_bytes: a.original_bytes + b.original_bytes,
            compressed_items: a.compressed_items + b.compressed_items,
            dictionaries: a.dictionaries + b.dictionaries,
            dictionary_bytes: a.dictionary_bytes + b.dictionary_bytes,
            compress_cpu_us: a.compress_cpu_us + b.compress_cpu_us,
            decompress_cpu_us: a.decompress_cpu_us + b.decompress_cpu_us,
            train_cpu_us: a.train_cpu_us + b.train_cpu_us,
        })
    }
}

/// Returns a compression ratio, which is 1 for an empty namespace.
pub fn ratio(original_bytes: u64, stored_bytes: u64) -> f64 {
    original_bytes.max(1) as f64 / stored_bytes.max(1) as f64
}

/// The predicted effect of turning compression on in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompressionForecast {
    /// The namespace's name.
    pub namespace: String,
    /// The predicted [`CompressionStats::ratio`].
    pub ratio: f64,
    /// The original size of all keys and values.
    pub original_bytes: u64,
    /// Memory that the entries take now.
    pub memory_bytes: u64,
    /// Memory that the same entries and their dictionaries would take.
    pub compressed_memory_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_includes_nodes_that_compress_nothing() {
        let stats = CompressionStats { original_bytes: 500, ..Default::default() };
        assert_eq!(CompressionStats::sum([(Some(stats), 100), (None, 100)]).map(|sum| sum.ratio), Some(3.0));
        assert_eq!(CompressionStats::sum([(None, 1), (None, 2)]), None);
    }
}
