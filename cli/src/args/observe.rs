//! Arguments of the monitoring commands: `stats`, `events`, `slowlog`, `trace`, `doctor` and `top`.

use clap::{Args, ValueEnum, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::duration;
use dcache_protocol::control::Severity;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Sections to show [default: all that can be combined]
    #[arg(value_name = "SECTION")]
    pub sections: Vec<Section>,

    /// Show only this node
    #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,

    /// Refresh at this interval, or every 2s if DUR is omitted
    #[arg(short, long, alias = "follow", value_name = "DUR", num_args = 0..=1, default_missing_value = "2s", value_parser = duration)]
    pub watch: Option<Duration>,

    /// Print one node's metrics in the Prometheus text format
    #[arg(long, conflicts_with_all = ["watch", "sections"])]
    pub prometheus: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Section {
    /// Recent request and traffic rates
    Rates,
    /// Request latency
    Latency,
    /// Memory, keys and evictions
    Memory,
    /// Calls by command
    Commands,
    /// Statistics by namespace
    Namespaces,
    /// Replication lag and failover counts
    Replication,
    /// Busiest clients, by name or address; cannot be combined with other sections
    Clients,
    /// Causes of cache misses, by namespace; cannot be combined with other sections
    Misses,
    /// Error replies, by command and client; cannot be combined with other sections
    Errors,
}

impl Section {
    /// Returns the section's name if it always covers the whole cluster and cannot be combined with other sections.
    pub fn alone(self) -> Option<&'static str> {
        match self {
            Section::Clients => Some("clients"),
            Section::Misses => Some("misses"),
            Section::Errors => Some("errors"),
            _ => None,
        }
    }
}

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Keep printing new events until interrupted
    #[arg(long, short = 'f', visible_short_alias = 'w', visible_alias = "watch")]
    pub follow: bool,

    /// Show only events from the last DUR
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub since: Option<Duration>,

    /// Show only events at this level or above
    #[arg(long, value_name = "LEVEL")]
    pub level: Option<EventLevel>,

    /// Show only events about this node
    #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum EventLevel {
    Info,
    /// Conditions that need an operator's attention
    #[value(alias = "warn")]
    Warning,
    /// Outages, such as slots that no node serves
    #[value(alias = "error")]
    Critical,
}

impl EventLevel {
    pub fn level(self) -> Severity {
        match self {
            EventLevel::Info => Severity::Info,
            EventLevel::Warning => Severity::Warning,
            EventLevel::Critical => Severity::Critical,
        }
    }
}

#[derive(Debug, Args)]
pub struct SlowLog {
    /// Kind of slow log entry to show
    #[arg(value_name = "BY", default_value = "time")]
    pub by: SlowBy,

    /// Maximum number of requests to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,

    /// Show only requests from the last DUR
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub since: Option<Duration>,

    /// Show only requests from clients of this node
    #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SlowBy {
    /// Show requests that were slow to execute
    Time,
    /// Slow requests that spent most of their time queued, or waiting for another node or for replicas
    Waited,
    /// Large requests
    Request,
    /// Requests with large replies
    Reply,
}

#[derive(Debug, Args)]
pub struct TraceArgs {
    /// Trace only clients with this name or address
    #[arg(long, value_name = "CLIENT")]
    pub client: Option<String>,

    /// Trace only requests for this key
    #[arg(long, value_name = "KEY")]
    pub key: Option<String>,

    /// Trace only keys that match a pattern, such as 'user:*:profile'
    #[arg(long, value_name = "PATTERN")]
    pub group: Option<String>,

    /// Trace only requests that took at least DUR
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub slower: Option<Duration>,

    /// Stop after this long [default: run until interrupted]
    #[arg(long = "for", value_name = "DUR", value_parser = duration)]
    pub lasts: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct Doctor {
    /// Checks to report, by id (MEM-01) or by the prefix before the dash (copy) [default: all]
    #[arg(value_name = "CHECK")]
    pub only: Vec<String>,

    /// Exit with code 8 for informational findings too
    #[arg(long)]
    pub strict: bool,

    /// Run as a Nagios plugin: print one line and exit with 0 (OK), 1 (warning) or 2 (critical)
    #[arg(long, conflicts_with = "list")]
    pub nagios: bool,

    /// List all checks without contacting the cluster
    #[arg(long)]
    pub list: bool,
}

#[derive(Debug, Args)]
pub struct Top {
    /// Refresh interval
    #[arg(long, value_name = "DUR", default_value = "1s", value_parser = duration)]
    pub refresh: Duration,

    /// Print the current state once and exit; add -o json for scripts
    #[arg(long)]
    pub once: bool,

    /// Screen to open first
    #[arg(long, value_name = "SCREEN", default_value = "overview")]
    pub screen: TopScreen,

    /// Disable all changes; always on in a protected context
    #[arg(long)]
    pub read_only: bool,

    /// Leave the mouse to the terminal, for selecting text
    #[arg(long)]
    pub no_mouse: bool,

    /// Use only ASCII symbols and borders; automatic if the locale is not UTF-8
    #[arg(long)]
    pub ascii: bool,

    /// Record the session to a new file for --replay; without a terminal, record without displaying anything
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with_all = ["once", "replay"])]
    pub record: Option<PathBuf>,

    /// Replay a recording instead of connecting to the cluster
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "once")]
    pub replay: Option<PathBuf>,

    /// Playback speed multiplier, 0.1 to 1000
    #[arg(long, value_name = "N", default_value_t = 1.0, requires = "replay")]
    pub speed: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TopScreen {
    /// Cluster overview
    Overview,
    /// Node details
    Nodes,
    /// Slot ownership
    Slots,
    Replication,
    /// Current and recent operations
    Rebalance,
    /// Hot keys, large keys and key groups
    Keys,
    /// Cluster events
    Events,
    /// Estimated miss ratio at other memory sizes
    Curve,
    /// Traffic, evictions and memory by namespace
    Namespaces,
    /// The key browser
    Browser,
    /// Traffic by client, and open connections
    Clients,
    /// Slow and large requests
    Slowlog,
    /// Log lines of all nodes
    Logs,
}
