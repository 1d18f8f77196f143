//! Fetches only as much of large sets and sorted sets as a cross-node command needs.
//!
//! The result of an intersection is part of its smallest input, and that of a difference is part of its first. That
//! input is the *base*. Any other can be replaced by a *sample*: a subset that has all members it shares with the base.
//!
//! ```text
//! SINTER small large    SAMPLE small 128, SAMPLE large 128 ─► SAMPLE large 129 a b c ─► the scratch node
//! ```
//!
//! The first round trip returns the sizes, and all of each small input. The scratch node then runs the unchanged command
//! on samples, so types, errors and events need no special cases.

use super::compose::{Composed, encoded, wrapped};
use super::scratch::{Computed, Dumped, ScratchOutcome, Values};
use crate::gateway::merge::malformed;
use crate::node::ScratchNode;
use crate::transaction::with_args;
use dcache_commands::{Command, keys_of, read_keys};
use dcache_keyspace::dump::sample::members_of;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::value::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Number of members up to which an input is fetched whole in the first round trip.
const SMALL: usize = 128;

/// Maximum number of members that are looked up in another input. Beyond it, all inputs are fetched whole.
const LOOKUPS_MAX: usize = 100_000;

/// The length that asks for a whole value.
const WHOLE: usize = i64::MAX as usize;

/// The way in which a command's result depends on its inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    Union,
    Intersection,
    Difference,
    Range,
}

impl Selection {
    /// Returns `None` unless the command reads only sets and sorted sets, and replaces its destination.
    pub fn of(command: &Command) -> Option<Selection> {
        Some(match command.name {
            "sunionstore" | "zunionstore" => Selection::Union,
            "sinter" | "sintercard" | "sinterstore" | "zinter" | "zintercard" | "zinterstore" => {
                Selection::Intersection
            }
            "sdiff" | "sdiffstore" | "zdiff" | "zdiffstore" => Selection::Difference,
            "zrangestore" => Selection::Range,
            _ => return None,
        })
    }
}

/// The fetched parts of a command's keys.
#[derive(Default)]
struct Samples {
    values: Values,
    /// The number of members that each key has on its owner.
    sizes: BTreeMap<Vec<u8>, usize>,
}

impl Samples {
    fn size_of(&self, key: &[u8]) -> usize {
        self.sizes.get(key).copied().unwrap_or(0)
    }
}

/// A request for the sample of one key.
struct Wanted<'a> {
    key: &'a [u8],
    length: usize,
    members: &'a [Vec<u8>],
    counts_hit: bool,
}

impl<'a> Wanted<'a> {
    fn new(key: &'a [u8], length: usize, members: &'a [Vec<u8>]) -> Wanted<'a> {
        Wanted { key, length, members, counts_hit: false }
    }
}

