//! Releases side by side: what a build can say and read, as one number, the *level*.
//!
//! A release that adds to what nodes say to each other, or to what the metadata holds, raises [`LEVEL`]. Every node registers
//! with its own; the cluster's is the lowest of its nodes', and never goes down. Nothing of a higher level is said or agreed on
//! before the cluster is there. So nodes of one release and of the next work side by side, one may go back to the older one
//! as long as any node still runs it, and a node that is too old for what was agreed is refused with a reason.

/// What this build can say and read.
pub const LEVEL: u16 = 4;

/// From which on values may be collections, which copies are told in their own words.
pub const COLLECTIONS: u16 = 2;

/// From which on a namespace can be pinned.
pub const PLACEMENT: u16 = 2;

/// From which on there are libraries of functions.
pub const FUNCTIONS: u16 = 2;

/// From which on links that carry clients' data name whom they are meant for.
pub const ADDRESSED: u16 = 3;

/// From which on a node that came back can ask for what it served before.
pub const FAILBACK: u16 = 3;

/// From which on requests can ask for nodes that act by an epoch.
pub const EPOCHS: u16 = 3;

/// From which on copies are told of changed parts of strings.
pub const SPLICES: u16 = 3;

/// From which on a copy says by which agreement it acts.
pub const ACKS_CONFIG_VERSION: u16 = 3;

/// From which on there are users, and requests of scripts say whose they are.
pub const USERS: u16 = 3;

/// From which on links between nodes can be encrypted.
pub const SECURE_LINKS: u16 = 3;

/// From which on entries can have tags, which can be invalidated.
pub const TAGS: u16 = 3;

/// From which on a namespace can keep what has expired for a while.
pub const GRACE: u16 = 3;

/// From which on nodes tell each other which keys are asked for and held, and what is in their logs.
pub const USAGE: u16 = 3;

/// From which on a node says how long another one's request took there.
pub const SERVED_TIMES: u16 = 3;

/// From which on keys can be written to disk, and partitions go on from there.
pub const PERSIST: u16 = 3;

/// From which on the cluster agrees on settings.
pub const SETTINGS: u16 = 3;

/// From which on nodes can be asked to start again.
pub const RESTARTS: u16 = 3;

/// From which on nodes answer `INFO` for each other's clients.
pub const CLUSTER_WIDE_INFO: u16 = 3;

/// From which on snapshots can be made.
pub const SNAPSHOTS: u16 = 3;

/// From which on a copy that was read from disk is compared with its primary.
pub const COMPARES: u16 = 3;

/// From which on a forwarded request can say which client writes, for `NOLOOP`.
pub const WRITERS: u16 = 3;

/// The first level at which the failure timeout may differ from the default.
pub const FAILURE_TIMEOUT: u16 = 4;

/// The lowest level that this build still speaks.
pub const LEVEL_OLDEST: u16 = 1;

/// The level of nodes that do not say theirs.
pub fn level_first() -> u16 {
    1
}
