//! Arguments of `dcache keys`, which reports on key traffic and the keyspace.

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;

#[derive(Debug, Subcommand)]
pub enum KeysVerb {
    /// Show the most requested keys of the last minute
    Hot(KeysOptions),
    /// Show requests, memory and TTLs by key pattern, such as user:*:profile
    Groups(KeysOptions),
    /// Show the largest keys
    Big(KeysOptions),
    /// Show the distribution of key sizes, types and TTLs in each namespace
    Sample,
}

#[derive(Debug, Args)]
pub struct KeysOptions {
    /// Maximum number of rows to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,

    /// Show only keys in this namespace
    #[arg(short, long, value_name = "NAME", add = ArgValueCandidates::new(candidates::namespaces))]
    pub namespace: Option<String>,
}
