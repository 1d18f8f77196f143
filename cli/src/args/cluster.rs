//! Arguments of `dcache cluster`: creation, health, membership and upgrades.

use super::layout::{ClusterReplicas, ClusterZone};
use super::operation::{OpCancel, OpName, OpWatch, SafetyCheck, StartFlags, WaitFlags};
use crate::local::record::{NODES_MAX, cluster_and_node_candidates, node_candidates};
use clap::{ArgGroup, Args, Subcommand, ValueEnum, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::{duration, size_text, version};
use dcache_protocol::FailureTimeout;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum ClusterVerb {
    /// Create a cluster from new local nodes, or from nodes that are already running
    Init(Box<ClusterInit>),
    /// Show the cluster's health and nodes
    Status(ClusterStatusArgs),
    /// Assign partitions to newly joined nodes; with --local, start the nodes first
    Add(ClusterAdd),
    /// Move all partitions off a node; it stays in the cluster as a proxy
    Drain(ClusterDrain),
    /// Allow a drained node to hold partitions again
    Undrain(ClusterUndrain),
    /// Remove an empty node from the cluster; with --drain, drain it first
    #[command(visible_alias = "rm")]
    Remove(ClusterRemove),
    /// Remove a permanently failed node from the cluster
    Forget(ClusterForget),
    /// Change the number of replicas per partition
    Replicas(ClusterReplicas),
    /// Change a node's zone, and spread the replicas accordingly
    Zone(ClusterZone),
    /// Recover from permanent loss of quorum using the surviving nodes
    Recover(ClusterRecover),
    /// Turn maintenance mode on or off; a node in maintenance serves no partitions, and its replicas are not rebuilt
    /// elsewhere
    Maintenance(ClusterMaintenance),
    /// Switch a node's partitions over to their replicas without losing writes
    Failover(ClusterFailover),
    /// Plan, start and watch a rolling upgrade
    #[command(subcommand, disable_help_subcommand = true)]
    Upgrade(ClusterUpgrade),
    /// Perform a rolling restart
    Restart(ClusterRestart),
    /// Enable mutual TLS between nodes that run with --insecure, without downtime
    Secure(ClusterSecure),
    /// Manage join tokens, which admit nodes that do not have the cluster secret
    #[command(subcommand, disable_help_subcommand = true)]
    Token(ClusterToken),
    /// List the local clusters on this machine, with their process ids
    #[command(visible_alias = "ls")]
    List,
    /// Start a stopped local cluster or node in the background, with its existing data
    Start(ClusterStart),
    /// Stop a local cluster or one of its nodes, and keep the data directories
    Stop(ClusterStop),
    /// Stop a local cluster and delete its data
    Destroy(ClusterDestroy),
}

#[derive(Debug, Subcommand)]
pub enum ClusterToken {
    /// Create a join token and print it; it is shown only once
    Create(JoinTokenCreate),
    /// List the join tokens that can still admit a node
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Args)]
pub struct JoinTokenCreate {
    /// Validity period of the token
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, default_value = "24h")]
    pub time: Duration,

    /// Number of nodes that can join with the token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub uses: u16,
}

#[derive(Debug, Default, Args)]
#[group(skip)]
#[command(group = ArgGroup::new("what").required(true).args(["local", "file"]))]
pub struct ClusterInit {
    /// Start N nodes on this machine, or 3 if N is omitted
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "3")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    pub local: Option<u16>,

    /// Create the cluster from the running nodes listed in a cluster.yaml file
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,

    /// Name of the local cluster and its context
    #[arg(long, value_name = "NAME", default_value = "local", conflicts_with = "file")]
    pub name: String,

    /// Run the nodes in the background
    #[arg(long, conflicts_with = "file")]
    pub detach: bool,

    /// Memory limit for cached data on each node [default: 256MiB]
    #[arg(long, value_name = "SIZE", conflicts_with = "file", value_parser = size_text)]
    pub memory: Option<String>,

    /// Number of partitions, a power of two; 1 keeps all keys on one primary [default: 16 per node, at least 64]
    #[arg(long, value_name = "N", conflicts_with = "file")]
    pub partitions: Option<u16>,

    /// Replicas per partition, not counting the primary: 0 to 4, limited by the number of nodes [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "file")]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=4))]
    pub replicas: Option<u8>,

    /// Fail over a node that is unresponsive for this long, 1500ms to 1m; cannot be changed later [default: 1500ms]
    #[arg(long, env = "DCACHE_FAILURE_TIMEOUT", value_name = "DUR")]
    pub failure_timeout: Option<FailureTimeout>,

    /// Store the nodes' data in this directory and keep it when the cluster stops
    #[arg(long, value_name = "DIR", conflicts_with = "file", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,

    /// Continue even if a node already holds keys; those keys are lost
    #[arg(long, requires = "file")]
    pub drop_keys: bool,

    /// Show the plan without making changes
    #[arg(long)]
    pub dry_run: bool,

    /// With --dry-run, exit with code 10 if there are changes to make
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,

    /// Wait this long for the cluster to start and form [default: 20 times the failure timeout, 30s; 60s more after a stop]
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub wait_timeout: Option<Duration>,
    /// Whether this restarts single nodes for `cluster start`, which must not select their cluster's context.
    #[arg(skip)]
    pub keeps_selected_context: bool,
}

impl ClusterInit {
    /// Returns `--wait-timeout`, or its default for a cluster with this failure timeout.
    pub fn wait_timeout(&self, failure_timeout: FailureTimeout) -> Duration {
        self.wait_timeout.unwrap_or_else(|| failure_timeout.bootstrap() * 2)
    }
}

