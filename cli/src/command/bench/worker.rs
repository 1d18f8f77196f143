//! A benchmark worker thread. It connects its clients, waits for the start signal, and reports their counts.

use super::BenchPlan;
use super::client::{BenchClient, ThreadShared};
use super::cpu::{CpuLoad, CpuReading};
use super::pace::{BenchPace, GRACE};
use super::requests::RequestGenerator;
use super::schedule::RequestSchedule;
use super::tally::Tally;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::Gateways;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, LocalSet};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// An instruction from the main task to the worker threads.
#[derive(Clone, Copy, Debug)]
pub enum WorkerOrder {
    Wait,
    /// Start the run. All threads use this instant as their start time.
    Run(Instant),
    Stop,
}

/// A message from a worker thread to the main task.
pub enum WorkerReport {
    /// All clients are connected.
    Ready,
    /// The counts since the previous report.
    Counted(Box<Tally>),
    /// The thread has finished, with this CPU load.
    Done(CpuLoad),
    Failed(CliError),
}

pub struct BenchWorker {
    pub plan: Arc<BenchPlan>,
    pub gateways: Arc<Gateways>,
    /// The index of this thread.
    pub thread: u32,
    pub orders: watch::Receiver<WorkerOrder>,
    pub reports: mpsc::Sender<WorkerReport>,
}

impl BenchWorker {
    pub fn start(self) -> Result<()> {
        let thread = std::thread::Builder::new().name(format!("bench-{}", self.thread));
        let started = thread.spawn(move || {
            let reports = self.reports.clone();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let ended = match runtime {
                Ok(runtime) => LocalSet::new().block_on(&runtime, self.work()),
                Err(error) => Err(CliError::failed("cannot create the async runtime").why(error)),
            };
            // Sending fails only if the command has already exited.
            let _ = reports.blocking_send(ended.map_or_else(WorkerReport::Failed, WorkerReport::Done));
        });
        started.map(drop).map_err(|error| CliError::failed("cannot start a thread").why(error))
    }

    async fn work(mut self) -> Result<CpuLoad> {
        let threads = self.plan.threads;
        let mut clients = Vec::new();
        for number in (self.thread..self.plan.clients).step_by(threads as usize) {
            clients.push(BenchClient::connect(number as usize, self.gateways.clone()).await?);
        }

        self.report(WorkerReport::Ready).await;
        let begun = loop {
            let order = *self.orders.borrow_and_update();
            match order {
                WorkerOrder::Run(begun) => break begun,
                WorkerOrder::Wait if self.orders.changed().await.is_ok() => {}
                WorkerOrder::Wait | WorkerOrder::Stop => return Ok(CpuLoad::default()),
            }
        };

        let schedule = self.plan.rate.map(|rate| RequestSchedule { rate, threads, thread: self.thread });
        let pace = BenchPace::new(begun, self.plan.duration, schedule);
        let workload = self.plan.workload;
        let keys = self.plan.data.keys;
        let shared = Rc::new(ThreadShared {
            pace: pace.map_err(|error| CliError::failed("cannot create a timer").why(error))?,
            data: self.plan.data.clone(),
            requests: RefCell::new(RequestGenerator::new(workload, keys, self.plan.exponent, self.thread.into())),
            tally: RefCell::default(),
            pipeline: self.plan.pipeline,
        });

        let before = CpuReading::read();
        let mut running = JoinSet::new();
        for client in clients {
            running.spawn_local(client.run(shared.clone()));
        }

        let mut ticks = tokio::time::interval(REPORT_INTERVAL);
        let mut is_stopped = false;
        loop {
            let last = shared.pace.closed() + GRACE;
            tokio::select! {
                ended = running.join_next() => match ended {
                    None => break,
                    Some(Ok(result)) => result.map_err(|error| CliError::failed("a timer failed").why(error))?,
                    Some(Err(error)) => return Err(CliError::new(Exit::Bug, "a client task exited unexpectedly").why(error)),
                },
                _ = ticks.tick() => self.report(WorkerReport::Counted(Box::new(shared.tally.take()))).await,
                // An error means that the main task has exited, so stop in that case too.
                _ = self.orders.changed(), if !is_stopped => {
                    is_stopped = true;
                    shared.pace.end_now();
                }
                () = tokio::time::sleep_until(last.into()) => {
                    running.shutdown().await;
                    break;
                }
            }
        }

        let load = CpuReading::read().load_since(before);
        let mut rest = shared.tally.take();
        shared.pace.count_unsent(&mut rest);
        self.report(WorkerReport::Counted(Box::new(rest))).await;
        Ok(load)
    }

    async fn report(&self, reports: WorkerReport) {
        // Sending fails only if the command has already exited.
        let _ = self.reports.send(reports).await;
    }
}
