//! The benchmark's keys and values, and the generator of encoded requests.

use crate::args::bench::Workload;
use dcache_protocol::resp::value::encode_request;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rand_distr::Zipf;
use std::io::Write as _;
use std::time::Duration;

/// In the mixed workload, one request in this many is a write.
const WRITE_EACH: u32 = 10;

/// Extra TTL of the keys beyond the run's duration. Keys must outlive the run even if writing them all takes a long
/// time.
pub const TTL_EXTRA: Duration = Duration::from_secs(600);

/// The benchmark's keys, and the value that they all hold.
#[derive(Clone, Debug)]
pub struct Dataset {
    /// The prefix of every key name.
    pub prefix: String,
    pub keys: u32,
    pub value: Vec<u8>,
    /// The TTL in milliseconds, formatted as the argument of `PX`.
    ttl: String,
}

impl Dataset {
    /// Creates the dataset. `within` is the namespace's key prefix, or empty if it has none.
    pub fn new(within: &str, keys: u32, value_bytes: usize, duration: Duration) -> Dataset {
        // Use random bytes, so that the value cannot be stored in a more compact form.
        let mut value = vec![0; value_bytes];
        StdRng::seed_from_u64(0).fill(&mut value[..]);
        let ttl = (duration + TTL_EXTRA).as_millis().to_string();
        Dataset { prefix: format!("{within}bench:"), keys, value, ttl }
    }

    /// Returns the name of the key with index `number`.
    pub fn name(&self, number: u32) -> Vec<u8> {
        let mut name = Vec::with_capacity(self.prefix.len() + 10);
        // Writing to a `Vec` cannot fail.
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

/// A generator of random requests. The same seed yields the same sequence, so runs are comparable.
#[derive(Debug)]
pub struct RequestGenerator {
    workload: Workload,
    keys: u32,
    /// The distribution of key ranks, which start at 1. `None` selects keys uniformly.
    ranks: Option<Zipf<f64>>,
    rng: StdRng,
}

impl RequestGenerator {
    pub fn new(workload: Workload, keys: u32, exponent: f64, seed: u64) -> RequestGenerator {
        // `Zipf::new` fails only for zero keys or a negative exponent.
        let ranks = (exponent > 0.0).then(|| Zipf::new(keys.into(), exponent).ok()).flatten();
        RequestGenerator { workload, keys, ranks, rng: StdRng::seed_from_u64(seed) }
    }

    /// Appends one random request to `out`. Returns whether it is a read.
    pub fn add(&mut self, data: &Dataset, out: &mut Vec<u8>) -> bool {
        let key = match self.ranks {
            Some(ranks) => self.rng.sample(ranks) as u32 - 1,
            None => self.rng.random_range(0..self.keys),
        };
        let is_read = match self.workload {
            Workload::Read => true,
            Workload::Write => false,
            Workload::Mixed => self.rng.random_range(0..WRITE_EACH) > 0,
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
    fn requests_use_dataset_keys_and_ttl() {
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
    fn mixed_workload_writes_one_in_ten() {
        let data = Dataset::new("", 1_000, 1, Duration::from_secs(1));
        let (mut requests, mut out) = (RequestGenerator::new(Workload::Mixed, 1_000, 0.0, 1), Vec::new());
        let reads = (0..10_000).filter(|_| requests.add(&data, &mut out)).count();
        assert!((8_850..9_150).contains(&reads), "{reads}");
    }
}
