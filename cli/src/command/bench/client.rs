//! A benchmark client: one connection that repeatedly sends a batch of requests and waits for the replies.

use super::pace::BenchPace;
use super::requests::{Dataset, RequestGenerator};
use super::tally::Tally;
use dcache_app::error::Result;
use dcache_app::gateway::Gateways;
use dcache_client::{Data as Connection, Error as ClientError};
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Delay between attempts to reconnect to an unreachable cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The error code for requests that still have no reply when the grace period after the run ends.
const NO_REPLY: &str = "NOREPLY";

/// State shared by all clients of one worker thread.
pub struct ThreadShared {
    pub pace: BenchPace,
    pub data: Arc<Dataset>,
    pub requests: RefCell<RequestGenerator>,
    pub tally: RefCell<Tally>,
    pub pipeline: usize,
}

pub struct BenchClient {
    number: usize,
    gateways: Arc<Gateways>,
    connection: Connection,
}

impl BenchClient {
    pub async fn connect(number: usize, gateways: Arc<Gateways>) -> Result<BenchClient> {
        let connection = gateways.connect(number).await?;
        Ok(BenchClient { number, gateways, connection })
    }

    pub async fn run(mut self, shared: Rc<ThreadShared>) -> io::Result<()> {
        let mut due = Vec::new();
        let mut reads = Vec::new();
        let mut bytes = Vec::new();
        loop {
            shared.pace.next(shared.pipeline, &mut due).await?;
            if due.is_empty() {
                return Ok(());
            }

            reads.clear();
            bytes.clear();
            for _ in &due {
                reads.push(shared.requests.borrow_mut().add(&shared.data, &mut bytes));
            }
            shared.tally.borrow_mut().bytes_sent += bytes.len() as u64;

            let mut sent = Sent { tally: &shared.tally, due: &due, reads: &reads, completed: 0, code: NO_REPLY };
            let result = self.connection.pipeline_encoded(&bytes, due.len(), |reply| sent.take_reply(reply)).await;
            if let Err(error) = result {
                sent.code = error_code(&error);
                drop(sent);
                self.connect_again(&shared).await;
            }
        }
    }

    /// Tries to reconnect until it succeeds or the measurement ends.
    async fn connect_again(&mut self, shared: &ThreadShared) {
        while Instant::now() < shared.pace.end() {
            match self.gateways.connect(self.number).await {
                Ok(connection) => {
                    self.connection = connection;
                    return;
                }
                Err(_) => shared.tally.borrow_mut().failed("UNREACHABLE", 1),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn error_code(error: &ClientError) -> &'static str {
    match error {
        ClientError::Timeout { .. } => "TIMEOUT",
        ClientError::Malformed { .. } => "MALFORMED",
        _ => "LOST",
    }
}

/// A batch of in-flight requests. On drop, each request without a reply is counted as an error.
struct Sent<'a> {
    tally: &'a RefCell<Tally>,
    due: &'a [Instant],
    reads: &'a [bool],
    completed: usize,
    code: &'static str,
}

impl Sent<'_> {
    fn take_reply(&mut self, reply: &[u8]) {
        self.tally.borrow_mut().on_reply(self.reads[self.completed], self.due[self.completed], reply);
        self.completed += 1;
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        let mut tally = self.tally.borrow_mut();
        for due in &self.due[self.completed..] {
            tally.on_no_reply(self.code, *due);
        }
    }
}
