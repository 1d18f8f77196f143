//! Arguments of `dcache op`, and the flags shared by all commands that start or wait for an operation.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::{duration, guard, rate};
use dcache_protocol::operation::Pace;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum OpVerb {
    /// List operations, newest first
    #[command(visible_alias = "ls")]
    List,
    /// Show the details of an operation
    Show(OpShow),
    /// Watch an operation until it finishes
    Watch(OpWatch),
    /// Pause an operation; no new moves are started
    Pause(OpName),
    /// Resume a paused operation
    Resume(OpName),
    /// Cancel an operation and roll back unfinished moves
    Cancel(OpCancel),
    /// Change the rate and concurrency limits of an operation
    Throttle(OpThrottle),
}

#[derive(Debug, Args)]
pub struct OpName {
    /// Operation id [default: the operation in progress]
    #[arg(add = ArgValueCandidates::new(candidates::operations))]
    pub id: Option<String>,
}

#[derive(Debug, Args)]
pub struct OpShow {
    #[command(flatten)]
    pub name: OpName,

    /// List the individual moves; available only while the operation is in progress
    #[arg(long)]
    pub moves: bool,
}

#[derive(Debug, Args)]
pub struct OpWatch {
    #[command(flatten)]
    pub name: OpName,

    #[command(flatten)]
    pub watch: WatchFlags,
}

#[derive(Debug, Args)]
pub struct OpCancel {
    #[command(flatten)]
    pub name: OpName,

    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Debug, Args)]
#[group(skip)]
#[command(group = ArgGroup::new("pace").required(true).multiple(true).args(["rate", "moves_at_once", "guard_p99"]))]
pub struct OpThrottle {
    #[command(flatten)]
    pub name: OpName,

    #[command(flatten)]
    pub pace: PaceFlags,
}

/// Flags shared by the commands that start an operation to move partitions.
#[derive(Clone, Debug, Args)]
pub struct StartFlags {
    /// Show the plan without making changes
    #[arg(long)]
    pub dry_run: bool,

    /// Override a safety check: `last-replica` allows partitions to be left without a replica if no other node can hold
    /// one
    #[arg(long, value_name = "CHECK", require_equals = true)]
    pub force: Option<SafetyCheck>,

    #[command(flatten)]
    pub pace: PaceFlags,

    #[command(flatten)]
    pub wait: WaitFlags,
}

/// A safety check that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SafetyCheck {
    LastReplica,
}

impl SafetyCheck {
    /// Returns the name of the check in the control API.
    pub fn name(self) -> &'static str {
        match self {
            SafetyCheck::LastReplica => "last-replica",
        }
    }
}

/// Flags that throttle an operation. An omitted flag keeps the current value, or the default for a new operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct PaceFlags {
    /// Maximum send rate per node, such as 40MiB/s, or `unlimited` [default: 32MiB/s]
    #[arg(long, value_name = "SIZE/s", value_parser = rate)]
    pub rate: Option<u64>,

    /// Maximum number of concurrent moves per node, 1 to 64; above 1, small moves are batched [default: 2]
    #[arg(long = "max-concurrent-moves", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    pub moves_at_once: Option<u16>,

    /// Slow down if client p99 latency rises by more than this, such as 2ms; `off` to disable [default: 2ms]
    #[arg(long, value_name = "DUR", value_parser = guard)]
    pub guard_p99: Option<u64>,
}

impl PaceFlags {
    pub fn on(&self, before: Pace) -> Pace {
        Pace {
            rate_bytes: self.rate.unwrap_or(before.rate_bytes),
            moves_at_once: self.moves_at_once.unwrap_or(before.moves_at_once),
            guard_p99_us: self.guard_p99.unwrap_or(before.guard_p99_us),
        }
    }
}

/// Flags that control whether a command waits for its operation and how it reports progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct WaitFlags {
    /// Print the operation id and exit without waiting for the operation to finish
    #[arg(long, conflicts_with = "wait_timeout")]
    pub no_wait: bool,

    #[command(flatten)]
    pub watch: WatchFlags,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct WatchFlags {
    /// Stop waiting after this long and exit with code 5; the operation continues [default: no limit]
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub wait_timeout: Option<Duration>,

    /// Progress format: auto shows bars on a terminal and lines otherwise; json writes JSON lines to stderr
    #[arg(long, value_name = "FORM")]
    pub progress: Option<ProgressForm>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ProgressForm {
    Auto,
    /// Print plain lines, even on a terminal
    Lines,
    Json,
}
