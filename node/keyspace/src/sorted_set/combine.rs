//! Commands that combine sorted sets: `ZUNION`, `ZINTER`, `ZDIFF`, their `STORE` variants and `ZINTERCARD`.
//!
//! A set is treated as a sorted set in which every score is 1.

use super::{element, elements_header, store};
use crate::Context;
use crate::collection::{SetOperation, SlotLock, error, is, parse_double};
use crate::intersection::{Members, count_common};
use crate::number::parse_integer;
use dcache_engine::Kind;
use dcache_protocol::error::WireError;
use std::collections::BTreeMap;

#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Least,
    Most,
}

impl Aggregate {
    fn of(self, one: f64, other: f64) -> f64 {
        match self {
            Aggregate::Sum => number_or_zero(one + other),
            Aggregate::Least => one.min(other),
            Aggregate::Most => one.max(other),
        }
    }
}

/// Replaces NaN, such as the sum of opposite infinities, with 0, as Redis does.
fn number_or_zero(value: f64) -> f64 {
    if value.is_nan() { 0.0 } else { value }
}

/// The parsed arguments of a command that combines sorted sets.
struct Joining<'a> {
    keys: Vec<&'a [u8]>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    has_scores: bool,
    /// The `LIMIT` of `ZINTERCARD`. 0 means unlimited.
    limit: usize,
}

impl<'a> Joining<'a> {
    fn parse(
        context: &Context<'a>,
        at: usize,
        operation: SetOperation,
        is_stored: bool,
        is_counted: bool,
    ) -> Result<Joining<'a>, WireError> {
        let args = context.args;
        let count = args.get(at).and_then(parse_integer).ok_or(WireError::NotInteger)?;
        if count < 1 {
            let command = context.name();
            return Err(error(format!("at least 1 input key is needed for '{command}' command")));
        }
        let count = usize::try_from(count).ok().filter(|count| *count < args.len() - at).ok_or(WireError::Syntax)?;
        let keys: Vec<&[u8]> = args.iter().skip(at + 1).take(count).collect();

        // Check the key types first, so that `WRONGTYPE` takes precedence over option errors.
        let mut kept = SlotLock::new();
        for key in &keys {
            let kind = context.value(kept.of(context, key), key).map(|value| value.kind());
            if kind.is_some_and(|kind| !matches!(kind, Kind::Set | Kind::SortedSet)) {
                return Err(WireError::WrongType);
            }
        }
        drop(kept);

        let weights = vec![1.0; count];
        let mut joining = Joining { keys, weights, aggregate: Aggregate::Sum, has_scores: false, limit: 0 };
        let rest = args.from(at + 1 + count);
        let mut at = 0;
        let weighs = operation != SetOperation::Difference && !is_counted;
        while let Some(arg) = rest.get(at) {
            let left = rest.len() - at - 1;
            if weighs && is(arg, "weights") && left >= count {
                for (number, weight) in joining.weights.iter_mut().enumerate() {
                    *weight =
                        parse_double(&rest[at + 1 + number]).ok_or_else(|| error("weight value is not a float"))?;
                }
                at += count;
            } else if weighs && is(arg, "aggregate") && left >= 1 {
                joining.aggregate = match &rest[at + 1] {
                    arg if is(arg, "sum") => Aggregate::Sum,
                    arg if is(arg, "min") => Aggregate::Least,
                    arg if is(arg, "max") => Aggregate::Most,
                    _ => return Err(WireError::Syntax),
                };
                at += 1;
            } else if !is_stored && !is_counted && is(arg, "withscores") {
                joining.has_scores = true;
            } else if is_counted && is(arg, "limit") && left >= 1 {
                let limit = parse_integer(&rest[at + 1]).ok_or_else(|| error("LIMIT can't be negative"))?;
                joining.limit = usize::try_from(limit).map_err(|_| error("LIMIT can't be negative"))?;
                at += 1;
            } else {
                return Err(WireError::Syntax);
            }
            at += 1;
        }

