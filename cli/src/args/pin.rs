//! Arguments of `dcache pin`, which manages the rules that keep each queue in one partition.

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;

#[derive(Debug, Subcommand)]
pub enum PinVerb {
    /// List the pin rules
    #[command(visible_alias = "ls", alias = "get")]
    List,
    /// Add a pin rule; refused while keys exist that it affects
    #[command(aliases = ["create", "set"])]
    Add(PinAdd),
    /// Delete a pin rule; refused while keys exist that it affects
    #[command(aliases = ["remove", "rm"])]
    Delete(PinDelete),
}

#[derive(Debug, Args)]
pub struct PinAdd {
    /// Key prefix with one *, such as 'jobs:*:'; keys share a slot if * matches the same text in them
    pub pattern: String,

    /// Count the keys that would be affected, without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct PinDelete {
    /// Pattern of the rule, as `dcache pin list` shows it
    #[arg(add = ArgValueCandidates::new(candidates::pin_rules))]
    pub pattern: String,

    /// Count the keys that would be affected, without making changes
    #[arg(long)]
    pub dry_run: bool,
}
