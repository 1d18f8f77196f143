//! `node`: starting one, and looking at those of a cluster.

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand, ValueEnum, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::tls::NodeTls;
use dcache_app::flags::value::duration;
use dcache_protocol::log::LogLevel;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum NodeVerb {
    /// Start a node; with nothing configured it serves this machine at once
    Start(Box<NodeStart>),
    /// Check a node's file and start nothing
    CheckConfig(CheckConfig),
    /// Have nodes read their certificate files again, which they do by themselves once a minute
    Reload(NodeReload),
    /// List the nodes of the cluster
    #[command(visible_alias = "ls")]
    List,
    /// Show one node
    Show(NodeShow),
    /// Show what nodes wrote to their logs, the newest lines of all
    Logs(NodeLogs),
    /// Show what the nodes' logs take, or have them take more or less for a while
    LogLevel(NodeLogLevel),
}

#[derive(Debug, Args)]
pub struct NodeReload {
    /// Only this node [default: all]
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,
}

#[derive(Debug, Args)]
pub struct CheckConfig {
    /// The file
    #[arg(short, long, value_name = "FILE", default_value = "/etc/dcache/node.yaml", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
}

#[derive(Debug, Args)]
pub struct NodeLogs {
    /// Only this node's
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,

    /// Go on with what is written, until interrupted
    #[arg(long)]
    pub follow: bool,

    /// Only lines of the last DUR
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub since: Option<Duration>,

    /// Only lines of this level and above
    #[arg(long, value_name = "LEVEL", default_value = "trace", hide_default_value = true)]
    pub level: LineLevel,

    /// Lines to show, at most; a node keeps 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LineLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

impl LineLevel {
    pub fn level(self) -> LogLevel {
        match self {
            LineLevel::Error => LogLevel::Error,
            LineLevel::Warn => LogLevel::Warn,
            LineLevel::Info => LogLevel::Info,
            LineLevel::Debug => LogLevel::Debug,
            LineLevel::Trace => LogLevel::Trace,
        }
    }
}

#[derive(Debug, Args)]
pub struct NodeLogLevel {
    /// error, warn, info, debug or trace, a list as DCACHE_LOG takes it, or `default` for what it was at the start
    #[arg(value_name = "LEVEL")]
    pub filter: Option<String>,

    /// Only this node
    #[arg(long, value_name = "NODE", requires = "filter", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,

    /// For how long, 24h at most
    #[arg(long = "for", value_name = "DUR", default_value = "10m", value_parser = duration)]
    pub lasts: Duration,
}

#[derive(Debug, Args)]
pub struct NodeStart {
    /// Read node.yaml; flags beat it
    #[arg(short, long, env = "DCACHE_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,

    /// Name, unique in the cluster [default: the host's name]
    #[arg(long, env = "DCACHE_NAME", value_name = "NAME")]
    pub name: Option<String>,

    /// Zone, for spreading
    #[arg(long, env = "DCACHE_ZONE", value_name = "ZONE")]
    pub zone: Option<String>,

    /// Door for any Redis client [default: 127.0.0.1:6379]
    #[arg(long, env = "DCACHE_GATEWAY", value_name = "HOST:PORT")]
    pub gateway: Option<String>,

    /// Door for cluster-aware Redis clients [default: 127.0.0.1:7400]
    #[arg(long, env = "DCACHE_LISTEN", value_name = "HOST:PORT")]
    pub listen: Option<String>,

    /// Door of the control API and of /metrics [default: 127.0.0.1:7401]
    #[arg(long, env = "DCACHE_CONTROL", value_name = "HOST:PORT")]
    pub control: Option<String>,

    /// Door for other nodes [default: 127.0.0.1:7402]
    #[arg(long, env = "DCACHE_PEERS", value_name = "HOST:PORT")]
    pub peers: Option<String>,

    /// Door for clients of memcached's text protocol [default: none]
    #[arg(long, env = "DCACHE_MEMCACHED", value_name = "HOST:PORT")]
    pub memcached: Option<String>,

    /// Host that clients and other nodes are told, when it is not the address listened on
    #[arg(long, env = "DCACHE_ANNOUNCE", value_name = "HOST")]
    pub announce: Option<String>,

    /// Memory for entries, for example 2GiB or 40% [default: 25%]
    #[arg(long, env = "DCACHE_MEMORY", value_name = "SIZE")]
    pub memory: Option<String>,

    /// Share of the slots relative to other nodes, 1 to 10000 [default: 100]
    #[arg(long, env = "DCACHE_WEIGHT", value_name = "N")]
    pub weight: Option<u32>,

    /// Threads for clients [default: one a core]
    #[arg(long, env = "DCACHE_WORKERS", value_name = "N")]
    pub workers: Option<usize>,

    /// Peers door of a node of the cluster to join; may be repeated
    #[arg(long, env = "DCACHE_JOIN", value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Vec<String>,

    /// To join a cluster whose links are encrypted: the file with what `dcache cluster token create` printed
    #[arg(long, env = "DCACHE_JOIN_TOKEN_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub token_file: Option<PathBuf>,

    /// Where identity and agreed metadata are kept [default: a folder named after the node]
    #[arg(long, env = "DCACHE_DATA_DIR", value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,

    /// Serve other machines without a login, and nodes and operators without encryption: on a network you trust
    #[arg(long, env = "DCACHE_INSECURE", value_parser = FalseyValueParser::new())]
    pub insecure: bool,

    /// At the first start, the password of the user `default`: the one line of this file
    #[arg(long, env = "DCACHE_PASSWORD_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub password_file: Option<PathBuf>,

    /// Allow DEBUG, with which a client can hold up all others: for test suites
    #[arg(long, env = "DCACHE_DEBUG_COMMANDS", value_parser = FalseyValueParser::new())]
    pub debug_commands: bool,

    /// Check the configuration and start nothing
    #[arg(long)]
    pub check: bool,

    /// Form of the log: auto, text or json; auto is text on a terminal
    #[arg(long, env = "DCACHE_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<String>,

    /// Where events of who changed and was refused what go: file, stderr or off; file is audit.log in the data directory
    #[arg(long, env = "DCACHE_AUDIT", value_name = "WHERE")]
    pub audit: Option<String>,

    /// Send metrics and spans to this OpenTelemetry collector, by OTLP over HTTP, for example http://127.0.0.1:4318
    #[arg(long, env = "DCACHE_OTLP_ENDPOINT", value_name = "URL", value_hint = ValueHint::Url)]
    pub otlp_endpoint: Option<String>,

    /// Time to write keys to disk when the node stops; 0 writes none [default: 30s]
    #[arg(long, env = "DCACHE_PERSIST_WITHIN", value_name = "DUR")]
    pub persist_within: Option<String>,

    /// Seal keys on disk with the key from file:PATH, env:NAME or command:LINE; repeat it for the previous key
    #[arg(long, env = "DCACHE_PERSIST_KEY", value_name = "WHERE")]
    pub persist_key: Vec<String>,

    #[command(flatten)]
    pub tls: NodeTls,
}

#[derive(Debug, Args)]
pub struct NodeShow {
    /// The node's name
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,
}
