//! The verb that puts load on a cluster: `bench`. Everything that is asked for has a bound, as the load is made on one machine.

use clap::{Args, ValueEnum, ValueHint, value_parser};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::duration;
use dcache_protocol::size::parse_size;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
const VALUE_BYTES_MAX: u64 = 64 << 20;

/// Above it, nearly all requests are for one key.
const ZIPF_MAX: f64 = 5.0;

#[derive(Debug, Args)]
pub struct Bench {
    /// What clients do
    #[arg(long, value_name = "WORKLOAD", default_value = "mixed")]
    pub workload: Workload,

    /// Connections, over the gateways of all nodes
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u16).range(1..=1000))]
    pub clients: u16,

    /// Requests that a client sends at once
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..=1000))]
    pub pipeline: u16,

    /// How long to measure, at most 24h
    #[arg(long, value_name = "DUR", default_value = "10s", value_parser = measured)]
    pub duration: Duration,

    /// Requests a second, due at fixed times whatever the cluster does [default: a client asks again once it was answered]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=10_000_000))]
    pub rate: Option<u32>,

    /// Different keys; their names begin with bench:
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u32).range(1..=100_000_000))]
    pub keys: u32,

    /// Size of each value, at most 64MiB
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = value_bytes)]
    pub size: usize,

    /// How unequally often keys are asked for, as 0.99: Zipf's exponent, at most 5 [default: all equally often]
    #[arg(long, value_name = "T", value_parser = exponent)]
    pub zipf: Option<f64>,

    /// Namespace the keys are in
    #[arg(short, long, value_name = "NAME", add = ArgValueCandidates::new(candidates::namespaces))]
    pub namespace: Option<String>,

    /// Write the figures into a file, for --compare
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub save: Option<PathBuf>,

    /// Show the figures beside those of a file that --save wrote
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub compare: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Workload {
    /// GET, of keys that were written before
    Read,
    /// SET
    Write,
    /// Nine GETs for each SET
    Mixed,
}

fn measured(text: &str) -> Result<Duration, String> {
    duration(text).and_then(|duration| match duration <= DURATION_MAX {
        true => Ok(duration),
        false => Err("it is at most 24h".into()),
    })
}

fn value_bytes(text: &str) -> Result<usize, String> {
    match parse_size(text)? {
        bytes @ 1..=VALUE_BYTES_MAX => Ok(bytes as usize),
        _ => Err("a value has 1 byte to 64MiB".into()),
    }
}

fn exponent(text: &str) -> Result<f64, String> {
    let exponent = text.parse().ok().filter(|exponent| (0.0..=ZIPF_MAX).contains(exponent));
    exponent.ok_or_else(|| format!("it is a number from 0 (all keys equally often) to {ZIPF_MAX}"))
}
