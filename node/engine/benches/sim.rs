//! Compares eviction policies by replaying request traces.
//!
//! Run `cargo bench -p dcache-engine --bench sim -- [--policies a,b] [--gets] [--seed N] [--requests-per-tick N]
//! FILE…`. The files use the trace format of `engine::sim` and may be gzip-compressed.

#![allow(clippy::print_stdout, clippy::print_stderr)]

use dcache_engine::Policy;
use dcache_engine::sim::{ReplayClock, ReplayReport, Trace, WorkloadShape};
use flate2::bufread::MultiGzDecoder;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;

const USAGE: &str = "usage: cargo bench -p dcache-engine --bench sim -- [OPTIONS] FILE...
  FILE                       CSV trace (time_s,key_id,key_size,value_size,op,ttl_s), optionally .gz
  --shapes SEED,SEED         also replay generated traces: loops, scans, bursts, phases
  --shares PART,PART         cache sizes as fractions of the footprint; default: 0.001,0.01,0.1,0.25
  --policies NAME,NAME       policies to compare; default: all except none
  --gets                     treat sets as gets
  --seed N                   seed for hashing keys
  --requests-per-tick N      default: 1";

#[derive(Debug, Default)]
struct Options {
    files: Vec<PathBuf>,
    shapes: Vec<u64>,
    shares: Vec<f64>,
    policies: Vec<Policy>,
    clock: ReplayClock,
    all_get: bool,
}

fn main() -> ExitCode {
    if std::env::args().skip(1).all(|argument| argument == "--bench") {
        // A plain `cargo bench` runs every benchmark without arguments. Without a trace there is nothing to do.
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let Some(options) = options() else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let mut report = ReplayReport::new(&options.policies, options.clock);
    println!("{}", report.heading());
    for file in &options.files {
        match read(file, options.all_get) {
            Ok(trace) => print!("{}", report.add(&name(file), &trace, &options.shares)),
            Err(error) => {
                eprintln!("{}: {error}", file.display());
                return ExitCode::FAILURE;
            }
        }
    }
    for (shape, seed) in
        WorkloadShape::ALL.into_iter().flat_map(|shape| options.shapes.iter().map(move |seed| (shape, *seed)))
    {
        print!("{}", report.add(&format!("{shape:?}-{seed}"), &shape.trace(seed), &options.shares));
    }
    println!("\n{}", report.summary());
    ExitCode::SUCCESS
}

/// Parses the command line. Returns `None` if it is invalid.
fn options() -> Option<Options> {
    let mut options = Options { shares: vec![0.001, 0.01, 0.1, 0.25], ..Options::default() };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            // Cargo appends this flag.
            "--bench" => {}
            "--gets" => options.all_get = true,
            "--seed" => options.clock.seed = arguments.next()?.parse().ok()?,
            "--requests-per-tick" => options.clock.requests_per_tick = arguments.next()?.parse().ok()?,
            "--policies" => options.policies = list(&arguments.next()?)?,
            "--shapes" => options.shapes = list(&arguments.next()?)?,
            "--shares" => options.shares = list(&arguments.next()?)?,
            other if other.starts_with('-') => return None,
            file => options.files.push(PathBuf::from(file)),
        }
    }
    if options.policies.is_empty() {
        options.policies = Policy::ALL.into_iter().filter(|policy| *policy != Policy::None).collect();
    }
    (!options.files.is_empty() || !options.shapes.is_empty()).then_some(options)
}

fn list<T: FromStr>(text: &str) -> Option<Vec<T>> {
    text.split(',').map(|word| word.parse().ok()).collect()
}

fn read(file: &Path, all_get: bool) -> io::Result<Trace> {
    // Cargo runs a benchmark in the package directory, not in the caller's working directory.
    let from_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
    let opened = File::open(file).or_else(|error| File::open(from_root).map_err(|_| error))?;
    let bytes = BufReader::with_capacity(1 << 16, opened);
    let lines: Box<dyn BufRead> = match file.extension() {
        Some(extension) if extension == "gz" => Box::new(BufReader::new(MultiGzDecoder::new(bytes))),
        _ => Box::new(bytes),
    };
    Trace::read(lines, all_get)
}

fn name(file: &Path) -> String {
    let name = file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    name.split('.').next().unwrap_or_default().to_owned()
}
