//! Per-namespace counters. Each stripe counts under its own lock, which avoids contention, and the counts are summed on
//! request.

/// Statistics of one namespace. Event counts are totals since the engine was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamespaceCounters {
    /// Number of entries, including expired ones that have not been removed yet.
    pub items: u64,
    /// Memory allocated for the entries in bytes, including dead and unused space in their segments.
    pub bytes: u64,
    /// Total size of the keys and values alone, in bytes.
    pub stored_bytes: u64,
    /// Estimate of the part of `bytes` that is protected from eviction because its entries have no expiry.
    pub protected_bytes: u64,
    /// Reads that found the key.
    pub hits: u64,
    /// Reads that did not find the key.
    pub misses: u64,
    /// Values written, including overwrites.
    pub sets: u64,
    /// Entries deleted by commands. Clearing a slot or a database is not counted.
    pub deletes: u64,
    /// Entries evicted to free memory.
    pub evictions: u64,
    /// The evictions that were the last resort of a write, and may have removed an entry that an open request holds.
    pub held_evictions: u64,
    /// Entries removed because they expired.
    pub expirations: u64,
    /// Entries removed because a tag or key prefix was invalidated, plus writes that the fill guard dropped as stale.
    pub invalidations: u64,
    /// Writes rejected for lack of memory.
    pub refused: u64,
    /// Reads that returned a stale value. Included in `hits`.
    pub stale_hits: u64,
    /// Refresh leases granted to readers.
    pub leases: u64,
    /// The effect and cost of compression. `stored_bytes` counts the compressed size, and `bytes` includes the dictionaries.
    pub compression: CompressionCounters,
}

/// Compression statistics of one namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompressionCounters {
    /// Number of compressed values.
    pub items: u64,
    /// Size of those values before compression.
    pub original_bytes: u64,
    /// Size of those values as stored.
    pub compressed_bytes: u64,
    /// Number of dictionaries in memory.
    pub dictionaries: u64,
    /// Memory used by those dictionaries.
    pub dictionary_bytes: u64,
    /// Number of dictionaries put to use since the engine was created.
    pub trained: u64,
    /// CPU time spent compressing, estimated from a sample of the calls.
    pub compress_ns: u64,
    /// CPU time spent decompressing, estimated likewise.
    pub decompress_ns: u64,
    /// CPU time spent sampling values and training dictionaries.
    pub train_ns: u64,
}

impl NamespaceCounters {
    /// Returns the size of the keys and values before compression.
    pub fn original_bytes(&self) -> u64 {
        self.stored_bytes + self.compression.original_bytes - self.compression.compressed_bytes
    }

    pub(crate) fn add(&mut self, other: &NamespaceCounters) {
        self.items += other.items;
        self.bytes += other.bytes;
        self.stored_bytes += other.stored_bytes;
        self.protected_bytes += other.protected_bytes;
        self.hits += other.hits;
        self.misses += other.misses;
        self.sets += other.sets;
        self.deletes += other.deletes;
        self.evictions += other.evictions;
        self.held_evictions += other.held_evictions;
        self.expirations += other.expirations;
        self.invalidations += other.invalidations;
        self.refused += other.refused;
        self.stale_hits += other.stale_hits;
        self.leases += other.leases;
        self.compression.items += other.compression.items;
        self.compression.original_bytes += other.compression.original_bytes;
        self.compression.compressed_bytes += other.compression.compressed_bytes;
    }
}
