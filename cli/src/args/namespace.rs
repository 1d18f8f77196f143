//! Arguments of `dcache namespace`, which manages the policies for groups of keys.

use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Args, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::{
    INHERIT, Maybe, OrInherit, maybe_duration, maybe_percent, maybe_replicas, maybe_size, persist, tag_rule, words,
    words_or_inherit,
};
use dcache_protocol::compression::Compress;
use dcache_protocol::namespace::{MAXMEMORY_POLICIES, Reads, StrongRead};
use dcache_protocol::{Consistency, Eviction, EvictionScope, Persist, Placement};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub enum NamespaceVerb {
    /// List namespaces and their statistics
    #[command(visible_alias = "ls")]
    List,
    /// Show a namespace's policy and statistics
    #[command(aliases = ["get", "describe"])]
    Show(NamespaceName),
    /// Create a namespace, or update the properties that the flags specify
    ///
    /// Consistency, eviction, persistence and tag rules are inherited from the enclosing namespace unless they are set.
    #[command(aliases = ["create", "add", "update"])]
    Set(Box<NamespaceSet>),
    /// Edit a namespace in your editor
    Edit(NamespaceName),
    /// Delete a namespace; its keys move to the next matching namespace, or to `default`
    #[command(aliases = ["remove", "rm"])]
    Delete(NamespaceDelete),
}

#[derive(Debug, Args)]
pub struct NamespaceName {
    /// Name of the namespace
    #[arg(add = ArgValueCandidates::new(candidates::namespaces))]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct NamespaceSet {
    /// Name of the namespace
    #[arg(required_unless_present = "file", add = ArgValueCandidates::new(candidates::namespaces))]
    pub name: Option<String>,

    /// Match keys with this literal prefix; it is not a pattern
    #[arg(long, value_name = "TEXT", conflicts_with = "database")]
    pub prefix: Option<String>,

    /// Match keys in this numbered database, 1 to 15
    #[arg(long, alias = "db", value_name = "N")]
    pub database: Option<u16>,

    /// Eviction policy; `auto` selects one automatically, and `none` rejects writes when memory is full; Redis's
    /// names, such as allkeys-lru, also set --evict; `default` inherits it
    #[arg(long, value_name = "POLICY", value_parser = policies())]
    pub eviction: Option<String>,

    /// Keys that may be evicted: `cached` values but no data, only `expiring` keys as with Redis's volatile policies, or
    /// `all`; `default` inherits it
    #[arg(long, value_name = "KEYS", value_parser = words_or_inherit(EvictionScope::ALL, EvictionScope::name))]
    pub evict: Option<OrInherit<EvictionScope>>,

    /// Compress strings in memory with trained dictionaries; `dcache advise` predicts the gain
    #[arg(long, value_name = "MODE", value_parser = words(Compress::ALL, Compress::name))]
    pub compress: Option<Compress>,

    /// Memory limit on each node, such as 512MiB; `none` for no limit
    #[arg(long, value_name = "SIZE", value_parser = maybe_size)]
    pub memory_max: Option<Maybe>,

    /// Memory on each node that other namespaces cannot take from this one; `none` for no minimum
    #[arg(long, value_name = "SIZE", value_parser = maybe_size)]
    pub memory_min: Option<Maybe>,

    /// TTL for writes that do not specify one; `none` for no default
    #[arg(long, value_name = "DUR", value_parser = maybe_duration)]
    pub default_ttl: Option<Maybe>,

    /// Maximum TTL; longer TTLs are capped to it; `none` for no limit
    #[arg(long, value_name = "DUR", value_parser = maybe_duration)]
    pub max_ttl: Option<Maybe>,

    /// Randomly shorten each TTL by up to this percentage, so that keys do not all expire together; `none` to disable
    #[arg(long, value_name = "PERCENT", value_parser = maybe_percent)]
    pub ttl_jitter: Option<Maybe>,

    /// Stale-while-revalidate window: serve an expired value for this long while one client gets a miss and refreshes
    /// it; `none` to disable
    #[arg(long = "stale-while-revalidate", value_name = "DUR", value_parser = maybe_duration)]
    pub grace: Option<Maybe>,

    /// With --stale-while-revalidate, the time that a client has to refresh a value before another client gets the
    /// miss; `none` for 10s
    #[arg(long, value_name = "DUR", value_parser = maybe_duration)]
    pub lease: Option<Maybe>,

    /// With --stale-while-revalidate, start refreshing a value this long before it expires; `none` to disable
    #[arg(long = "refresh-ahead", value_name = "DUR", value_parser = maybe_duration)]
    pub ahead: Option<Maybe>,

