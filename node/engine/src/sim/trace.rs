//! Request traces in CSV format, with one request per line: `time_s,key_id,key_size,value_size,op,ttl_s`.
//!
//! Times and TTLs are ignored, because no replay uses them. The caller is responsible for decompression.

use std::io::{self, BufRead};

const HEADER: &str = "time_s,key_id,key_size,value_size,op,ttl_s";

/// Upper bound on key ids. Ids are dense, so a larger one indicates a malformed trace.
const KEYS_MAX: u32 = 1 << 28;

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceOp {
    /// Reads the key, and stores it after a miss.
    Get,
    /// Stores the key.
    Set,
    /// Deletes the key.
    Delete,
}

/// One request of a trace.
#[derive(Clone, Copy, Debug)]
pub struct TraceRequest {
    /// The key's id. Ids are dense and start at 0.
    pub key: u32,
    /// Size of the key and value in bytes.
    pub bytes: u32,
    /// The operation.
    pub op: TraceOp,
}

/// A sequence of requests.
#[derive(Debug, Default)]
pub struct Trace {
    /// The requests, in order.
    pub requests: Vec<TraceRequest>,
    /// Number of distinct keys.
    pub keys: usize,
    /// Total size of the distinct objects in bytes, each at its last size.
    pub footprint: u64,
}

impl Trace {
    /// Parses a CSV trace. If `all_get` is set, sets are treated as gets, as in other cache simulators.
    pub fn read(mut lines: impl BufRead, all_get: bool) -> io::Result<Trace> {
        let invalid =
            |line: &str| io::Error::new(io::ErrorKind::InvalidData, format!("invalid trace line: {}", line.trim_end()));
        let mut line = String::new();
        lines.read_line(&mut line)?;
        if line.trim_end() != HEADER {
            return Err(invalid(&line));
        }
        let mut requests = Vec::new();
        loop {
            line.clear();
            if lines.read_line(&mut line)? == 0 {
                return Ok(Trace::of(requests));
            }
            requests.push(parse(line.trim_end(), all_get).ok_or_else(|| invalid(&line))?);
        }
    }

    /// Builds a trace from a list of requests.
    pub fn of(requests: Vec<TraceRequest>) -> Self {
        let keys = requests.iter().map(|request| request.key as usize + 1).max().unwrap_or(0);
        let mut sizes = vec![0u32; keys];
        for request in &requests {
            sizes[request.key as usize] = request.bytes;
        }
        let footprint = sizes.iter().map(|size| u64::from(*size)).sum();
        Self { requests, keys, footprint }
    }
}

fn parse(line: &str, all_get: bool) -> Option<TraceRequest> {
    let mut fields = line.split(',').skip(1);
    let key = fields.next()?.parse().ok().filter(|key| *key < KEYS_MAX)?;
    let key_size: u32 = fields.next()?.parse().ok()?;
    let value_size: u32 = fields.next()?.parse().ok()?;
    let op = match fields.next()? {
        "g" => TraceOp::Get,
        "s" if all_get => TraceOp::Get,
        "s" => TraceOp::Set,
        "d" => TraceOp::Delete,
        _ => return None,
    };
    Some(TraceRequest { key, bytes: key_size.checked_add(value_size)?, op })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_lines_and_rejects_malformed_ones() {
        let request = parse("3,17,20,717,s,0", false).expect("a line");
        assert_eq!((request.key, request.bytes, request.op), (17, 737, TraceOp::Set));
        assert_eq!(parse("3,17,20,717,s,0", true).expect("a line").op, TraceOp::Get);
        for broken in ["3,17,20,717,x,0", "3,17,4294967295,1,g,0", "3,4000000000,20,1,g,0", "3,17", ""] {
            assert!(parse(broken, false).is_none(), "{broken}");
        }
    }
}
