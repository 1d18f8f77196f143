//! `stats`, `events` and `top`: what one looks at while a cluster runs.

use clap::{Args, ValueEnum, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::duration;
use dcache_protocol::control::Severity;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Which parts; all without one
    #[arg(value_name = "SECTION")]
    pub sections: Vec<Section>,

    /// Show this node only
    #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,

    /// Print again every so often, 2s without a number
    #[arg(short, long, value_name = "DUR", num_args = 0..=1, default_missing_value = "2s", value_parser = duration)]
    pub watch: Option<Duration>,

    /// The text Prometheus reads, of one node
    #[arg(long, conflicts_with_all = ["watch", "sections"])]
    pub prometheus: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Section {
    /// Rates over recent time
    Rates,
    /// Latency of requests
    Latency,
    /// Memory, items and evictions
    Memory,
    /// Calls by command
    Commands,
    /// Figures by namespace
    Namespaces,
    /// How far copies are behind, and what failovers did
    Replication,
    /// Who asks most, by the clients' names or addresses; only by itself
    Clients,
    /// Why reads find nothing, by namespace; only by itself
    Misses,
    /// Which errors clients were answered, by command and client; only by itself
    Errors,
}

impl Section {
    /// The name of one that is of all nodes, and is shown by itself.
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
    /// Go on with what happens, until interrupted
    #[arg(long)]
    pub follow: bool,

    /// Only events of the last DUR
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub since: Option<Duration>,

    /// Only events of this level and above
    #[arg(long, value_name = "LEVEL")]
    pub level: Option<EventLevel>,

    /// Only events about this node
    #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum EventLevel {
    Info,
    /// Something an operator should know
    Warning,
    /// Slots that nobody serves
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
    /// What they stood out by
    #[arg(value_name = "BY", default_value = "time")]
    pub by: SlowBy,

    /// Requests to show, at most
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,

    /// Only those of the last DUR
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub since: Option<Duration>,

    /// Only those of clients of this node
    #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub node: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SlowBy {
    /// They ran long
    Time,
    /// They took long, and waited for most of it: for their turn, another node or copies
    Waited,
    /// The request was large
    Request,
    /// The reply was large
    Reply,
}

#[derive(Debug, Args)]
pub struct TraceArgs {
    /// Only those of clients with this name or address
    #[arg(long, value_name = "CLIENT")]
    pub client: Option<String>,

    /// Only those about this key
    #[arg(long, value_name = "KEY")]
    pub key: Option<String>,

    /// Only those about keys like this, as 'user:*:profile'
    #[arg(long, value_name = "PATTERN")]
    pub group: Option<String>,

    /// Only those that took DUR or longer
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub slower: Option<Duration>,

    /// End after this time; without it, when interrupted
    #[arg(long = "for", value_name = "DUR", value_parser = duration)]
    pub lasts: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct Doctor {
    /// Only these checks, by id or by the word before the dash: MEM-01, copy
    #[arg(value_name = "CHECK")]
    pub only: Vec<String>,

    /// Exit with 8 also for what is only worth knowing
    #[arg(long)]
    pub strict: bool,

    /// One line and the exit codes of a Nagios plugin: 0 well, 1 warning, 2 critical
    #[arg(long, conflicts_with = "list")]
    pub nagios: bool,

    /// List all checks, and ask nobody
    #[arg(long)]
    pub list: bool,
}

#[derive(Debug, Args)]
pub struct Top {
    /// How often figures are fetched
    #[arg(long, value_name = "DUR", default_value = "1s", value_parser = duration)]
    pub refresh: Duration,

    /// Fetch once, print and end; -o json for programs
    #[arg(long)]
    pub once: bool,

    /// Screen to begin with
    #[arg(long, value_name = "SCREEN", default_value = "overview")]
    pub screen: TopScreen,

    /// Only look: no drain, failover, pause or cancel; so it is in a protected context anyway
    #[arg(long)]
    pub read_only: bool,

    /// Only ASCII marks and borders; without it, where the locale is not UTF-8
    #[arg(long)]
    pub ascii: bool,

    /// Write what is fetched into a new file, for --replay; without a terminal nothing is shown meanwhile
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with_all = ["once", "replay"])]
    pub record: Option<PathBuf>,

    /// Show a recording instead of the cluster
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "once")]
    pub replay: Option<PathBuf>,

    /// So many times faster than it was, 0.1 to 1000
    #[arg(long, value_name = "N", default_value_t = 1.0, requires = "replay")]
    pub speed: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TopScreen {
    /// The cluster
    Overview,
    /// Its nodes
    Nodes,
    /// Its slots
    Slots,
    Replication,
    /// The operation under way, and the last ones
    Rebalance,
    /// The hottest and the largest keys, and groups of them
    Keys,
    /// What happened to the cluster
    Events,
    /// What other amounts of memory would bring
    Curve,
}
