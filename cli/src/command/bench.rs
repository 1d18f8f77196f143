//! `dcache bench`: a load generator that measures a cluster's throughput and latency.
//!
//! ```text
//! write keys ─► threads connect their clients ─► all start together ─► merge tallies ─► remove keys ─► report
//! ```
//!
//! Each `worker` thread owns a subset of the clients and of the request schedule, so threads never wait for each other.
//! The main task only collects their counts and handles Ctrl-C.

mod client;
mod cpu;
mod fill;
mod pace;
mod report;
mod requests;
mod schedule;
mod tally;
mod worker;

use crate::args::bench::{Bench, Workload};
use cpu::CpuLoad;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::{GatewayClient, Gateways};
use dcache_app::output::LiveLine;
use dcache_app::output::format_us;
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_client::Value;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::text::counted;
use report::{BenchReport, BenchSettings};
use requests::{Dataset, TTL_EXTRA};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tally::Tally;
use tokio::sync::{mpsc, watch};
use worker::{BenchWorker, WorkerOrder, WorkerReport};

/// Maximum total size of the values that all clients may have in flight, in bytes.
const SENT_BYTES_MAX: usize = 1 << 30;

const THREADS_MAX: usize = 16;

/// The parameters of a benchmark run, shared by all worker threads.
#[derive(Debug)]
pub struct BenchPlan {
    workload: Workload,
    threads: u32,
    clients: u32,
    pipeline: usize,
    duration: Duration,
    /// Target requests per second. `None` runs a closed loop at the highest rate that the clients reach.
    rate: Option<u32>,
    /// The exponent of the Zipf key distribution. 0 selects a uniform distribution.
    exponent: f64,
    data: Arc<Dataset>,
}

/// Runs `dcache bench`.
pub async fn run(app: &App, args: &Bench) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(report::COLUMNS, report::KIND, report::FIELDS)?;
        return Ok(Exit::Ok);
    }

    let in_flight = usize::from(args.clients) * usize::from(args.pipeline) * args.size;
    if in_flight > SENT_BYTES_MAX {
        let requested = format_size(in_flight as u64);
        let most = format_size(SENT_BYTES_MAX as u64);
        return Err(CliError::usage(format!("clients would have {requested} in flight, but the limit is {most}"))
            .hint("reduce --clients, --pipeline or --size"));
    }

    let before = args.compare.as_deref().map(BenchReport::load).transpose()?;
    if let Some(path) = args.save.as_deref().filter(|path| path.is_dir()) {
        return Err(CliError::usage(format!("{} is a directory", path.display()))
            .hint("pass a file name, such as --save before.json"));
    }

    let mut gateway = GatewayClient::open(app, args.namespace.as_deref()).await?;
    let data = Dataset::new(gateway.prefix().unwrap_or_default(), args.keys, args.size, args.duration);
    gateway.check_inside(&data.name(0))?;
    confirm(app, &mut gateway, &data).await?;

    let mut signals = CliSignals::listen()?;
    let gateways = Arc::new(gateway.gateways().await);
    let plan = Arc::new(BenchPlan {
        workload: args.workload,
        threads: threads(args.clients),
        clients: args.clients.into(),
        pipeline: args.pipeline.into(),
        duration: args.duration,
        rate: args.rate,
        exponent: args.zipf.unwrap_or_default(),
        data: Arc::new(data),
    });
    let settings = BenchSettings::new(&plan, gateways.addresses.len());

    dcache_app::note_dev_build(&app.out);
    app.out.status(&settings.to_string());
    let line = LiveLine::start(&app.out);
    if args.workload != Workload::Write {
        let show = |done| line.show(format!("writing keys: {done} of {}", args.keys));
        tokio::select! {
            signal = signals.next() => {
                line.finish();
                print_leftover_keys(app, &plan);
                return Ok(signal);
            }
            written = fill::for_each_key(&gateways, &plan.data, Dataset::set, show) => written?,
        }
    }

    let measured = measure(&plan, &gateways, &mut signals, &line).await;
    let is_whole = measured.as_ref().is_ok_and(|measured| measured.ended.is_none());
    let is_removed = is_whole && {
        let show = |done| line.show(format!("removing keys: {done} of {}", args.keys));
        tokio::select! {
            _ = signals.next() => false,
            removed = fill::for_each_key(&gateways, &plan.data, Dataset::unlink, show) => removed.is_ok(),
        }
    };
    line.finish();
    if !is_removed {
        print_leftover_keys(app, &plan);
    }

    let measured = measured?;
    if measured.begun.is_none() {
        return Ok(measured.ended.unwrap_or(Exit::Failed));
    }

    let report = BenchReport::new(settings, &measured);
    report.print(&app.out, before.as_ref())?;
    if let Some(path) = &args.save {
        report.save(path)?;
    }

    Ok(match measured.ended {
        Some(signal) => signal,
        None if measured.tally.errors.is_empty() => Exit::Ok,
        None if measured.tally.done() == 0 => Exit::Failed,
        None => Exit::Partial,
    })
}

/// Returns the number of worker threads. Uses at most half of the CPUs, because nodes may run on the same machine.
fn threads(clients: u16) -> u32 {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    cpus.div_ceil(2).min(THREADS_MAX).min(clients.into()) as u32
}

