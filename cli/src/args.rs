//! The top of the command line: the global flags and the list of verbs; each noun's flags are in a file of their own here.
//! Parsing, `--help`, `completions/` and `man/` all come from these; the examples and the groups of the top help page are in
//! `help.rs`.
//!
//! Rules: noun then verb, bare verbs for what is typed a hundred times a day; a flag means the same everywhere; short flags
//! only for `-o -f -n -c -q -v -y -w`. A verb that does not work yet is not here.

pub mod bundle;
pub mod cert;
pub mod cluster;
pub mod config;
pub mod context;
pub mod data;
pub mod keys;
pub mod manual;
pub mod metrics;
pub mod namespace;
pub mod node;
pub mod observe;
pub mod operation;
pub mod rebalance;
pub mod snapshot;
pub mod token;
pub mod user;

use self::bundle::BundleVerb;
use self::cert::Cert;
use self::cluster::ClusterVerb;
use self::config::ConfigVerb;
use self::context::ContextVerb;
use self::data::{Del, Exists, Get, Incr, Invalidate, Mget, Scan, Set, Ttl};
use self::keys::KeysVerb;
use self::manual::{Completions, Help, Man};
use self::metrics::MetricsVerb;
use self::namespace::NamespaceVerb;
use self::node::NodeVerb;
use self::observe::{Doctor, EventsArgs, SlowLog, StatsArgs, Top, TraceArgs};
use self::operation::OpVerb;
use self::rebalance::Rebalance;
use self::snapshot::SnapshotVerb;
use self::token::{LoginArgs, TokenVerb};
use self::user::UserVerb;
use clap::{Parser, Subcommand};
use dcache_app::flags::Global;
use dcache_bulk::args::{ExportArgs, Import};
use dcache_bulk::bench::args::Bench;

/// A distributed cache that speaks the Redis protocol: nodes, clusters and the data in them.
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
    /// Print the value of a key, exactly its bytes
    Get(Get),
    /// Get many keys at once
    Mget(Mget),
    /// Set a key to a value, the bytes of stdin or those of a file
    Set(Set),
    /// Delete keys, or all keys that match a pattern
    Del(Del),
    /// End all values with a tag, under keys that begin alike, or under keys, on all nodes at once
    Invalidate(Invalidate),
    /// Tell whether keys exist
    Exists(Exists),
    /// Show or change how long a key has to live
    Ttl(Ttl),
    /// Add to the number a key holds, 0 if it does not exist
    Incr(Incr),
    /// List keys
    Scan(Scan),
    /// Bring the keys of a file that Redis, Valkey or KeyDB saved, or of rows of text
    Import(Import),
    /// Write all keys into a file that Redis and Valkey load, or as rows of text
    Export(ExportArgs),
    /// Start a node on this machine, list and show nodes
    #[command(subcommand, disable_help_subcommand = true)]
    Node(NodeVerb),
    /// Form, watch, grow, shrink and take down clusters
    #[command(subcommand, disable_help_subcommand = true)]
    Cluster(ClusterVerb),
    /// Give every node its share: plan, look, apply, watch
    Rebalance(Box<Rebalance>),
    /// Long work the cluster does: list, watch, pause, cancel
    #[command(subcommand, disable_help_subcommand = true)]
    Op(OpVerb),
    /// All keys of the cluster in a folder, and back
    #[command(subcommand, disable_help_subcommand = true)]
    Snapshot(SnapshotVerb),
    /// Policies of sets of keys: eviction, memory, time to live
    #[command(subcommand, disable_help_subcommand = true)]
    Namespace(NamespaceVerb),
    /// Who may log in, and what each may do
    #[command(subcommand, disable_help_subcommand = true)]
    User(UserVerb),
    /// Log in once, for the commands of some hours
    Login(LoginArgs),
    /// Forget that login, here and in the cluster
    Logout,
    /// Passwords for programs, made by the cluster, with an end
    #[command(subcommand, disable_help_subcommand = true)]
    Token(TokenVerb),
    /// Certificates by which the nodes of a cluster know each other
    #[command(subcommand, disable_help_subcommand = true)]
    Cert(Cert),
    /// Which keys are asked for most, are largest, and what they are like
    #[command(subcommand, disable_help_subcommand = true)]
    Keys(KeysVerb),
    /// Figures of the cluster or of one node
    Stats(StatsArgs),
    /// Requests that took long or were large, of all nodes
    Slowlog(SlowLog),
    /// Requests as they are answered, of all nodes: by client, key, or how long they take
    Trace(TraceArgs),
    /// What happened to the cluster, oldest first
    Events(EventsArgs),
    /// What Prometheus and Grafana need: metrics, scrape section, alert rules, dashboard
    #[command(subcommand, disable_help_subcommand = true)]
    Metrics(MetricsVerb),
    /// What is wrong with the cluster, why that matters, and what to do
    Doctor(Doctor),
    /// What more memory, less memory or longer times to live would bring
    Advise,
    /// What to send along when asking for help
    #[command(subcommand, disable_help_subcommand = true)]
    Bundle(BundleVerb),
    /// The live dashboard
    Top(Top),
    /// Put load on the cluster, and tell how long clients wait
    Bench(Bench),
    /// Settings of the cluster, which hold on all nodes: read, change, take back
    #[command(subcommand, disable_help_subcommand = true)]
    Config(ConfigVerb),
    /// Named clusters in the config file
    #[command(subcommand, disable_help_subcommand = true, visible_alias = "ctx")]
    Context(ContextVerb),
    /// Completions for a shell
    Completions(Completions),
    /// Manual pages
    Man(Man),
    /// Versions of this program and of the node it talks to
    Version,
    /// Help on a command or a topic
    Help(Help),
}
