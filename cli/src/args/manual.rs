//! Arguments of `dcache help`, `dcache man` and `dcache completions`.

use crate::help::complete;
use clap::{Args, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub struct Help {
    /// A command such as `cluster init`, or a topic such as exit-codes, environment, formats, patterns, config or
    /// glossary; for Redis commands, `commands NAME` or `commands @GROUP`
    #[arg(value_name = "TOPIC", add = ArgValueCandidates::new(complete::topics))]
    pub topic: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Man {
    /// Page to show, such as `get`, `cluster init` or `commands` [default: dcache(1)]
    #[arg(value_name = "COMMAND", add = ArgValueCandidates::new(complete::topics))]
    pub page: Vec<String>,

    /// Write all man pages to this directory
    #[arg(long, value_name = "DIR", conflicts_with = "page", value_hint = ValueHint::DirPath)]
    pub out: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Completions {
    /// Shell to generate completions for
    #[arg(required_unless_present = "out")]
    pub shell: Option<clap_complete::Shell>,

    /// Call this binary by its full path instead of the `dcache` in PATH; source the script at shell startup rather
    /// than saving it
    #[arg(long)]
    pub dynamic: bool,

    /// Write the completions for every shell to this directory
    #[arg(long, value_name = "DIR", conflicts_with_all = ["shell", "dynamic"], value_hint = ValueHint::DirPath)]
    pub out: Option<PathBuf>,
}
