//! Protocol levels, which let nodes of different releases run in one cluster.
//!
//! A release that extends the peer protocol or the metadata raises [`LEVEL`]. Each node registers with its own level.
//! The cluster's level is the lowest among its nodes and never decreases. A feature is not used in messages or in the
//! metadata log until the cluster has reached its level.
//!
//! Consecutive releases can therefore run side by side, and a node can be downgraded as long as some node still runs
//! the older release. A node whose level is below the cluster's is rejected with an explanation.

/// The highest protocol level that this build supports.
pub const LEVEL: u16 = 10;

/// The first level at which values may be collections, which have their own replication format.
pub const COLLECTIONS: u16 = 2;

/// The first level at which a namespace can be pinned.
pub const PLACEMENT: u16 = 2;

/// The first level that supports function libraries.
pub const FUNCTIONS: u16 = 2;

/// The first level at which peer connections that carry client data name their intended recipient.
pub const ADDRESSED: u16 = 3;

/// The first level at which a returning node can request failback of its partitions.
pub const FAILBACK: u16 = 3;

/// The first level at which a forwarded request can require a minimum metadata epoch.
pub const EPOCHS: u16 = 3;

/// The first level at which a partial update of a string is replicated as only the changed range.
pub const SPLICES: u16 = 3;

/// The first level at which a replica's acknowledgements include its configuration version.
pub const ACKS_CONFIG_VERSION: u16 = 3;

/// The first level that supports users. Forwarded scripts carry their user from this level on.
pub const USERS: u16 = 3;

/// The first level at which peer connections can be encrypted.
pub const SECURE_LINKS: u16 = 3;

/// The first level that supports tags and invalidation by tag.
pub const TAGS: u16 = 3;

/// The first level at which a namespace can have a stale-while-revalidate window.
pub const GRACE: u16 = 3;

/// The first level at which nodes can query each other's key usage statistics and logs.
pub const USAGE: u16 = 3;

/// The first level at which a reply to a forwarded request can include its processing times.
pub const SERVED_TIMES: u16 = 3;

/// The first level at which keys can be persisted and partitions recovered from disk.
pub const PERSIST: u16 = 3;

/// The first level at which settings are stored in the metadata log.
pub const SETTINGS: u16 = 3;

/// The first level that supports rolling restarts.
pub const RESTARTS: u16 = 3;

/// The first level at which nodes serve `INFO` for each other's clients.
pub const CLUSTER_WIDE_INFO: u16 = 3;

/// The first level that supports snapshots.
pub const SNAPSHOTS: u16 = 3;

/// The first level at which a replica loaded from disk is compared with its primary instead of being copied in full.
pub const COMPARES: u16 = 3;

/// The first level at which a forwarded request can identify the writing client, for `NOLOOP`.
pub const WRITERS: u16 = 3;

/// The first level at which a request ID says whether the request follows an unanswered one from the same client.
pub const ORDERED_RETRIES: u16 = 5;

/// The first level at which the failure timeout may differ from the default.
pub const FAILURE_TIMEOUT: u16 = 4;

/// The first level at which nodes record flushes on disk, so that a missing file no longer implies a flush, and at
/// which a partition can be recovered from disk after its last in-sync node was replaced or removed.
pub const RECORDED_FLUSHES: u16 = 5;

/// The first level at which the metadata tracks the invalidation clock, and invalidated keys have records.
pub const INVALIDATION_CLOCK: u16 = 5;

/// The first level at which nodes can record incidents, such as lost keys, as cluster events.
pub const INCIDENTS: u16 = 5;

/// The first level at which the zone and weight of a member can change.
pub const ZONE_CHANGES: u16 = 5;

/// The first level at which the operation history always retains the last successful snapshot.
pub const LAST_SNAPSHOT: u16 = 5;

/// The first level at which a partition's configuration lists the members that have just left its in-sync set.
pub const DEPARTURES: u16 = 5;

/// The first level at which requests run as rounds across nodes, and partitions log undo data.
pub const ROUNDS: u16 = 6;

/// The first level at which nodes serve `CLIENT LIST` and `CLIENT KILL` for each other's clients.
pub const CLUSTER_WIDE_CLIENTS: u16 = 6;

/// The first level at which a prefix or database 0 can be pinned.
pub const PINNED_PREFIXES: u16 = 6;

/// The first level that supports `MSETEX`, `DELEX`, `DIGEST`, `INCREX`, `XACKDEL`, `XDELEX`, the related options of
/// older commands, and requests with more than 2^20 arguments.
pub const REDIS_8_COMMANDS: u16 = 7;

/// The first level at which a namespace can restrict eviction to keys with a TTL.
pub const EVICTION_SCOPE: u16 = 7;

/// The first level at which an operation can change the replica count or a node's zone.
pub const LAYOUT_CHANGES: u16 = 8;

/// The first level that supports `dcache apply`.
pub const APPLY: u16 = 8;

/// The first level at which a node reports its recent metrics.
pub const HISTORY: u16 = 8;

/// The first level at which a namespace can be compressed, and nodes predict the effect.
pub const COMPRESSION: u16 = 9;

/// The first level at which a replica serves reads that another node of its zone forwards.
pub const ZONE_READS: u16 = 9;

/// The first level at which a full node asks primaries to reject the writes that it would have to replicate.
pub const MEMORY_REPORTS: u16 = 10;

/// The first level at which a node announces that it is busy with a long command.
pub const BUSY_NOTICES: u16 = 10;

/// The first level at which `CLIENT NO-TOUCH` applies to forwarded requests.
pub const FORWARDED_NO_TOUCH: u16 = 10;

/// The lowest protocol level that this build supports.
pub const LEVEL_OLDEST: u16 = 1;

/// Returns the level assumed for a node that does not report one.
pub fn level_first() -> u16 {
    1
}
