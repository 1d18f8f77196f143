//! Protocol levels, which let nodes of different releases run in one cluster.
//!
//! A release that extends the peer protocol or the metadata raises [`LEVEL`]. Each node registers with its own level.
//! The cluster's level is the lowest among its nodes and never decreases. A feature is not used in messages or in the
//! metadata log until the cluster has reached its level.
//!
//! Consecutive releases can therefore run side by side, and a node can be downgraded as long as some node still runs
//! the older release. A node whose level is below the cluster's is rejected with an explanation.
//!
//! No running node is below [`LEVEL_OLDEST`], so messages between nodes depend only on the levels above it. The
//! cluster's level can still be lower: a cluster that starts from old data directories keeps its level until every
//! member has registered again. The lower constants decide how its log replays and which commands its metadata accepts.
//! Level numbers are stored on disk, and must never change.

/// The highest protocol level that this build supports.
pub const LEVEL: u16 = 11;

/// The lowest protocol level of a node that may run beside this build: that of the previous release, 0.3.0.
pub const LEVEL_OLDEST: u16 = 10;

/// The first level at which a namespace can be pinned.
pub const PLACEMENT: u16 = 2;

/// The first level that supports function libraries.
pub const FUNCTIONS: u16 = 2;

/// The first level that supports users.
pub const USERS: u16 = 3;

/// The first level at which peer connections can be encrypted.
pub const SECURE_LINKS: u16 = 3;

/// The first level that supports tags and invalidation by tag.
pub const TAGS: u16 = 3;

/// The first level at which a namespace can have a stale-while-revalidate window.
pub const GRACE: u16 = 3;

/// The first level at which keys can be persisted and partitions recovered from disk.
pub const PERSIST: u16 = 3;

/// The first level at which settings are stored in the metadata log.
pub const SETTINGS: u16 = 3;

/// The first level that supports rolling restarts.
pub const RESTARTS: u16 = 3;

/// The first level that supports snapshots, with one file per partition.
pub const SNAPSHOTS: u16 = 3;

/// The first level at which the failure timeout may differ from the default.
pub const FAILURE_TIMEOUT: u16 = 4;

/// The first level at which nodes record flushes on disk, so that a missing file no longer implies a flush, and at
/// which a partition can be recovered from disk after its last in-sync node was replaced or removed.
pub const RECORDED_FLUSHES: u16 = 5;

/// The first level at which the metadata tracks the invalidation clock.
pub const INVALIDATION_CLOCK: u16 = 5;

/// The first level at which nodes can record incidents, such as lost keys, as cluster events.
pub const INCIDENTS: u16 = 5;

/// The first level at which the zone and weight of a member can change.
pub const ZONE_CHANGES: u16 = 5;

/// The first level at which the operation history always retains the last successful snapshot.
pub const LAST_SNAPSHOT: u16 = 5;

/// The first level at which a partition's configuration lists the members that have just left its in-sync set.
pub const DEPARTURES: u16 = 5;

/// The first level at which a prefix or database 0 can be pinned.
pub const PINNED_PREFIXES: u16 = 6;

/// The first level at which a namespace can restrict eviction to keys with a TTL.
pub const EVICTION_SCOPE: u16 = 7;

/// The first level at which an operation can change the replica count or a node's zone.
pub const LAYOUT_CHANGES: u16 = 8;

/// The first level that supports `dcache apply`.
pub const APPLY: u16 = 8;

/// The first level at which a namespace can be compressed.
pub const COMPRESSION: u16 = 9;

/// The first level at which a namespace can be read from a replica in the client's zone.
pub const ZONE_READS: u16 = 9;

/// The first level at which a partition counts its switchovers, which tells them apart from failovers.
pub const COUNTED_SWITCHOVERS: u16 = 10;

/// The first level at which keys can be pinned by a pattern.
pub const PIN_RULES: u16 = 10;

/// The first level at which a move does not start if its operation was paused or cancelled after it was proposed.
pub const STRICT_PAUSES: u16 = 10;

/// The first level at which the partitions of a running cluster can be split.
pub const PARTITION_SPLITS: u16 = 10;

/// The first level at which a namespace can have a write log.
pub const WRITE_LOG: u16 = 10;

/// The first level at which the metadata records sources.
pub const SOURCES: u16 = 10;

/// The first level at which namespaces inherit settings, data is distinct from cached values, and clusters secure
/// themselves.
pub const SAFE_DEFAULTS: u16 = 11;

/// The first level at which a node can be polled for the keys of a blocking pop, stamps every strong write, and moves a
/// value in parts.
pub const ONE_SERVER: u16 = 11;

/// Returns the level assumed for a node that does not report one.
pub fn level_first() -> u16 {
    1
}
