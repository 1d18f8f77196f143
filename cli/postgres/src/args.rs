//! Arguments of `dcache source`.

use clap::{Args, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use std::path::PathBuf;

/// The subcommands of `dcache source`.
#[derive(Debug, Subcommand)]
pub enum SourceVerb {
    /// Check the database and the cache, and print the commands that are missing
    Check(SourceFile),
    /// Follow the database until stopped; run two for availability
    Run(SourceFile),
    /// List the sources with their state and lag
    #[command(visible_alias = "ls", alias = "get")]
    List,
    /// Delete a source whose followers have stopped
    #[command(aliases = ["remove", "rm"])]
    Delete(SourceDelete),
}

/// The arguments of `dcache source check` and `dcache source run`.
#[derive(Debug, Args)]
pub struct SourceFile {
    /// YAML file that describes the source; see `dcache help postgres`
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
}

/// The arguments of `dcache source delete`.
#[derive(Debug, Args)]
pub struct SourceDelete {
    /// Name of the source
    #[arg(required_unless_present = "file", conflicts_with = "file", add = ArgValueCandidates::new(candidates::sources))]
    pub name: Option<String>,

    /// Take the name from this file, and also drop the replication slot
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}
