//! Lets a transaction's scripts see its earlier `SCRIPT LOAD` and `SCRIPT FLUSH`.
//!
//! Those two need other nodes, so they run after the atomic part. Their effect on each later `EVALSHA` is known in
//! advance, and is written into that request.

use crate::round::compose::encoded;
use crate::script::{cache, machine};
use crate::transaction::with_request;
use dcache_commands::Command;
use dcache_protocol::resp::parse::Args;
use std::collections::BTreeMap;

/// A checksum that no script has.
const UNKNOWN_SUM: &[u8] = &[b'-'; 40];

/// The effect of a transaction's requests so far on the script cache.
#[derive(Default)]
struct CacheChanges {
    is_flushed: bool,
    loaded: BTreeMap<cache::Sum, Vec<u8>>,
}

/// Rewrites each `EVALSHA` whose script an earlier request loads or flushes.
pub(super) fn resolve_scripts(requests: &mut [Vec<u8>]) {
    let mut changes = CacheChanges::default();
    for request in requests {
        if let Some(rewritten) = with_request(request, |command, args| changes.apply(command, args)).flatten() {
            *request = rewritten;
        }
    }
}

impl CacheChanges {
    /// Records the effect of a request. Returns its replacement, if it needs one.
    fn apply(&mut self, command: &Command, args: Args<'_>) -> Option<Vec<u8>> {
        match command.name {
            "script|flush" => *self = CacheChanges { is_flushed: true, ..CacheChanges::default() },
            "script|load" => self.load(&args[2]),
            "eval" | "eval_ro" if self.is_flushed => self.load(&args[1]),
            "evalsha" => return self.resolve(b"EVAL", args),
            "evalsha_ro" => return self.resolve(b"EVAL_RO", args),
            _ => {}
        }
        None
    }

    fn load(&mut self, source: &[u8]) {
        if source.len() <= cache::SCRIPT_BYTES_MAX && machine::check(source).is_ok() {
            self.loaded.insert(cache::sum_of(source), source.to_vec());
        }
    }

    fn resolve(&self, by_source: &[u8], args: Args<'_>) -> Option<Vec<u8>> {
        let mut argv = match self.loaded.get(&cache::parse_sum(&args[1])?) {
            Some(source) => vec![by_source, source],
            None if self.is_flushed => vec![&args[0], UNKNOWN_SUM],
            None => return None,
        };

        argv.extend(args.iter().skip(2));
        Some(encoded(&argv))
    }
}
