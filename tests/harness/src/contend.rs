//! Clients that read and write the same few keys concurrently, recording every operation for the linearizability
//! checker.
//!
//! Clients that each write their own keys are in `history.rs`.

#![allow(clippy::print_stdout)]

use super::history::History;
use super::resp::RespClient;
use super::*;
use dcache_sim::linearizable::{Kind, Operation, check};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

const CLIENTS: usize = 3;
const KEYS: usize = 3;

/// A few contended keys and the operations recorded on each.
pub struct Contended {
    keys: Vec<(String, Mutex<Vec<Operation>>)>,
    /// The last value written. Every write uses a new value.
    next: AtomicU64,
    began: Instant,
}

impl Contended {
    /// Writes an initial value to every key. Nothing expires or is evicted, so no later read may miss.
    pub fn begin(prefix: &str, nodes: &[Node]) -> Contended {
        let key = |number: usize| (format!("{prefix}{number}"), Mutex::default());
        let contended =
            Contended { keys: (0..KEYS).map(key).collect(), next: AtomicU64::new(0), began: Instant::now() };
        let mut client = RespClient::connect(&nodes[0].gateway);
        for (name, operations) in &contended.keys {
            let written = contended.write(&mut client, name);
            assert!(written.is_some_and(|operation| operation.end != u64::MAX), "{name} could not be written");
            operations.lock().unwrap().extend(written);
        }
        contended
    }

    /// Runs the clients against the gateways of `history` until `faults` returns.
    pub fn run<T>(&self, history: &History, faults: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            for number in 0..CLIENTS {
                scope.spawn(move || self.take_part(history, number));
            }
            let over = history::Over(&history.is_over);
            let result = faults();
            drop(over);
            result
        })
    }

    fn take_part(&self, history: &History, number: usize) {
        let mut rng = Rng(2000 + number as u64);
        let mut client = None;
        while !history.is_over.load(SeqCst) {
            let Some(connected) = client.as_mut() else {
                client = history.connect(&mut rng);
                continue;
            };
            std::thread::sleep(history.pause);
            let (name, operations) = &self.keys[rng.next_u64() as usize % KEYS];
            let operation = match rng.next_u64() % 2 {
                0 => self.write(connected, name),
                _ => self.read(connected, name),
            };
            if operation.is_some_and(|operation| operation.end == u64::MAX) {
                client = None;
            }
            operations.lock().unwrap().extend(operation);
        }
    }

    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Writes a new value. Returns `None` if the write was definitely rejected.
    fn write(&self, client: &mut RespClient, name: &str) -> Option<Operation> {
        let value = self.next.fetch_add(1, SeqCst) + 1;
        let begin = self.now();
        let reply = client.try_request(&["SET", name, &value.to_string()]);
        let end = match reply.as_deref() {
            Ok("+OK\r\n") => self.now(),
            Ok(refused) if !refused.starts_with("-TIMEOUT") => return None,
            _ => u64::MAX,
        };
        Some(Operation { begin, end, kind: Kind::Write(value) })
    }

    /// Reads a value. Returns `None` if the reply was an error.
    fn read(&self, client: &mut RespClient, name: &str) -> Option<Operation> {
        let begin = self.now();
        let Ok(reply) = client.try_request(&["GET", name]) else {
            return Some(Operation { begin, end: u64::MAX, kind: Kind::Read(None) });
        };
        let value = reply.strip_prefix('$')?.split("\r\n").nth(1).and_then(|text| text.parse().ok());
        Some(Operation { begin, end: self.now(), kind: Kind::Read(value) })
    }

    /// Asserts that no read missed and that each key's history is linearizable. `what` labels the output.
    pub fn must_be_linearizable(&self, what: &str) {
        let mut count = 0;
        for (name, operations) in &self.keys {
            let operations = operations.lock().unwrap();
            count += operations.len();
            let missed = operations.iter().find(|seen| seen.kind == Kind::Read(None) && seen.end != u64::MAX);
            assert!(missed.is_none(), "{what}: {name} was lost: {missed:?}");
            check(&operations).unwrap_or_else(|why| panic!("{what}: {name}: {why}"));
        }
        println!("{what}: {count} operations of {CLIENTS} clients on the same {KEYS} keys are linearizable");
        assert!(count > 100, "the clients made too few requests");
    }
}
