//! Command-line arguments of `dcache bench`. Every value has an upper limit, because one machine generates all the
//! load.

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

/// Maximum Zipf exponent. Above it, nearly all requests would go to a single key.
const ZIPF_MAX: f64 = 5.0;

/// Arguments of `dcache bench`.
#[derive(Debug, Args)]
pub struct Bench {
    /// Mix of commands to send
    #[arg(long, value_name = "WORKLOAD", default_value = "mixed")]
    pub workload: Workload,

    /// Number of connections, spread over the gateway ports of all nodes
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u16).range(1..=1000))]
    pub clients: u16,

    /// Number of requests that each client pipelines
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..=1000))]
    pub pipeline: u16,

    /// Duration of the measurement, at most 24h
    #[arg(long, value_name = "DUR", default_value = "10s", value_parser = measured)]
    pub duration: Duration,

    /// Send this many requests per second on a fixed schedule (open loop) [default: closed loop, where each client
    /// sends again after its reply]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=10_000_000))]
    pub rate: Option<u32>,

    /// Number of distinct keys; their names start with bench:
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u32).range(1..=100_000_000))]
    pub keys: u32,

    /// Size of each value, at most 64MiB
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = value_bytes)]
    pub size: usize,

    /// Zipf exponent of the key distribution, such as 0.99, at most 5 [default: uniform]
    #[arg(long, value_name = "T", value_parser = exponent)]
    pub zipf: Option<f64>,

    /// Namespace to write the keys to
    #[arg(short, long, value_name = "NAME", add = ArgValueCandidates::new(candidates::namespaces))]
    pub namespace: Option<String>,

    /// Save the results to a file, for use with --compare
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub save: Option<PathBuf>,

    /// Compare the results with a file written by --save
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub compare: Option<PathBuf>,
}

/// The mix of commands that a benchmark sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Workload {
    /// Only GET, on keys that are written in advance
    Read,
    /// Only SET
    Write,
    /// Nine GETs for each SET
    Mixed,
}

fn measured(text: &str) -> Result<Duration, String> {
    duration(text).and_then(|duration| match duration <= DURATION_MAX {
        true => Ok(duration),
        false => Err("must be at most 24h".into()),
    })
}

fn value_bytes(text: &str) -> Result<usize, String> {
    match parse_size(text)? {
        bytes @ 1..=VALUE_BYTES_MAX => Ok(bytes as usize),
        _ => Err("must be between 1 byte and 64MiB".into()),
    }
}

fn exponent(text: &str) -> Result<f64, String> {
    let exponent = text.parse().ok().filter(|exponent| (0.0..=ZIPF_MAX).contains(exponent));
    exponent.ok_or_else(|| format!("expected a number from 0 (uniform) to {ZIPF_MAX}"))
}