impl Composed<'_> {
    /// Runs the command on the scratch node, with samples of its keys.
    pub(super) fn run_on_samples(
        &mut self,
        scratch: &ScratchNode,
        selection: Selection,
    ) -> Result<Computed, WireError> {
        let args = self.args;
        let inputs: BTreeSet<&[u8]> = read_keys(self.command, args).collect();
        let keys: BTreeSet<&[u8]> = keys_of(self.command, args).collect();

        // A destination is replaced, so only its existence matters.
        let input_length = if selection == Selection::Union { WHOLE } else { SMALL };
        let first = keys.into_iter().map(|key| {
            let is_input = inputs.contains(key);
            Wanted { key, length: if is_input { input_length } else { 1 }, members: &[], counts_hit: is_input }
        });
        let mut samples = Samples::default();
        self.fetch_samples(first.collect(), &mut samples)?;

        let base = match selection {
            Selection::Union => None,
            Selection::Intersection => inputs.iter().copied().min_by_key(|key| samples.size_of(key)),
            Selection::Difference | Selection::Range => read_keys(self.command, args).next(),
        };
        match base.filter(|base| samples.size_of(base) > 0) {
            Some(base) if selection == Selection::Range => return self.run_range(scratch, base, samples),
            Some(base) => self.complete_samples(base, &inputs, &mut samples)?,
            None => {}
        }
        self.run_scratch(scratch, args, &samples)
    }

    /// Fetches all of `base`, and the members that it shares with each other input.
    fn complete_samples(
        &mut self,
        base: &[u8],
        inputs: &BTreeSet<&[u8]>,
        samples: &mut Samples,
    ) -> Result<(), WireError> {
        // A lookup sends a member both ways, so it saves nothing for an input of similar size.
        let base_size = samples.size_of(base);
        let whole_max = if base_size > LOOKUPS_MAX { WHOLE } else { SMALL.max(2 * base_size) };
        let (large, whole): (Vec<&[u8]>, Vec<&[u8]>) = inputs.iter().partition(|key| samples.size_of(key) > whole_max);

        let incomplete = whole.iter().filter(|key| samples.size_of(key) > SMALL);
        let wanted = incomplete.map(|key| Wanted::new(key, WHOLE, &[])).collect();
        self.fetch_samples(wanted, samples)?;
        if large.is_empty() {
            return Ok(());
        }

        let payload = samples.values.get(base).and_then(Option::as_ref).map(Dumped::payload);
        let members = payload.and_then(members_of).ok_or_else(malformed)?;

        // Scores are added in the order of the inputs' sizes, which affects rounding. The samples keep that order.
        let floor = whole.iter().map(|key| samples.size_of(key)).max().unwrap_or(0);
        let sizes: BTreeSet<usize> = large.iter().map(|key| samples.size_of(key)).collect();
        let lengths: BTreeMap<usize, usize> = sizes.into_iter().zip(floor + 1..).collect();

        let wanted = large.iter().map(|key| Wanted::new(key, lengths[&samples.size_of(key)], &members)).collect();
        self.fetch_samples(wanted, samples)
    }

    /// Runs `ZRANGESTORE`. The owner of a large `source` selects the range, and the scratch node stores all of that.
    fn run_range(&mut self, scratch: &ScratchNode, source: &[u8], mut samples: Samples) -> Result<Computed, WireError> {
        let args = self.args;
        let on_sample = self.run_scratch(scratch, args, &samples)?;
        if samples.size_of(source) <= SMALL || on_sample.reply.starts_with(b"-") {
            return Ok(on_sample);
        }

        let range: Vec<&[u8]> = [&b"ZRANGE"[..]].into_iter().chain(args.iter().skip(2)).collect();
        let selected = self.peek(&range)?;
        let selected = selected.as_slice().ok_or_else(malformed)?;
        if selected.len() > LOOKUPS_MAX {
            self.fetch_samples(vec![Wanted::new(source, WHOLE, &[])], &mut samples)?;
            return self.run_scratch(scratch, args, &samples);
        }

        let members: Vec<Vec<u8>> = selected.iter().filter_map(Value::as_bytes).map(<[u8]>::to_vec).collect();
        let request = if members.is_empty() {
            encoded(&[&args[0], &args[1], source, b"1", b"0"])
        } else {
            self.fetch_samples(vec![Wanted::new(source, members.len(), &members)], &mut samples)?;
            encoded(&[&args[0], &args[1], source, b"0", b"-1"])
        };
        with_args(&request, |args| self.run_scratch(scratch, args, &samples)).ok_or_else(malformed)?
    }

    fn run_scratch(&self, scratch: &ScratchNode, args: Args<'_>, samples: &Samples) -> Result<Computed, WireError> {
        match scratch.run(self.command, args, self.version, &samples.values)? {
            ScratchOutcome::Computed(computed) => Ok(computed),
            ScratchOutcome::Wants(_) => unreachable!("only the patterns of SORT refer to further keys"),
        }
    }

    /// Fetches samples in one round trip. They replace earlier ones of the same keys.
    fn fetch_samples(&mut self, wanted: Vec<Wanted<'_>>, samples: &mut Samples) -> Result<(), WireError> {
        if wanted.is_empty() {
            return Ok(());
        }

        let mut requests = Vec::new();
        for Wanted { key, length, members, counts_hit } in &wanted {
            let length = length.to_string();
            let mut request: Vec<&[u8]> = vec![b"SAMPLE", key, length.as_bytes()];
            request.extend(members.iter().map(Vec::as_slice));
            requests.push(wrapped(&Self::read_wrapper(*counts_hit), &request));
        }

        for (Wanted { key, .. }, reply) in wanted.iter().zip(self.ask(self.database, &requests)?) {
            let (size, value) = match reply.as_slice() {
                Some([Value::Integer(size), Value::Bulk(payload)]) => {
                    (*size as usize, Some(Dumped::without_ttl(payload)))
                }
                None if matches!(reply, Value::Null) => (0, None),
                _ => return Err(malformed()),
            };
            samples.sizes.insert(key.to_vec(), size);
            samples.values.insert(key.to_vec(), value);
        }
        Ok(())
    }
}