/// Asks for confirmation unless the cluster is empty, because the benchmark's keys may evict existing ones.
async fn confirm(app: &App, gateway: &mut GatewayClient, data: &Dataset) -> Result<()> {
    let mut requests = Vec::new();
    for database in 0..DATABASES {
        requests.push(vec![b"SELECT".to_vec(), database.to_string().into_bytes()]);
        requests.push(vec![b"DBSIZE".to_vec()]);
    }
    requests.push(vec![b"SELECT".to_vec(), gateway.database().to_string().into_bytes()]);
    let replies = gateway.pipeline(&requests).await?;

    // If `SELECT` failed, the following `DBSIZE` describes the wrong database.
    let sizes = replies.as_chunks::<2>().0.iter().map(|pair| match pair {
        [Value::Error(_), _] => None,
        [_, size] => size.as_integer(),
    });
    let sizes: Option<Vec<i64>> = sizes.collect();
    let there = match sizes.map(|sizes| sizes.iter().sum::<i64>()) {
        Some(0) => return Ok(()),
        Some(keys) => keys.to_string(),
        None => "this user is not allowed to count them".into(),
    };

    let target = app.target()?;
    let reserve = format_size(u64::from(data.keys) * data.value.len() as u64);
    let question = format!(
        "The cluster already has keys ({there}). The benchmark writes up to {} more, with {reserve} of \
             values, and removes them at the end. It may evict existing keys if memory is low, and it slows \
             down other clients. Continue?",
        data.keys
    );
    app.confirm(&question, Danger::Moderate, &target)
}

fn print_leftover_keys(app: &App, plan: &BenchPlan) {
    let time = format_duration_ms((plan.duration + TTL_EXTRA).as_millis() as u64);
    app.out.status(&format!("keys with the prefix {} were not removed; they expire within {time}", plan.data.prefix));
}

/// The raw results of a benchmark run.
#[derive(Debug, Default)]
pub struct BenchCounts {
    tally: Tally,
    /// The start of the measurement. `None` if the run was interrupted before it started.
    begun: Option<Instant>,
    took: Duration,
    /// The CPU load of the busiest worker thread.
    load: CpuLoad,
    /// The exit code of the signal that stopped the run early, if any.
    ended: Option<Exit>,
}

async fn measure(
    plan: &Arc<BenchPlan>,
    gateways: &Arc<Gateways>,
    signals: &mut CliSignals,
    line: &LiveLine,
) -> Result<BenchCounts> {
    let (orders, ordered) = watch::channel(WorkerOrder::Wait);
    let (reports, mut receiver) = mpsc::channel(64);
    for thread in 0..plan.threads {
        let plan = plan.clone();
        let gateways = gateways.clone();
        BenchWorker { plan, gateways, thread, orders: ordered.clone(), reports: reports.clone() }.start()?;
    }
    drop(reports);

    line.show(format!("connecting {}", counted(plan.clients, "client")));
    let mut measured = BenchCounts::default();
    let mut ready = 0;
    let mut done = 0;
    let mut end = Instant::now();
    while done < plan.threads {
        tokio::select! {
            reports = receiver.recv() => match reports {
                Some(WorkerReport::Ready) => {
                    ready += 1;
                    if ready == plan.threads {
                        let begun = Instant::now();
                        measured.begun = Some(begun);
                        end = begun + plan.duration;
                        orders.send_replace(WorkerOrder::Run(begun));
                    }
                }
                Some(WorkerReport::Counted(tally)) => {
                    measured.tally.merge(&tally);
                    line.show(progress(plan, &measured));
                }
                Some(WorkerReport::Done(load)) => {
                    done += 1;
                    if load.total() > measured.load.total() {
                        measured.load = load;
                    }
                }
                Some(WorkerReport::Failed(error)) => return Err(error),
                None => return Err(CliError::new(Exit::Bug, "a worker thread exited unexpectedly")),
            },
            signal = signals.next() => {
                // Exit immediately on a second signal, or if the measurement has not started.
                if measured.ended.replace(signal).is_some() || measured.begun.is_none() {
                    break;
                }
                end = end.min(Instant::now());
                orders.send_replace(WorkerOrder::Stop);
            }
        }
    }

    if let Some(begun) = measured.begun {
        measured.took = measured.tally.last_reply.map_or(end, |last| last.max(end)).saturating_duration_since(begun);
    }
    Ok(measured)
}

fn progress(plan: &BenchPlan, measured: &BenchCounts) -> String {
    let passed = measured.begun.map(|begun| begun.elapsed().min(plan.duration)).unwrap_or_default();
    let rate = measured.tally.done() as f64 / passed.as_secs_f64().max(0.001);
    let p99 = measured.tally.waits.quantile(0.99).map_or_else(|| "-".into(), |p99| format_us(p99.as_secs_f64() * 1e6));
    let errors = measured.tally.errors.values().sum::<u64>();
    format!(
        "{} s of {}   {}/s   p99 {p99}   {}",
        passed.as_secs(),
        format_duration_ms(plan.duration.as_millis() as u64),
        format_count(rate),
        counted(errors, "error")
    )
}