        Ok(joining)
    }

    /// Applies `operation` and returns the resulting elements, sorted by score and then by member.
    fn run(&self, context: &Context<'_>, operation: SetOperation) -> Vec<(f64, Vec<u8>)> {
        let mut joined: BTreeMap<Vec<u8>, f64> = BTreeMap::new();
        let mut kept = SlotLock::new();
        let mut order: Vec<(usize, &[u8], f64)> = Vec::with_capacity(self.keys.len());
        for (key, weight) in self.keys.iter().zip(&self.weights) {
            // `parse` has already counted the read of this key.
            let size = Members::at(context, &mut kept, key).map_or(0, Members::len);
            order.push((size, key, *weight));
        }

        // Start with the smallest input, as Redis does. The order of addition matters when scores are infinite.
        if operation != SetOperation::Difference {
            order.sort_by_key(|of| of.0);
        }

        for (number, (_, key, weight)) in order.into_iter().enumerate() {
            let weighed = |score: f64| number_or_zero(score * weight);
            let Some(input) = Members::at(context, &mut kept, key) else {
                if operation == SetOperation::Intersection {
                    return Vec::new();
                }
                continue;
            };

            match operation {
                SetOperation::Union => input.each(|member, score| match joined.get_mut(member) {
                    Some(sum) => *sum = self.aggregate.of(*sum, weighed(score)),
                    None => _ = joined.insert(member.to_vec(), weighed(score)),
                }),
                _ if number == 0 => input.each(|member, score| _ = joined.insert(member.to_vec(), weighed(score))),
                SetOperation::Difference if input.len() < joined.len() => {
                    input.each(|member, _| _ = joined.remove(member))
                }
                SetOperation::Difference => joined.retain(|member, _| input.score(member).is_none()),
                SetOperation::Intersection => joined.retain(|member, sum| {
                    let Some(score) = input.score(member) else { return false };
                    *sum = self.aggregate.of(*sum, score * weight);
                    true
                }),
            }
        }

        let mut elements: Vec<(f64, Vec<u8>)> = joined.into_iter().map(|(member, score)| (score, member)).collect();
        elements.sort_by(|one, other| {
            one.0.partial_cmp(&other.0).unwrap_or(std::cmp::Ordering::Equal).then_with(|| one.1.cmp(&other.1))
        });
        elements
    }
}

/// Implements `ZUNION`, `ZINTER` and `ZDIFF`.
pub fn joined(context: &mut Context<'_>, operation: SetOperation) -> Result<(), WireError> {
    let joining = Joining::parse(context, 1, operation, false, false)?;
    let elements = joining.run(context, operation);

    elements_header(&mut context.reply, elements.len(), joining.has_scores);
    for (score, member) in &elements {
        element(&mut context.reply, member, *score, joining.has_scores);
    }
    Ok(())
}

/// Implements `ZUNIONSTORE`, `ZINTERSTORE` and `ZDIFFSTORE`.
pub fn joined_and_stored(context: &mut Context<'_>, operation: SetOperation) -> Result<(), WireError> {
    let joining = Joining::parse(context, 2, operation, true, false)?;
    let elements = joining.run(context, operation);

    let count = elements.len();
    let event = match operation {
        SetOperation::Union => "zunionstore",
        SetOperation::Intersection => "zinterstore",
        SetOperation::Difference => "zdiffstore",
    };
    store(context, context.arg(1), elements.into_iter().map(|(score, member)| (member, score)), event)?;

    context.reply.integer(count as i64);
    Ok(())
}

/// Implements `ZINTERCARD numkeys key [key ...] [LIMIT limit]`.
pub fn zintercard(context: &mut Context<'_>) -> Result<(), WireError> {
    let joining = Joining::parse(context, 1, SetOperation::Intersection, false, true)?;
    let limit = if joining.limit == 0 { usize::MAX } else { joining.limit };

    let count = count_common(context, &joining.keys, limit);
    context.reply.integer(count as i64);
    Ok(())
}
