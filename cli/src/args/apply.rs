//! Arguments of `dcache apply`.

use super::config::DryRunFlag;
use clap::{Args, ValueHint};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub struct Apply {
    /// YAML or JSON file, a directory of such files, or - for stdin; may be repeated
    #[arg(short, long = "file", value_name = "PATH", required = true, value_hint = ValueHint::AnyPath)]
    pub files: Vec<PathBuf>,

    /// Delete objects that this owner created and that the files no longer declare
    #[arg(long)]
    pub prune: bool,

    /// Owner to record on new objects; use one for each independent set of files
    #[arg(long, value_name = "NAME", default_value = "apply")]
    pub owner: String,

    #[command(flatten)]
    pub trial: DryRunFlag,
}
