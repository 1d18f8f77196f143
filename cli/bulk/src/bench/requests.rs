//! What clients ask for: keys, values, and requests as bytes.

use crate::bench::args::Workload;
use dcache_protocol::resp::value::encode_request;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rand_distr::Zipf;
use std::io::Write as _;
use std::time::Duration;

/// One request in so many writes, where reads and writes are mixed.
const WRITE_EACH: u32 = 10;

/// How much longer than the measurement keys live: they must be there until its end, however long it takes to write them.
pub const TTL_EXTRA: Duration = Duration::from_secs(600);

/// The keys and their values.
#[derive(Clone, Debug)]
pub struct Dataset {
    /// What names of keys begin with.
    pub prefix: String,
    pub keys: u32,
    pub value: Vec<u8>,
    /// Milliseconds, as text.
    ttl: String,
}

impl Dataset {
    /// `within` is the prefix of the namespace, if it has one.
    pub fn new(within: &str, keys: u32, value_bytes: usize, duration: Duration) -> Dataset {
        // Bytes at random, as otherwise a value could be kept in less room than its size.
        let mut value = vec![0; value_bytes];
        StdRng::seed_from_u64(0).fill(&mut value[..]);
        let ttl = (duration + TTL_EXTRA).as_millis().to_string();
        Dataset { prefix: format!("{within}bench:"), keys, value, ttl }
    }

    /// The name of the key with this number.
    pub fn name(&self, number: u32) -> Vec<u8> {
        let mut name = Vec::with_capacity(self.prefix.len() + 10);
        // A vector takes all that is written.
        let _ = write!(name, "{}{number:09}", self.prefix);
        name
    }

    pub fn get(&self, number: u32, out: &mut Vec<u8>) {
        encode_request(&[b"GET", &self.name(number)[..]], out);
    }

    pub fn set(&self, number: u32, out: &mut Vec<u8>) {
        encode_request(&[b"SET", &self.name(number)[..], &self.value, b"PX", self.ttl.as_bytes()], out);
    }

    pub fn unlink(&self, number: u32, out: &mut Vec<u8>) {
        encode_request(&[b"UNLINK", &self.name(number)[..]], out);
    }
}

/// Draws requests. The same `seed` draws the same ones, so that two measurements ask for the same.
#[derive(Debug)]
pub struct RequestGenerator {
    workload: Workload,
    keys: u32,
    /// Of ranks, from 1 on. None: all keys are asked for equally often.
    ranks: Option<Zipf<f64>>,
    rng: StdRng,
}

impl RequestGenerator {
    pub fn new(workload: Workload, keys: u32, exponent: f64, seed: u64) -> RequestGenerator {
        // It refuses no keys at all, and exponents below 0.
        let ranks = (exponent > 0.0).then(|| Zipf::new(keys.into(), exponent).ok()).flatten();
        RequestGenerator { workload, keys, ranks, rng: StdRng::seed_from_u64(seed) }
    }

    /// Adds one; whether it reads.
    pub fn add(&mut self, data: &Dataset, out: &mut Vec<u8>) -> bool {
        let key = match self.ranks {
            Some(ranks) => self.rng.sample(ranks) as u32 - 1,
            None => self.rng.gen_range(0..self.keys),
        };
        let is_read = match self.workload {
            Workload::Read => true,
            Workload::Write => false,
            Workload::Mixed => self.rng.gen_range(0..WRITE_EACH) > 0,
        };
        match is_read {
            true => data.get(key, out),
            false => data.set(key, out),
        }
        is_read
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_of_the_keys_that_are_there_and_expire() {
        let data = Dataset::new("shop:", 1, 3, Duration::from_secs(1));
        let mut out = Vec::new();
        assert!(RequestGenerator::new(Workload::Read, 1, 0.0, 1).add(&data, &mut out));
        assert_eq!(out, b"*2\r\n$3\r\nGET\r\n$20\r\nshop:bench:000000000\r\n");
        out.clear();
        assert!(!RequestGenerator::new(Workload::Write, 1, 0.99, 1).add(&data, &mut out));
        assert!(out.starts_with(b"*5\r\n$3\r\nSET\r\n$20\r\nshop:bench:000000000\r\n$3\r\n"));
        assert!(out.ends_with(b"$2\r\nPX\r\n$6\r\n601000\r\n"));
    }

    #[test]
    fn one_request_in_ten_writes_where_they_are_mixed() {
        let data = Dataset::new("", 1_000, 1, Duration::from_secs(1));
        let (mut requests, mut out) = (RequestGenerator::new(Workload::Mixed, 1_000, 0.0, 1), Vec::new());
        let reads = (0..10_000).filter(|_| requests.add(&data, &mut out)).count();
        assert!((8_850..9_150).contains(&reads), "{reads}");
    }
}