    /// Stale-write protection: drop a write if its key was invalidated after the client's miss; set it to the longest
    /// time from a miss to its write; `none` to disable
    #[arg(long = "fill-guard", value_name = "DUR", value_parser = maybe_duration)]
    pub fills: Option<Maybe>,

    /// Maximum lag of the data source: a value written within this time of its invalidation lives no longer than this;
    /// `none` to disable
    #[arg(long = "source-lag", value_name = "DUR", value_parser = maybe_duration)]
    pub settle: Option<Maybe>,

    /// Rule that derives a tag from a key's name, such as 'page:{id}:*=product:{id}'; may be repeated; `none` removes
    /// all rules, and `default` inherits them
    #[arg(long = "tags", value_name = "RULE", value_parser = tag_rule)]
    pub tags: Vec<String>,

    /// Consistency level: with `strong`, reads are never stale and acknowledged writes survive as long as one in-sync
    /// node does; `eventual` is faster; `default` inherits it
    #[arg(long, value_name = "WORD", value_parser = words_or_inherit(Consistency::ALL, Consistency::name))]
    pub consistency: Option<OrInherit<Consistency>>,

    /// Number of replicas, not counting the primary: 0 to disable replication, or `none` for the cluster's replica
    /// count, which is also the maximum
    #[arg(long, value_name = "N", value_parser = maybe_replicas)]
    pub replicas: Option<Maybe>,

    /// Number of in-sync nodes, including the primary, required to accept a write; `none` for 1
    #[arg(long, value_name = "N", value_parser = maybe_replicas)]
    pub min_in_sync: Option<Maybe>,

    /// Read mode of a strong namespace: `lease` relies on the primary's lease; `confirm` checks with all in-sync
    /// replicas and does not depend on clocks
    #[arg(long, value_name = "WORD", value_parser = words(StrongRead::ALL, StrongRead::name))]
    pub strong_read: Option<StrongRead>,

    /// Read mode of an eventual namespace: read from the `primary` only, also from `any` replica on the gateway's
    /// node, or also from replicas in the gateway's `zone`, within --max-staleness
    #[arg(long, value_name = "WORD", value_parser = words(Reads::ALL, Reads::name))]
    pub reads: Option<Reads>,

    /// Maximum lag of a replica that serves reads, 50ms to 60s; `none` for 200ms
    #[arg(long, value_name = "DUR", value_parser = maybe_duration)]
    pub max_staleness: Option<Maybe>,

    /// In an eventual namespace, let a node that is cut off from the majority keep accepting writes; those writes are
    /// eventually lost
    #[arg(long, value_name = "BOOL")]
    pub minority_writes: Option<bool>,

    /// Placement of the keys: `sharded` across all nodes, or `pinned` to one partition so that scripts and queues need
    /// no round trips between nodes
    #[arg(long, value_name = "WORD", value_parser = words(Placement::ALL, Placement::name))]
    pub placement: Option<Placement>,

    /// When to write keys to disk: with every write (`log`), at an interval such as 15m, only on
    /// a graceful `stop`, or `off`; `default` inherits it
    #[arg(long, value_name = "WHEN", value_parser = persist)]
    pub persist: Option<OrInherit<Persist>>,

    /// Read the complete namespace definition from a file
    #[arg(
        short,
        long,
        value_name = "FILE",
        value_hint = ValueHint::FilePath,
        conflicts_with_all = ["prefix", "database", "eviction", "evict", "compress", "memory_max", "memory_min", "default_ttl", "max_ttl", "ttl_jitter", "grace", "lease", "ahead", "fills", "settle", "tags", "consistency", "replicas", "min_in_sync", "strong_read", "reads", "max_staleness", "minority_writes", "placement", "persist"]
    )]
    pub file: Option<PathBuf>,

    /// Show what would change without making changes
    #[arg(long)]
    pub dry_run: bool,

    /// With --dry-run, exit with code 10 if anything would change
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,
}

#[derive(Debug, Args)]
pub struct NamespaceDelete {
    /// Name of the namespace
    #[arg(add = ArgValueCandidates::new(candidates::namespaces))]
    pub name: String,

    /// Show what would be deleted without making changes
    #[arg(long)]
    pub dry_run: bool,
}

fn policies() -> PossibleValuesParser {
    let redis = MAXMEMORY_POLICIES.map(|(name, ..)| PossibleValue::new(name).hide(true));
    let names = Eviction::ALL.map(Eviction::name).into_iter().chain([INHERIT]);

    PossibleValuesParser::new(names.map(PossibleValue::new).chain(redis))
}
