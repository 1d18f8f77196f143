//! The features that a seed switches on.
//!
//! Each seed enables a random subset and leaves the rest off, because a run with everything on rarely gets deep into
//! any one state.

use dcache_sim::random::Random;
use std::fmt;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident: $per_mille:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        /// Every feature, with the share of seeds that enable it.
        pub const FEATURES: &[(Feature, u64)] = &[$((Feature::$name, $per_mille),)*];
    };
}

features! {
    Replicas: 800,
    Strong: 500,
    MinInSync: 200,
    Unreplicated: 100,
    ReplicaReads: 150,
    Persistence: 400,
    Compression: 150,
    Pinning: 150,
    Eviction: 150,
    /// A namespace without eviction that reaches its memory limit.
    MemoryLimit: 200,

    Expiry: 400,
    HashTags: 300,
    Resp3: 300,
    Flushes: 150,
    Pipelines: 500,
    Transactions: 600,
    Watches: 350,
    Scripts: 600,
    ScriptTimeLimit: 150,
    Blocking: 300,

    Scans: 300,
    Subscribers: 300,
    KeyEvents: 250,
    Tracking: 300,
    Wait: 300,

    Switchovers: 300,
    Moves: 250,
    Joins: 200,
    ReplicaChanges: 200,
    Restarts: 250,
    FullStops: 250,

    Crashes: 400,
    FullCrashes: 150,
    Pauses: 250,
    Isolation: 250,
    LinkCuts: 250,
    PacketLoss: 200,

    // New features go last, so that the others keep their seeds.
    /// TTLs of hash fields. They are too long to expire during a run, or have passed already.
    FieldTtls: 400,
    /// `RESTORE`, `DBSIZE`, `FLUSHALL` and the commands that describe a value.
    RareCommands: 400,
    /// `EVAL_RO`, `EVALSHA` and `EVALSHA_RO`.
    ScriptVariants: 400,
    /// Bursts of units from several clients at once.
    Concurrent: 500,
    /// Requests on the memcached port, if the run has keys for strings or counters.
    Memcached: 500,
    /// The subscriber connects to a cluster port.
    ClusterSubscriber: 400,
    /// The tracking client receives its invalidations on a second connection, to any gateway.
    Redirects: 400,
    /// The tracking client also caches reads other than `DUMP`, including blocking ones.
    TrackedReads: 600,
    /// A complete `SCAN` in one call, wherever `KEYS` may appear.
    WholeScans: 400,
    /// Pairs of writes that return a watched key to its earlier value.
    Reverts: 500,
    /// Incidents wait for an atomic request that is in progress.
    MidRequest: 500,
    /// Collections with up to hundreds of elements, which are replicated and fetched in part.
    LargeValues: 300,
    /// The tracking client uses `OPTIN`, and sends `CLIENT CACHING YES` before each read.
    OptIn: 400,
    /// The tracking client's reads may be in a transaction or a script.
    NestedReads: 500,
    /// Rebalances that split the partitions.
    Splits: 300,
    /// The cluster starts with a single partition.
    OnePartition: 100,
    /// Most keys are in one of two groups, which pin rules keep in one slot each.
    PinRules: 250,
    /// Longer pipelines, all of whose units a gateway can forward together.
    Runs: 500,
    /// Bursts of such pipelines, most of them through one gateway.
    SharedRounds: 500,
    /// Pipelines of a user whose ACL denies some keys and commands.
    Users: 300,
    /// A switchover takes one partition at a time, so a request can meet both parked and open ones on a node.
    GradualSwitchovers: 500,
    /// Nodes have one to three replication streams to each peer, so the messages of partitions overtake each other.
    Streams: 300,
    /// Persistence uses the write log, and checkpoints happen between incidents.
    WriteLog: 500,
    /// A crash is also a power failure, if there is a write log.
    PowerFailures: 500,
    /// The last node that an incident has stopped returns minutes late, after every time limit of a recovery.
    LongOutages: 100,
    /// A pipeline reaches its node in several pieces, so that requests arrive while earlier ones are in progress.
    Fragments: 400,
    /// Several blocked clients, and a sequence of units on their keys.
    Waiters: 400,
    /// Commands that take any number of keys also name hundreds of absent ones.
    WideCommands: 300,
    /// Pipelines of 100 single-key commands.
    LongPipelines: 200,
    /// More than 100 clients block on one key.
    Crowds: 100,
    /// The slow log records every request.
    SlowLog: 200,
    /// A client runs `MONITOR`.
    Monitor: 200,
    /// Transactions that load the script which they call.
    ScriptsLoadedInTransactions: 300,
    /// Strings that fill a large part of their namespace.
    HugeValues: 200,
    /// A node that has restarted takes its partitions back.
    Failback: 500,
    /// One client reads a few keys in a pipeline, while another writes them in the opposite order.
    RacingReads: 500,
    /// Values move between keys often, and in parts of a few bytes or kilobytes.
    SmallParts: 400,
    /// Consumers that block on several keys with short timeouts, while elements arrive.
    ImpatientConsumers: 150,
}

impl Feature {
    /// Returns the name under which a run counts the uses of this feature.
    pub fn counter(self) -> String {
        format!("feature: {self:?}")
    }
}

/// A set of features.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Features(u128);

impl Features {
    pub fn from_seed(seed: u64) -> Features {
        let mut random = Random::new(seed ^ 0x6665_6174);
        let enabled = FEATURES.iter().filter(|(_, per_mille)| random.chance(*per_mille));

        Features(enabled.map(|(feature, _)| 1 << *feature as u32).sum())
    }

    /// Parses a list in the format that `Debug` prints.
    pub fn parse(list: &str) -> Features {
        let bit = |name: &str| {
            let found = FEATURES.iter().find(|(feature, _)| format!("{feature:?}") == name);
            1 << found.unwrap_or_else(|| panic!("there is no feature {name:?}")).0 as u32
        };

        Features(list.split_terminator(',').map(bit).fold(0, |all, bit| all | bit))
    }

    pub fn has(self, feature: Feature) -> bool {
        self.0 & (1 << feature as u32) != 0
    }

    pub fn without(self, feature: Feature) -> Features {
        Features(self.0 & !(1 << feature as u32))
    }

    pub fn iter(self) -> impl Iterator<Item = Feature> + Clone {
        FEATURES.iter().map(|(feature, _)| *feature).filter(move |feature| self.has(*feature))
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.iter().map(|feature| format!("{feature:?}")).collect();
        f.write_str(&names.join(","))
    }
}
