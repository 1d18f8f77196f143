//! The top of the command line: the global flags and the list of verbs; each noun's flags are in a file of their own here.
//! Parsing, `--help`, `completions/` and `man/` all come from these; the examples and the groups of the top help page are in
//! `help.rs`.
//!
//! Rules: noun then verb, bare verbs for what is typed a hundred times a day; a flag means the same everywhere; short flags
//! only for `-o -f -n -c -q -v -y -w`. A verb that does not work yet is not here.

pub mod bench;
pub mod bundle;
pub mod cert;
pub mod cluster;
pub mod config;
pub mod context;
pub mod data;
pub mod figures;
pub mod keys;
pub mod manual;
pub mod metrics;
pub mod namespace;
pub mod node;
pub mod operation;
pub mod rebalance;
pub mod snapshot;
pub mod tls;
pub mod token;
pub mod transfer;
pub mod user;
pub mod value;

use self::bench::Bench;
use self::bundle::BundleVerb;
use self::cert::Cert;
use self::cluster::ClusterVerb;
use self::config::ConfigVerb;
use self::context::ContextVerb;
use self::data::{Del, Exists, Get, Incr, Invalidate, Mget, Scan, Set, Ttl};
use self::figures::{Doctor, EventsArgs, SlowLog, StatsArgs, Top, TraceArgs};
use self::keys::KeysVerb;
use self::manual::{Completions, Help, Man};
use self::metrics::MetricsVerb;
use self::namespace::NamespaceVerb;
use self::node::NodeVerb;
use self::operation::OpVerb;
use self::rebalance::Rebalance;
use self::snapshot::SnapshotVerb;
use self::tls::TrustFlags;
use self::token::{LoginArgs, TokenVerb};
use self::transfer::{ExportArgs, Import};
use self::user::UserVerb;
use self::value::duration;
use crate::complete;
use clap::builder::FalseyValueParser;
use clap::{Args, Parser, Subcommand, ValueEnum, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use std::path::PathBuf;
use std::time::Duration;

/// A distributed cache that speaks the Redis protocol: nodes, clusters and the data in them.
#[derive(Debug, Parser)]
#[command(name = "dcache", version = dcache_protocol::VERSION, disable_help_subcommand = true, max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub verb: Option<Verb>,
}

/// Flags every verb takes.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Named cluster of the config file; environment: DCACHE_CONTEXT
    #[arg(short, long, global = true, value_name = "NAME", add = ArgValueCandidates::new(complete::contexts))]
    pub context: Option<String>,

    /// Control door of any node, instead of a context; may be repeated; environment: DCACHE_ENDPOINTS
    #[arg(long = "endpoint", global = true, value_name = "HOST:PORT", value_hint = ValueHint::Hostname)]
    pub endpoints: Vec<String>,

    #[command(flatten)]
    pub trust: TrustFlags,

    /// User to log in as; environment: DCACHE_USER
    #[arg(long, global = true, value_name = "NAME")]
    pub user: Option<String>,

    /// File with the user's password in one line; environment: DCACHE_PASSWORD_FILE
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub password_file: Option<PathBuf>,

    /// File with a token instead, which you alone can read; environment: DCACHE_TOKEN_FILE
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub token_file: Option<PathBuf>,

    /// How answers are printed; `help` lists the columns and fields of this command
    #[arg(short, long, global = true, env = "DCACHE_OUTPUT", value_name = "FORMAT", default_value = "table")]
    pub output: Format,

    /// Leave out the header line of tables
    #[arg(long, global = true)]
    pub no_headers: bool,

    /// Only these columns of a table, in this order
    #[arg(long, global = true, value_name = "A,B", value_delimiter = ',')]
    pub columns: Vec<String>,

    /// How long to wait for an answer, as 500ms, 10s or 2m
    #[arg(long, global = true, env = "DCACHE_TIMEOUT", value_name = "DUR", default_value = "10s", value_parser = duration)]
    pub timeout: Duration,

    /// Answer yes to ordinary questions
    #[arg(short, long, global = true, env = "DCACHE_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,

    /// Confirm what is severe by the name it asks for, where nobody can be asked
    #[arg(long, global = true, value_name = "NAME")]
    pub confirm: Option<String>,

    /// Never ask; a question that would be needed is exit code 2
    #[arg(long, global = true, env = "DCACHE_NO_INPUT", value_parser = FalseyValueParser::new())]
    pub no_input: bool,

    /// Only data and errors
    #[arg(short, long, global = true)]
    pub quiet: bool,

    /// Tell each request and how long it took; twice: bodies too
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,

    /// Colours; also NO_COLOR, CLICOLOR_FORCE and TERM=dumb, which the flag beats
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: Colour,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned columns for people
    Table,
    /// A table with more columns
    Wide,
    /// One JSON object
    Json,
    Yaml,
    /// One JSON object a line
    Ndjson,
    /// Names only, one a line
    Name,
    /// Lists the columns and fields of this command
    Help,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Colour {
    Auto,
    Always,
    Never,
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
