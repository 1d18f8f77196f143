//! Arguments of `dcache rebalance`, including the flags that constrain its plan.

use super::operation::{OpCancel, OpName, OpThrottle, OpWatch, PaceFlags, StartFlags, WaitFlags};
use clap::{Args, Subcommand, ValueHint};
use dcache_app::flags::value::words;
use dcache_protocol::operation::Balance;
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(disable_help_subcommand = true)]
pub struct Rebalance {
    #[command(subcommand)]
    pub verb: Option<RebalanceVerb>,

    /// Show the plan without applying it
    #[arg(long, visible_alias = "dry-run")]
    pub plan: bool,

    /// With --plan, save the plan to this file for `rebalance apply`
    #[arg(long, value_name = "FILE", requires = "plan", value_hint = ValueHint::FilePath)]
    pub out: Option<PathBuf>,

    /// With --plan, exit with code 10 if any partition would move or be split
    #[arg(long, requires = "plan")]
    pub exit_code: bool,

    #[command(flatten)]
    pub flags: PlanFlags,

    #[command(flatten)]
    pub pace: PaceFlags,

    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Debug, Subcommand)]
pub enum RebalanceVerb {
    /// Apply a saved plan, or create and apply a new one
    Apply(RebalanceApply),
    /// Watch a rebalance until it finishes
    Watch(OpWatch),
    /// Pause a rebalance; no new moves are started
    Pause(OpName),
    /// Resume a paused rebalance
    Resume(OpName),
    /// Cancel a rebalance and roll back unfinished moves
    Cancel(OpCancel),
    /// Change the rate and concurrency limits of a rebalance
    Throttle(OpThrottle),
    /// List current and past rebalances
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Args)]
pub struct RebalanceApply {
    /// Plan file written by `rebalance --plan --out FILE` [default: create a new plan]
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,

    #[command(flatten)]
    pub flags: PlanFlags,

    #[command(flatten)]
    pub start: StartFlags,
}

/// Flags that constrain a rebalance plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct PlanFlags {
    /// Balance partition count, memory or request load, in proportion to node weights [default: `count`]
    #[arg(long, value_name = "WHAT", value_parser = words(BALANCES, balance_name))]
    pub by: Option<Balance>,

    /// Do not move this partition; may be repeated
    #[arg(long = "pin", value_name = "PARTITION")]
    pub pins: Vec<u16>,

    /// First split the partitions into this many, a power of two; the count can never be reduced
    #[arg(long, value_name = "N", conflicts_with = "pins")]
    pub partitions: Option<u16>,
}

const BALANCES: [Balance; 3] = [Balance::Count, Balance::Memory, Balance::Load];

fn balance_name(by: Balance) -> &'static str {
    match by {
        Balance::Count => "count",
        Balance::Memory => "memory",
        Balance::Load => "load",
    }
}