#[derive(Debug, Args)]
pub struct ClusterStatusArgs {
    /// Exit with code 8 if a finding is critical, a replica is missing, a node is unreachable or an operation is
    /// unfinished
    #[arg(long)]
    pub check: bool,

    /// With --check, treat any warning as a failure
    #[arg(long, requires = "check")]
    pub strict: bool,

    /// Refresh at this interval, or every 2s if DUR is omitted
    #[arg(short, long, alias = "follow", value_name = "DUR", num_args = 0..=1, default_missing_value = "2s", value_parser = duration, conflicts_with = "check")]
    pub watch: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct ClusterAdd {
    /// Nodes to add, by name or by any of their HOST:PORT addresses [default: all newly joined nodes]
    #[arg(value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub nodes: Vec<String>,

    /// Start N more nodes for the selected local cluster and add them, or 1 if N is omitted
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "1", conflicts_with = "nodes")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..i64::from(NODES_MAX)))]
    pub local: Option<u16>,

    #[command(flatten)]
    pub start: StartFlags,
}

#[derive(Debug, Args)]
pub struct ClusterDrain {
    /// Node to drain
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    #[command(flatten)]
    pub start: StartFlags,
}

#[derive(Debug, Args)]
pub struct ClusterUndrain {
    /// Node to undrain
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    /// Show what would change without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct ClusterRemove {
    /// Node to remove
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    /// Move the node's partitions to other nodes first
    #[arg(long)]
    pub drain: bool,

    #[command(flatten)]
    pub start: StartFlags,
}

#[derive(Debug, Args)]
pub struct ClusterForget {
    /// Node that has failed permanently
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    /// Override a safety check: `last-replica` accepts the loss of keys that no other node holds
    #[arg(long, value_name = "CHECK", require_equals = true)]
    pub force: Option<SafetyCheck>,

    /// Show what would change without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct ClusterMaintenance {
    /// Whether to start or end maintenance
    pub what: OnOff,

    /// Name of the node
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    /// Maximum duration of the maintenance window [default: 30m]
    #[arg(long = "for", value_name = "DUR", value_parser = duration)]
    pub time: Option<Duration>,

    /// Show what would change without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnOff {
    /// Switch the node's partitions over until maintenance is turned off or the window ends
    On,
    Off,
}

#[derive(Debug, Args)]
pub struct ClusterFailover {
    /// Node that should stop serving as a primary
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    /// Show what would be switched over without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct ClusterRecover {
    /// Show which nodes would remain and what would be lost, without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Subcommand)]
pub enum ClusterUpgrade {
    /// Show the upgrade order, each node's current version and any warnings
    Plan(UpgradePlan),
    /// Start the upgrade: each node in turn switches its partitions over, then waits for you to restart it with the new
    /// version
    Start(UpgradeStart),
    /// Show the upgrade's progress and the next action to take
    Status(OpName),
    /// Watch the upgrade until it finishes
    Watch(OpWatch),
    /// Pause the upgrade; upgraded nodes may be rolled back to the previous version
    Pause(OpName),
    /// Resume a paused upgrade
    Resume(OpName),
    /// Cancel the upgrade; every node keeps its current version
    Cancel(OpCancel),
}

#[derive(Debug, Args)]
pub struct UpgradePlan {
    /// Target version, such as 0.4.0
    #[arg(long, value_name = "VERSION", value_parser = version)]
    pub to: String,

    /// Exit with code 10 if any node runs a different version
    #[arg(long)]
    pub exit_code: bool,
}

#[derive(Debug, Args)]
pub struct UpgradeStart {
    /// Target version, such as 0.4.0
    #[arg(long, value_name = "VERSION", value_parser = version)]
    pub to: String,

    /// Show the plan without making changes
    #[arg(long)]
    pub dry_run: bool,

    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Debug, Args)]
pub struct ClusterRestart {
    /// Nodes to restart [default: all]
    #[arg(value_name = "NODE", add = ArgValueCandidates::new(candidates::nodes))]
    pub nodes: Vec<String>,

    /// Show the restart order without making changes
    #[arg(long)]
    pub dry_run: bool,

    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Debug, Args)]
pub struct ClusterSecure {
    /// Show what would change without making changes
    #[arg(long)]
    pub dry_run: bool,

    #[command(flatten)]
    pub wait: WaitFlags,
}

/// The local cluster, or the nodes of one, that a command acts on.
#[derive(Debug, Args)]
pub struct LocalSelection {
    /// Name of a local cluster, or of a node in the selected one [default: the selected context]
    #[arg(add = ArgValueCandidates::new(cluster_and_node_candidates))]
    pub name: Option<String>,

    /// Act only on this node; can be repeated [default: all nodes]
    #[arg(long = "node", value_name = "NODE", add = ArgValueCandidates::new(node_candidates))]
    pub nodes: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ClusterStart {
    #[command(flatten)]
    pub selection: LocalSelection,

    /// Show which nodes would be started, without making changes
    #[arg(long)]
    pub dry_run: bool,

    /// Wait this long for every partition to be served [default: 20 times the failure timeout, 30s; 60s more after a stop]
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub wait_timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct ClusterStop {
    #[command(flatten)]
    pub selection: LocalSelection,

    /// Simulate a crash: send SIGKILL, so that nothing is switched over or saved first
    #[arg(long)]
    pub kill: bool,

    /// Show which nodes would be stopped, without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct ClusterDestroy {
    /// Name of the local cluster
    #[arg(add = ArgValueCandidates::new(crate::local::record::candidates))]
    pub name: String,

    /// Show what would be stopped and deleted, without making changes
    #[arg(long)]
    pub dry_run: bool,
}
