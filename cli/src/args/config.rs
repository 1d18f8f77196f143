//! `config`: settings that hold on all nodes, changed while these run.

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;

#[derive(Debug, Subcommand)]
pub enum ConfigVerb {
    /// Show settings of the cluster, all or those whose names match
    Get(ConfigGet),
    /// Change settings on all nodes, at once and for good
    Set(ConfigSet),
    /// Let settings be again what they are when nobody sets them
    Unset(ConfigUnset),
    /// Show the settings that somebody changed, beside what they would be otherwise
    Diff(ConfigDiff),
    /// Change settings in your editor
    Edit,
    /// Show who changed which settings, newest first
    History,
    /// Take changes back
    Rollback(ConfigRollback),
}

#[derive(Debug, Args)]
pub struct ConfigGet {
    /// Names, or patterns as 'slowlog*' [default: all]
    #[arg(value_name = "NAME", add = ArgValueCandidates::new(candidates::settings))]
    pub names: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ConfigSet {
    /// What each is to be, as timeout=5m; one alone also as two words
    #[arg(required = true, value_name = "NAME=VALUE", allow_negative_numbers = true, add = ArgValueCandidates::new(candidates::settings))]
    pub settings: Vec<String>,

    #[command(flatten)]
    pub trial: DryRunFlag,
}

#[derive(Debug, Args)]
pub struct ConfigUnset {
    /// Names of settings
    #[arg(required = true, value_name = "NAME", add = ArgValueCandidates::new(candidates::settings))]
    pub names: Vec<String>,

    #[command(flatten)]
    pub trial: DryRunFlag,
}

#[derive(Debug, Args)]
pub struct ConfigDiff {
    /// End with 10 when somebody changed a setting
    #[arg(long)]
    pub exit_code: bool,
}

#[derive(Debug, Args)]
pub struct ConfigRollback {
    /// Revision that settings are to be as at, from `dcache config history` [default: the one before the last]
    pub revision: Option<u64>,

    #[command(flatten)]
    pub trial: DryRunFlag,
}

/// Whether anything is changed at all.
#[derive(Clone, Copy, Debug, Args)]
pub struct DryRunFlag {
    /// Tell what would change, and change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// With --dry-run, end with 10 when something would change
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,
}
