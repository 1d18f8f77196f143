//! The root of the command line: the global flags and the list of commands.
//!
//! Each command group defines its flags in a submodule. Parsing, `--help`, `completions/` and `man/` are all generated
//! from these definitions. `help.rs` adds the examples and the top-level help page.
//!
//! Commands are written as a noun followed by a verb, except for the most frequently used ones, which are bare verbs. A
//! flag has the same meaning in every command. The only short flags are `-o -f -n -c -q -v -y -w`. Commands that are
//! not implemented are not listed.

pub mod apply;
pub mod bench;
pub mod bundle;
pub mod cert;
pub mod cluster;
pub mod config;
pub mod context;
pub mod data;
pub mod keys;
pub mod layout;
pub mod line;
pub mod manual;
pub mod metrics;
pub mod namespace;
pub mod node;
pub mod observe;
pub mod operation;
pub mod pin;
pub mod rebalance;
pub mod snapshot;
pub mod token;
pub mod user;

use self::bench::Bench;
use self::bundle::BundleVerb;
use self::cert::Cert;
use self::cluster::ClusterVerb;
use self::config::ConfigVerb;
use self::context::ContextVerb;
use self::data::{Del, Exec, Exists, Get, Incr, Invalidate, Mget, Scan, Set, Ttl};
use self::keys::KeysVerb;
use self::manual::{Completions, Help, Man};
use self::metrics::MetricsVerb;
use self::namespace::NamespaceVerb;
use self::node::NodeVerb;
use self::observe::{Doctor, EventsArgs, SlowLog, StatsArgs, Top, TraceArgs};
use self::operation::OpVerb;
use self::pin::PinVerb;
use self::rebalance::Rebalance;
use self::snapshot::SnapshotVerb;
use self::token::{LoginArgs, TokenVerb};
use self::user::UserVerb;
use clap::{Parser, Subcommand};
use dcache_app::flags::Global;
use dcache_postgres::args::SourceVerb;
use dcache_transfer::args::{ExportArgs, Import};

/// A distributed, Redis-compatible cache: run nodes, manage clusters and work with keys.
#[derive(Debug, Parser)]
#[command(name = "dcache", version = dcache_protocol::VERSION, disable_help_subcommand = true, max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Print a string byte for byte, or a collection as a table
    Get(Get),
    /// Get the values of several keys
    Mget(Mget),
    /// Set a key to a value from an argument, stdin or a file
    Set(Set),
    /// Delete keys by name or by pattern
    Del(Del),
    /// Invalidate keys by tag, prefix or name across the cluster
    Invalidate(Invalidate),
    /// Check whether keys exist
    Exists(Exists),
    /// Show or change the TTL of a key
    Ttl(Ttl),
    /// Increment the number stored at a key; a missing key counts as 0
    Incr(Incr),
    /// List keys
    Scan(Scan),
    /// Run any Redis command, with the context's login and TLS
    Exec(Exec),
    /// Import keys from an RDB file, a running Redis server, CSV or NDJSON
    Import(Import),
    /// Export keys as an RDB file for Redis and Valkey, or as CSV or NDJSON
    Export(ExportArgs),
    /// Start a node on this machine, or inspect the cluster's nodes
    #[command(subcommand, disable_help_subcommand = true)]
    Node(NodeVerb),
    /// Create, monitor, scale and destroy clusters
    #[command(subcommand, disable_help_subcommand = true)]
    Cluster(ClusterVerb),
    /// Redistribute partitions evenly across the nodes
    Rebalance(Box<Rebalance>),
    /// List, watch, pause and cancel long-running operations
    #[command(subcommand, disable_help_subcommand = true)]
    Op(OpVerb),
    /// Back up and restore the cluster
    #[command(subcommand, disable_help_subcommand = true)]
    Snapshot(SnapshotVerb),
    /// Manage eviction, memory and TTL policies for groups of keys
    #[command(subcommand, disable_help_subcommand = true)]
    Namespace(NamespaceVerb),
    /// Manage the rules that keep each queue in one partition
    #[command(subcommand, disable_help_subcommand = true)]
    Pin(PinVerb),
    /// Invalidate cached values when rows change in PostgreSQL
    #[command(subcommand, disable_help_subcommand = true)]
    Source(SourceVerb),
    /// Apply namespaces, pin rules, users and settings from files
    Apply(apply::Apply),
    /// Manage users and their permissions
    #[command(subcommand, disable_help_subcommand = true)]
    User(UserVerb),
    /// Log in and save a token for later commands
    Login(LoginArgs),
    /// Log out and revoke the saved token
    Logout,
    /// Show the current user, role and context
    Whoami,
    /// Manage expiring API tokens
    #[command(subcommand, disable_help_subcommand = true)]
    Token(TokenVerb),
    /// Manage the certificates that nodes use for mutual TLS
    #[command(subcommand, disable_help_subcommand = true)]
    Cert(Cert),
    /// Find hot keys and large keys, and analyze the keyspace
    #[command(subcommand, disable_help_subcommand = true)]
    Keys(KeysVerb),
    /// Show statistics for the cluster or one node
    Stats(StatsArgs),
    /// Show slow and large requests from all nodes
    Slowlog(SlowLog),
    /// Trace live requests on all nodes, filtered by client, key or latency
    Trace(TraceArgs),
    /// Show cluster events, oldest first
    Events(EventsArgs),
    /// List metrics, and generate Prometheus and Grafana configuration
    #[command(subcommand, disable_help_subcommand = true)]
    Metrics(MetricsVerb),
    /// Diagnose cluster problems and suggest fixes
    Doctor(Doctor),
    /// Estimate the effect of more memory, less memory or longer TTLs
    Advise,
    /// Collect diagnostics into a support bundle
    #[command(subcommand, disable_help_subcommand = true)]
    Bundle(BundleVerb),
    /// Open the live dashboard
    Top(Top),
    /// Benchmark the cluster's throughput and latency
    Bench(Bench),
    /// Show, change and roll back cluster-wide settings
    #[command(subcommand, disable_help_subcommand = true)]
    Config(ConfigVerb),
    /// Manage the named clusters in the config file
    #[command(subcommand, disable_help_subcommand = true, visible_alias = "ctx")]
    Context(ContextVerb),
    /// Generate shell completions
    #[command(alias = "completion")]
    Completions(Completions),
    /// Show or generate man pages
    Man(Man),
    /// Show the client and server versions
    Version,
    /// Show help for a command or topic
    Help(Help),
}
