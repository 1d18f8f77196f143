//! Arguments of `dcache config`, which manages cluster-wide settings at run time.

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;

#[derive(Debug, Subcommand)]
pub enum ConfigVerb {
    /// Show all cluster settings, or those whose names match
    #[command(aliases = ["list", "show"])]
    Get(ConfigGet),
    /// Change settings on all nodes, immediately and persistently
    Set(ConfigSet),
    /// Reset settings to their defaults
    Unset(ConfigUnset),
    /// Show the settings that differ from their defaults
    Diff(ConfigDiff),
    /// Edit the settings in your editor
    Edit,
    /// Show who changed which settings, newest first
    History,
    /// Roll the settings back to an earlier revision
    Rollback(ConfigRollback),
}

#[derive(Debug, Args)]
pub struct ConfigGet {
    /// Setting names, or patterns such as 'slowlog*' [default: all]
    #[arg(value_name = "NAME", add = ArgValueCandidates::new(candidates::settings))]
    pub names: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ConfigSet {
    /// New values, such as timeout=5m; a single setting can also be written as NAME VALUE
    #[arg(required = true, value_name = "NAME=VALUE", allow_negative_numbers = true, add = ArgValueCandidates::new(candidates::settings))]
    pub settings: Vec<String>,

    #[command(flatten)]
    pub trial: DryRunFlag,
}

#[derive(Debug, Args)]
pub struct ConfigUnset {
    /// Settings to reset
    #[arg(required = true, value_name = "NAME", add = ArgValueCandidates::new(candidates::settings))]
    pub names: Vec<String>,

    #[command(flatten)]
    pub trial: DryRunFlag,
}

#[derive(Debug, Args)]
pub struct ConfigDiff {
    /// Exit with code 10 if any setting differs from its default
    #[arg(long)]
    pub exit_code: bool,
}

#[derive(Debug, Args)]
pub struct ConfigRollback {
    /// Revision to restore, from `dcache config history` [default: the previous revision]
    pub revision: Option<u64>,

    #[command(flatten)]
    pub trial: DryRunFlag,
}

/// Flags for previewing a change to the settings.
#[derive(Clone, Copy, Debug, Args)]
pub struct DryRunFlag {
    /// Show what would change without making changes
    #[arg(long)]
    pub dry_run: bool,

    /// With --dry-run, exit with code 10 if anything would change
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,
}
