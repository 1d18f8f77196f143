//! Arguments of `dcache bundle`, which creates support bundles.

use clap::{Args, Subcommand, ValueHint};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub enum BundleVerb {
    /// Write the state, metrics, events and logs of all nodes to one archive
    Create(BundleCreate),
}

#[derive(Debug, Args)]
pub struct BundleCreate {
    /// Path of the tar.gz archive [default: named after the cluster and the current time]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub out: Option<PathBuf>,
}
