//! `keys`: which keys are asked for, and which are there.

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;

#[derive(Debug, Subcommand)]
pub enum KeysVerb {
    /// The keys that clients asked for most in the last minute
    Hot(KeysOptions),
    /// Keys by what their names have in common, as user:*:profile: requests, memory, time to live
    Groups(KeysOptions),
    /// The largest keys
    Big(KeysOptions),
    /// What keys are like by namespace: size, type, time to live
    Sample,
}

#[derive(Debug, Args)]
pub struct KeysOptions {
    /// Rows to show, at most
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,

    /// Only keys of this namespace
    #[arg(short, long, value_name = "NAME", add = ArgValueCandidates::new(candidates::namespaces))]
    pub namespace: Option<String>,
}
