//! Arguments of `dcache node`, which starts a node or inspects the nodes of a cluster.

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
    /// Start a node; without any configuration, it serves clients on this machine
    Start(Box<NodeStart>),
    /// Validate a node's configuration file without starting the node
    CheckConfig(CheckConfig),
    /// Reload the nodes' certificate files now; nodes also do this once a minute
    Reload(NodeReload),
    /// List the cluster's nodes
    #[command(visible_alias = "ls")]
    List(NodeListArgs),
    /// Show the details of a node
    #[command(aliases = ["get", "describe"])]
    Show(NodeShow),
    /// Show the most recent log lines from all nodes
    Logs(NodeLogs),
    /// Show or temporarily change the log level
    LogLevel(NodeLogLevel),
    /// Delete the persisted files that a node cannot read, so that their partitions stop waiting for them
    DiscardFiles(NodeDiscardFiles),
}

#[derive(Debug, Args)]
pub struct NodeListArgs {
    /// Refresh at this interval, or every 2s if DUR is omitted
    #[arg(short, long, alias = "follow", value_name = "DUR", num_args = 0..=1, default_missing_value = "2s", value_parser = duration)]
    pub watch: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct NodeDiscardFiles {
    /// Node whose files are permanently unreadable
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    /// Show why the files are unreadable without deleting them
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct NodeReload {
    /// Node to reload [default: all]
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,
}

#[derive(Debug, Args)]
pub struct CheckConfig {
    /// Configuration file to validate
    #[arg(short, long, value_name = "FILE", default_value = "/etc/dcache/node.yaml", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
}

#[derive(Debug, Args)]
pub struct NodeLogs {
    /// Show only this node's log
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,

    /// Same as the NODE argument
    #[arg(long = "node", value_name = "NODE", conflicts_with = "node", add = ArgValueCandidates::new(candidates::nodes))]
    pub node_flag: Option<String>,

    /// Keep printing new lines until interrupted
    #[arg(long, short = 'f', visible_short_alias = 'w', visible_alias = "watch")]
    pub follow: bool,

    /// Show only lines from the last DUR
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub since: Option<Duration>,

    /// Show only lines at this level or above
    #[arg(long, value_name = "LEVEL", default_value = "trace", hide_default_value = true)]
    pub level: LineLevel,

    /// Maximum number of lines to show; each node keeps its last 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LineLevel {
    Error,
    #[value(alias = "warning")]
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
    /// New level: error, warn, info, debug, trace, a filter in DCACHE_LOG syntax, or `default` to restore the startup
    /// level
    #[arg(value_name = "LEVEL")]
    pub filter: Option<String>,

    /// Show or change only this node
    #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,

    /// Duration of the change, up to 24h
    #[arg(long = "for", value_name = "DUR", default_value = "10m", value_parser = duration)]
    pub lasts: Duration,
}

#[derive(Debug, Args)]
pub struct NodeStart {
    /// Read the configuration from a node.yaml file; flags override it
    #[arg(short, long, env = "DCACHE_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,

    /// Read the configuration from a redis.conf or valkey.conf; flags override it
    #[arg(long, env = "DCACHE_REDIS_CONF", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub redis_conf: Option<PathBuf>,

    /// Node name, unique within the cluster [default: the hostname]
    #[arg(long, env = "DCACHE_NAME", value_name = "NAME")]
    pub name: Option<String>,

    /// Availability zone, used to spread replicas
    #[arg(long, env = "DCACHE_ZONE", value_name = "ZONE")]
    pub zone: Option<String>,

    /// Host to listen on; applies to every port that has no host of its own; 0.0.0.0 also needs --announce
    /// [default: 127.0.0.1]
    #[arg(long, env = "DCACHE_BIND", value_name = "HOST")]
    pub bind: Option<String>,

    /// Gateway address, for any Redis client [default: 127.0.0.1:6379]
    #[arg(long, visible_alias = "port", env = "DCACHE_GATEWAY", value_name = "HOST:PORT")]
    pub gateway: Option<String>,

    /// Cluster address, for cluster-aware Redis clients [default: 127.0.0.1:7400]
    #[arg(long, env = "DCACHE_LISTEN", value_name = "HOST:PORT")]
    pub listen: Option<String>,

    /// Control API address, which also serves /metrics [default: 127.0.0.1:7401]
    #[arg(long, env = "DCACHE_CONTROL", value_name = "HOST:PORT")]
    pub control: Option<String>,

    /// Peer address, for connections from other nodes [default: 127.0.0.1:7402]
    #[arg(long, env = "DCACHE_PEERS", value_name = "HOST:PORT")]
    pub peers: Option<String>,

    /// Address for memcached clients [default: none]
    #[arg(long, env = "DCACHE_MEMCACHED", value_name = "HOST:PORT")]
    pub memcached: Option<String>,

    /// Address for Redis Sentinel clients, which are directed to a gateway [default: none]
    #[arg(long, env = "DCACHE_SENTINEL", value_name = "HOST:PORT")]
    pub sentinel: Option<String>,

    /// File containing the password that Sentinel clients must give [default: discovery needs no login]
    #[arg(long, env = "DCACHE_SENTINEL_PASSWORD_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub sentinel_password_file: Option<PathBuf>,

    /// Unix socket for any Redis client [default: none]
    #[arg(long, env = "DCACHE_SOCKET", value_name = "PATH", value_hint = ValueHint::FilePath)]
    pub socket: Option<PathBuf>,

    /// Unix socket for memcached clients [default: none]
    #[arg(long, env = "DCACHE_MEMCACHED_SOCKET", value_name = "PATH", value_hint = ValueHint::FilePath)]
    pub memcached_socket: Option<PathBuf>,

    /// Permissions of the Unix sockets, in octal [default: 600]
    #[arg(long, env = "DCACHE_SOCKET_MODE", value_name = "MODE")]
    pub socket_mode: Option<String>,

    /// Host to advertise to clients and other nodes, if it differs from the listen address
    #[arg(long, env = "DCACHE_ANNOUNCE", value_name = "HOST")]
    pub announce: Option<String>,

    /// Memory limit for cached data, such as 2GiB or 40% [default: 25%]
    #[arg(long, env = "DCACHE_MEMORY", value_name = "SIZE")]
    pub memory: Option<String>,

    /// Relative weight for assigning partitions to this node, 1 to 10000 [default: 100]
    #[arg(long, env = "DCACHE_WEIGHT", value_name = "N")]
    pub weight: Option<u32>,

    /// Number of worker threads that serve clients [default: one per core]
    #[arg(long, env = "DCACHE_WORKERS", value_name = "N")]
    pub workers: Option<usize>,

    /// Join a cluster through a node's peer address; may be repeated
    #[arg(long, env = "DCACHE_JOIN", value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Vec<String>,

    /// File containing a join token from `dcache cluster token create`, to join without the cluster secret
    #[arg(long, visible_alias = "join-token-file", env = "DCACHE_JOIN_TOKEN_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub token_file: Option<PathBuf>,

    /// File containing the secret that lets nodes form and join a cluster; created if it does not exist [default: one that
    /// this account's nodes share]
    #[arg(long, env = "DCACHE_CLUSTER_SECRET_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub cluster_secret_file: Option<PathBuf>,

    /// Directory for the node's identity and the cluster metadata [default: a directory named after the node]
    #[arg(long, env = "DCACHE_DATA_DIR", value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,

    /// Serve remote clients and operators without a login while no password is set; use only on a trusted network
    #[arg(long, env = "DCACHE_ALLOW_ANONYMOUS", value_parser = switch)]
    pub allow_anonymous: bool,

    /// Like --allow-anonymous, and also let any node form or join a cluster, with unencrypted peer connections
    #[arg(long, env = "DCACHE_INSECURE", value_parser = switch)]
    pub insecure: bool,

    /// File containing the password of the `default` user on one line; applies if it has changed since the last start
    #[arg(long, env = "DCACHE_PASSWORD_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub password_file: Option<PathBuf>,

    /// Enable the DEBUG command for test suites; it lets one client block all others
    #[arg(long, env = "DCACHE_DEBUG_COMMANDS", value_parser = switch)]
    pub debug_commands: bool,

    /// Validate the configuration and read the files and keys that it names, without starting the node
    #[arg(long)]
    pub check: bool,

    /// Log format: auto, text or json; auto selects text on a terminal
    #[arg(long, env = "DCACHE_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<String>,

    /// Audit log destination: file, stderr or off; file writes to audit.log in the data directory
    #[arg(long, env = "DCACHE_AUDIT", value_name = "WHERE")]
    pub audit: Option<String>,

    /// Export metrics and spans to this OpenTelemetry collector using OTLP over HTTP, such as http://127.0.0.1:4318
    #[arg(long, env = "DCACHE_OTLP_ENDPOINT", value_name = "URL", value_hint = ValueHint::Url)]
    pub otlp_endpoint: Option<String>,

    /// Time limit for writing keys to disk at shutdown; 0 skips the write [default: none]
    #[arg(long, env = "DCACHE_PERSIST_TIMEOUT", value_name = "DUR")]
    pub persist_timeout: Option<String>,

    /// Encrypt data at rest with the key from file:PATH, env:NAME or command:LINE; repeat the flag to supply the
    /// previous key
    #[arg(long, env = "DCACHE_PERSIST_KEY", value_name = "WHERE")]
    pub persist_key: Vec<String>,

    #[command(flatten)]
    pub tls: NodeTls,
}

#[derive(Debug, Args)]
pub struct NodeShow {
    /// Name of the node
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,
}

/// Parses the environment variable of a flag that takes no value. An unknown word is an error, so that a misspelt
/// `false` does not enable the flag.
fn switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" | "" => Ok(false),
        _ => Err("expected true or false".into()),
    }
}
