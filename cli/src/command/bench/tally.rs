//! Request outcomes and latencies. Clients record them per thread, and the main task merges them.

use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of distinct error codes that are counted. A server could send any number of different codes.
const ERRORS_MAX: usize = 32;
const WORD_BYTES_MAX: usize = 32;

/// Maximum recorded latency. Longer ones are clamped to it.
const WAIT_MAX: Duration = Duration::from_secs(3 * 86_400);

/// The error code used if a reply has none, or if there are too many distinct codes.
const OTHER: &str = "ERR";

#[derive(Clone, Debug, Default)]
pub struct Tally {
    pub waits: ResponseTimes,
    pub reads: u64,
    pub hits: u64,
    pub writes: u64,
    /// Error counts, keyed by the reply's error code or by the type of connection failure.
    pub errors: BTreeMap<String, u64>,
    /// Number of requests that were due but never sent, because all clients were waiting for replies.
    pub unsent: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub last_reply: Option<Instant>,
}

/// A latency histogram with 1% precision. Latency runs from a request's scheduled time until its reply, or until the
/// client gave up.
#[derive(Clone, Debug)]
pub struct ResponseTimes(Histogram<u64>);

impl Default for ResponseTimes {
    fn default() -> ResponseTimes {
        ResponseTimes(
            Histogram::new_with_max(WAIT_MAX.as_nanos() as u64, 2).expect("the histogram parameters are valid"),
        )
    }
}

impl ResponseTimes {
    fn add(&mut self, time: Duration) {
        self.add_many(time, 1);
    }

    fn add_many(&mut self, time: Duration, count: u64) {
        self.0.saturating_record_n(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX), count);
    }

    /// Returns the latency at quantile `share`, or `None` if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        (!self.0.is_empty()).then(|| Duration::from_nanos(self.0.value_at_quantile(share)))
    }

    pub fn longest(&self) -> Option<Duration> {
        self.quantile(1.0)
    }
}

impl Tally {
    /// Records a complete, raw reply to a request that was scheduled at `due`.
    pub fn on_reply(&mut self, is_read: bool, due: Instant, reply: &[u8]) {
        let now = Instant::now();
        self.bytes_received += reply.len() as u64;
        self.last_reply = Some(now);

        if let [b'-' | b'!', text @ ..] = reply {
            // Do not record the latency of errors, because a fast rejection would make the results look better.
            return self.failed(error_code(text), 1);
        }

        self.waits.add(now.saturating_duration_since(due));
        match is_read {
            true => {
                self.reads += 1;
                self.hits += u64::from(!is_null(reply));
            }
            false => self.writes += 1,
        }
    }

    pub fn on_no_reply(&mut self, code: &str, due: Instant) {
        self.waits.add(due.elapsed());
        self.failed(code, 1);
    }

    /// Records `count` requests that were due but never sent. The last one has been overdue for `waited`, and each
    /// earlier one for `step` longer.
    pub fn unsent(&mut self, count: u64, waited: Duration, step: Duration) {
        self.unsent += count;
        // Bound the work by grouping the requests into at most 10,000 distinct latencies.
        let groups = count.min(10_000);
        let first_of = |group| u32::try_from(count * group / groups).unwrap_or(u32::MAX);
        for group in 0..groups {
            let first = first_of(group);
            self.waits.add_many(waited + step * first, (first_of(group + 1) - first).into());
        }
    }

    pub fn failed(&mut self, code: &str, times: u64) {
        let is_new = !self.errors.contains_key(code);
        let code = if is_new && self.errors.len() >= ERRORS_MAX { OTHER } else { code };
        *self.errors.entry(code.into()).or_default() += times;
    }

    pub fn merge(&mut self, other: &Tally) {
        self.waits.0 += &other.waits.0;
        self.reads += other.reads;
        self.hits += other.hits;
        self.writes += other.writes;
        self.unsent += other.unsent;
        self.bytes_sent += other.bytes_sent;
        self.bytes_received += other.bytes_received;
        self.last_reply = self.last_reply.max(other.last_reply);
        for (code, times) in &other.errors {
            self.failed(code, *times);
        }
    }

    /// Returns the number of successful requests.
    pub fn done(&self) -> u64 {
        self.reads + self.writes
    }
}

/// Returns the code at the start of an error reply.
fn error_code(text: &[u8]) -> &str {
    let end = text.iter().position(|byte| !byte.is_ascii_uppercase()).unwrap_or(text.len());
    let code = std::str::from_utf8(&text[..end.min(WORD_BYTES_MAX)]).unwrap_or_default();
    if code.is_empty() { OTHER } else { code }
}

fn is_null(reply: &[u8]) -> bool {
    reply.starts_with(b"$-1") || reply.starts_with(b"_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_classified_by_outcome() {
        let (mut tally, now) = (Tally::default(), Instant::now());
        for (is_read, reply) in
            [(true, &b"$1\r\nx\r\n"[..]), (true, b"$-1\r\n"), (false, b"+OK\r\n"), (false, b"-OOM no room\r\n")]
        {
            tally.on_reply(is_read, now, reply);
        }
        tally.on_reply(true, now, b"-\r\n");
        assert_eq!((tally.reads, tally.hits, tally.writes, tally.done()), (2, 1, 1, 3));
        assert_eq!(tally.errors, BTreeMap::from([("OOM".into(), 1), ("ERR".into(), 1)]));
        let mut all = tally.clone();
        all.merge(&tally);
        assert_eq!((all.done(), all.errors["OOM"], all.bytes_received), (6, 2, 2 * tally.bytes_received));
    }

    #[test]
    fn error_codes_are_bounded() {
        let mut tally = Tally::default();
        for number in 0..1_000u32 {
            let letters: String = (0..4).map(|at| char::from(b'A' + (number >> (4 * at) & 15) as u8)).collect();
            tally.on_reply(true, Instant::now(), format!("-{letters}{} x\r\n", "X".repeat(100)).as_bytes());
        }
        assert!(tally.errors.len() <= ERRORS_MAX + 1 && tally.errors.keys().all(|code| code.len() <= WORD_BYTES_MAX));
        assert_eq!(tally.errors.values().sum::<u64>(), 1_000);
    }
}
