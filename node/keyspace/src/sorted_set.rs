//! Sorted set commands.
//!
//! Ranges by score, member and rank are all resolved to a range of ranks first ([`ElementRange`]), and share the same
//! code from there on. Union, intersection and difference are in `combine`, the blocking commands in `blocking.rs`, and
//! the geospatial commands in `geo.rs`.

pub mod combine;

use super::collection::{
    EventNames, ScanOptions, bytes_needed, distinct, error, is, parse_bound, parse_double, parse_draws, when,
};
use crate::Context;
use crate::number::parse_integer;
use dcache_engine::{Edit, Kind, SortedSetRef};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use std::ops::Range;

pub(super) fn set_of(edit: &Edit) -> SortedSetRef<'_> {
    edit.value().as_sorted_set().expect("the edited value is a sorted set")
}

/// The `NX`, `XX`, `GT`, `LT`, `CH` and `INCR` options of `ZADD`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Adding {
    pub if_absent: bool,
    pub if_present: bool,
    pub if_greater: bool,
    pub if_less: bool,
    pub returns_changed: bool,
    adds_up: bool,
}

/// The outcome of adding one element.
enum Added {
    New(f64),
    Changed(f64),
    Same(f64),
    /// The options prevented the update.
    Refused,
}

impl Adding {
    fn put(self, set: &mut Edit, member: &[u8], score: f64) -> Result<Added, WireError> {
        let mut added = Ok(Added::Refused);
        set.put_score_with(member, |present| {
            added = self.decide(present, score);
            match added {
                Ok(Added::New(score) | Added::Changed(score)) => Some(score),
                Ok(Added::Same(_) | Added::Refused) | Err(_) => None,
            }
        });
        added
    }

    /// Decides the outcome for a member whose current score is `present`, or `None` if it is not in the set.
    fn decide(self, present: Option<f64>, score: f64) -> Result<Added, WireError> {
        let Some(present) = present else {
            return Ok(if self.if_present { Added::Refused } else { Added::New(score) });
        };
        if self.if_absent {
            return Ok(Added::Refused);
        }

        let score = if self.adds_up { present + score } else { score };
        if score.is_nan() {
            return Err(error("resulting score is not a number (NaN)"));
        }
        if (self.if_less && score >= present) || (self.if_greater && score <= present) {
            return Ok(Added::Refused);
        }
        Ok(if score == present { Added::Same(score) } else { Added::Changed(score) })
    }

    /// Returns the keyspace events for the given numbers of added and updated members.
    pub fn event_names((new, changed): &(usize, usize)) -> EventNames {
        when(new + changed > 0, &["zadd"])
    }

    /// Adds all `elements`. Returns the numbers of added and updated members.
    pub fn put_all(self, set: &mut Edit, elements: &[(f64, &[u8])]) -> Result<(usize, usize), WireError> {
        let mut new = 0;
        let mut changed = 0;
        for (score, member) in elements {
            match self.put(set, member, *score)? {
                Added::New(_) => new += 1,
                Added::Changed(_) => changed += 1,
                Added::Same(_) | Added::Refused => {}
            }
        }
        Ok((new, changed))
    }
}

/// Implements `ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]`.
pub fn zadd(context: &mut Context<'_>) -> Result<(), WireError> {
    let mut adding = Adding::default();
    let mut at = 2;
    while let Some(arg) = context.args.get(at) {
        match () {
            _ if is(arg, "nx") => adding.if_absent = true,
            _ if is(arg, "xx") => adding.if_present = true,
            _ if is(arg, "ch") => adding.returns_changed = true,
            _ if is(arg, "incr") => adding.adds_up = true,
            _ if is(arg, "gt") => adding.if_greater = true,
            _ if is(arg, "lt") => adding.if_less = true,
            _ => break,
        }
        at += 1;
    }

    let rest = context.args.from(at);
    if rest.is_empty() || !rest.len().is_multiple_of(2) {
        return Err(WireError::Syntax);
    }
    if adding.if_absent && adding.if_present {
        return Err(error("XX and NX options at the same time are not compatible"));
    }
    if (adding.if_greater && (adding.if_absent || adding.if_less)) || (adding.if_less && adding.if_absent) {
        return Err(error("GT, LT, and/or NX options at the same time are not compatible"));
    }
    if adding.adds_up && rest.len() > 2 {
        return Err(error("INCR option supports a single increment-element pair"));
    }

    if rest.len() == 2 {
        // Avoid an allocation in the common case of a single element.
        let score = rest.get(0).unwrap_or_default();
        let member = rest.get(1).unwrap_or_default();
        let score = parse_double(score).ok_or(WireError::NotFloat)?;
        return add(context, adding, &[(score, member)]);
    }

    let pair = |at: usize| Some((parse_double(&rest[at])?, rest.get(at + 1)?));
    let elements: Option<Vec<(f64, &[u8])>> = (0..rest.len()).step_by(2).map(pair).collect();
    add(context, adding, &elements.ok_or(WireError::NotFloat)?)
}

fn add(context: &mut Context<'_>, adding: Adding, elements: &[(f64, &[u8])]) -> Result<(), WireError> {
    let key = context.arg(1);
    let reserve = bytes_needed(elements.iter().map(|element| element.1));

    if adding.adds_up {
        let events = |added: &Added| when(matches!(added, Added::New(_) | Added::Changed(_)), &["zincr"]);
        let added = context.edit(key, Kind::SortedSet, reserve, events, |set| {
            let (score, member) = elements[0];
            adding.put(set, member, score)
        })?;
        match added {
            Added::New(score) | Added::Changed(score) | Added::Same(score) => context.reply.double(score),
            Added::Refused => context.reply.null(),
        }
        return Ok(());
    }

    let (new, changed) =
        context.edit(key, Kind::SortedSet, reserve, Adding::event_names, |set| adding.put_all(set, elements))?;
    let count = if adding.returns_changed { new + changed } else { new };
    context.reply.integer(count as i64);
    Ok(())
}

/// Implements `ZINCRBY key increment member`.
pub fn zincrby(context: &mut Context<'_>) -> Result<(), WireError> {
    let by = parse_double(context.arg(2)).ok_or(WireError::NotFloat)?;
    let adding = Adding { adds_up: true, ..Adding::default() };
    add(context, adding, &[(by, context.arg(3))])
}

/// Implements `ZREM key member [member ...]`.
pub fn zrem(context: &mut Context<'_>) -> Result<(), WireError> {
    context.remove_each(Kind::SortedSet, &["zrem"], Edit::remove_scored)
}

/// Implements `ZCARD key`.
pub fn zcard(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let count = context.sorted_set(&mut guard, key)?.map_or(0, |set| set.len());
    context.reply.integer(count as i64);
    Ok(())
}

/// Implements `ZSCORE key member`.
pub fn zscore(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let member = context.arg(2);

    let mut guard = context.lock(key);
    match context.sorted_set(&mut guard, key)?.and_then(|set| set.score(member)) {
        Some(score) => context.reply.double(score),
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `ZMSCORE key member [member ...]`.
pub fn zmscore(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let set = context.sorted_set(&mut guard, key)?;

    context.reply.array(context.args.len() - 2);
    for member in context.args.iter().skip(2) {
        match set.and_then(|set| set.score(member)) {
            Some(score) => context.reply.double(score),
            None => context.reply.null(),
        }
    }
    Ok(())
}

/// Implements `ZRANK key member [WITHSCORE]`.
pub fn zrank(context: &mut Context<'_>) -> Result<(), WireError> {
    rank(context, false)
}

/// Implements `ZREVRANK key member [WITHSCORE]`.
pub fn zrevrank(context: &mut Context<'_>) -> Result<(), WireError> {
    rank(context, true)
}

fn rank(context: &mut Context<'_>, is_reverse: bool) -> Result<(), WireError> {
    let key = context.arg(1);
    let member = context.arg(2);
    if context.args.len() > 4 {
        return Err(context.wrong_arity());
    }
    let has_score = context.args.len() == 4;
    if has_score && !is(context.arg(3), "withscore") {
        return Err(WireError::Syntax);
    }

    let mut guard = context.lock(key);
    let set = context.sorted_set(&mut guard, key)?;
    let Some((rank, score)) = set.and_then(|set| set.rank(member)) else {
        match has_score {
            true => context.reply.null_array(),
            false => context.reply.null(),
        }
        return Ok(());
    };

    let rank = if is_reverse { set.map_or(0, |set| set.len()) - 1 - rank } else { rank };
    if has_score {
        context.reply.array(2);
    }
    context.reply.integer(rank as i64);
    if has_score {
        context.reply.double(score);
    }
    Ok(())
}

/// A range of sorted set elements, selected by rank, by score or lexicographically.
#[derive(Clone, Copy, Debug)]
pub(super) enum ElementRange<'a> {
    Ranks(i64, i64),
    Scores(Bound<f64>, Bound<f64>),
    Members(Bound<&'a [u8]>, Bound<&'a [u8]>),
}

/// One endpoint of a score or member range.
#[derive(Clone, Copy, Debug)]
pub(super) enum Bound<T> {
    Lowest,
    Highest,
    Including(T),
    Excluding(T),
}

impl<T: PartialOrd> Bound<T> {
    /// Returns whether `value` is below a range that starts at this bound.
    fn begins_behind(&self, value: &T) -> bool {
        match self {
            Bound::Lowest => false,
            Bound::Highest => true,
            Bound::Including(bound) => value < bound,
            Bound::Excluding(bound) => value <= bound,
        }
    }

    /// Returns whether `value` satisfies this bound as the upper end of a range.
    fn ends_behind(&self, value: &T) -> bool {
        match self {
            Bound::Lowest => false,
            Bound::Highest => true,
            Bound::Including(bound) => value <= bound,
            Bound::Excluding(bound) => value < bound,
        }
    }
}

impl<'a> ElementRange<'a> {
    pub fn of_ranks(first: &[u8], last: &[u8]) -> Result<ElementRange<'a>, WireError> {
        let parse = |text: &[u8]| parse_integer(text).ok_or(WireError::NotInteger);
        Ok(ElementRange::Ranks(parse(first)?, parse(last)?))
    }

    pub fn of_scores(least: &[u8], most: &[u8]) -> Result<ElementRange<'a>, WireError> {
        let bound = |text: &[u8]| match text {
            [b'(', score @ ..] => parse_bound(score).map(Bound::Excluding),
            score => parse_bound(score).map(Bound::Including),
        };
        bound(least)
            .zip(bound(most))
            .map(|(least, most)| ElementRange::Scores(least, most))
            .ok_or_else(|| error("min or max is not a float"))
    }

    pub fn of_members(least: &'a [u8], most: &'a [u8]) -> Result<ElementRange<'a>, WireError> {
        let bound = |text: &'a [u8]| match text {
            b"-" => Some(Bound::Lowest),
            b"+" => Some(Bound::Highest),
            [b'(', member @ ..] => Some(Bound::Excluding(member)),
            [b'[', member @ ..] => Some(Bound::Including(member)),
            _ => None,
        };
        bound(least)
            .zip(bound(most))
            .map(|(least, most)| ElementRange::Members(least, most))
            .ok_or_else(|| error("min or max not valid string range item"))
    }

    /// Returns the ascending ranks of the elements in this range. If `is_reverse` is set, a `Ranks` range counts from
    /// the highest score.
    pub fn ranks(&self, set: SortedSetRef<'_>, is_reverse: bool) -> Range<usize> {
        let count = set.len();
        let range = match *self {
            ElementRange::Ranks(first, last) => {
                let range = super::list::range_of(first, last, count);
                if is_reverse { count - range.end..count - range.start } else { range }
            }
            ElementRange::Scores(least, most) => {
                let start = set.partition_point(|score, _| least.begins_behind(&score));
                start..set.partition_point(|score, _| most.ends_behind(&score))
            }
            ElementRange::Members(least, most) => {
                let start = set.partition_point(|_, member| least.begins_behind(&member));
                start..set.partition_point(|_, member| most.ends_behind(&member))
            }
        };
        range.start..range.end.max(range.start)
    }
}

/// The parsed arguments of `ZRANGE` and its variants.
struct RangeQuery<'a> {
    span: ElementRange<'a>,
    is_reverse: bool,
    has_scores: bool,
    offset: i64,
    count: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Member,
}

impl<'a> RangeQuery<'a> {
    /// Parses the arguments after the key. If `by` or `is_reverse` is `None`, the `BYSCORE`, `BYLEX` and `REV` options
    /// determine it.
    fn parse(
        args: Args<'a>,
        by: Option<By>,
        is_reverse: Option<bool>,
        is_stored: bool,
    ) -> Result<RangeQuery<'a>, WireError> {
        let mut first = args.get(0).unwrap_or_default();
        let mut last = args.get(1).unwrap_or_default();

        let mut given_by = by;
        let mut given_reverse = is_reverse;
        let mut has_scores = false;
        let mut offset = 0;
        let mut count = -1;
        let mut at = 2;
        while let Some(arg) = args.get(at) {
            if is(arg, "withscores") && !is_stored {
                has_scores = true;
            } else if is(arg, "limit") && args.len() > at + 2 {
                let number = |at: usize| parse_integer(&args[at]).ok_or(WireError::NotInteger);
                offset = number(at + 1)?;
                count = number(at + 2)?;
                at += 2;
            } else if is(arg, "rev") && given_reverse.is_none() {
                given_reverse = Some(true);
            } else if is(arg, "bylex") && given_by.is_none() {
                given_by = Some(By::Member);
            } else if is(arg, "byscore") && given_by.is_none() {
                given_by = Some(By::Score);
            } else {
                return Err(WireError::Syntax);
            }
            at += 1;
        }

        let by = given_by.unwrap_or(By::Rank);
        let is_reverse = given_reverse.unwrap_or(false);
        if count != -1 && by == By::Rank {
            return Err(error("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"));
        }
        if has_scores && by == By::Member {
            return Err(error("syntax error, WITHSCORES not supported in combination with BYLEX"));
        }

        if is_reverse && by != By::Rank {
            std::mem::swap(&mut first, &mut last);
        }
        let span = match by {
            By::Rank => ElementRange::of_ranks(first, last)?,
            By::Score => ElementRange::of_scores(first, last)?,
            By::Member => ElementRange::of_members(first, last)?,
        };
        Ok(RangeQuery { span, is_reverse, has_scores, offset, count })
    }

    fn ranks(&self, set: SortedSetRef<'_>) -> Range<usize> {
        let range = self.span.ranks(set, self.is_reverse);
        if matches!(self.span, ElementRange::Ranks(..)) {
            return range;
        }

        let all = range.len();
        let offset = usize::try_from(self.offset).unwrap_or(all).min(all);
        let count = usize::try_from(self.count).unwrap_or(all).min(all - offset);
        match self.is_reverse {
            true => range.end - offset - count..range.end - offset,
            false => range.start + offset..range.start + offset + count,
        }
    }

    fn each(&self, set: SortedSetRef<'_>, mut visit: impl FnMut(&[u8], f64)) {
        let range = self.ranks(set);
        let mut visit = |member: &[u8], score: f64| {
            visit(member, score);
            true
        };
        match self.is_reverse {
            true => set.each_back(range, &mut visit),
            false => set.each(range, &mut visit),
        }
    }
}

/// Writes the array header for `count` elements. RESP2 flattens members and scores into one array.
fn elements_header(reply: &mut Reply<'_>, count: usize, has_scores: bool) {
    let is_flat = has_scores && reply.version() == Version::Resp2;
    reply.array(if is_flat { count * 2 } else { count });
}

/// Writes one member, with its score if `has_scores` is set.
fn element(reply: &mut Reply<'_>, member: &[u8], score: f64, has_scores: bool) {
    if has_scores && reply.version() == Version::Resp3 {
        reply.array(2);
    }
    reply.bulk(member);
    if has_scores {
        reply.double(score);
    }
}

fn range(context: &mut Context<'_>, by: Option<By>, is_reverse: Option<bool>) -> Result<(), WireError> {
    let key = context.arg(1);
    let wanted = RangeQuery::parse(context.args.from(2), by, is_reverse, false)?;

    let mut guard = context.lock(key);
    let Some(set) = context.sorted_set(&mut guard, key)? else {
        context.reply.array(0);
        return Ok(());
    };

    elements_header(&mut context.reply, wanted.ranks(set).len(), wanted.has_scores);
    wanted.each(set, |member, score| element(&mut context.reply, member, score, wanted.has_scores));
    Ok(())
}

/// Implements `ZRANGE key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`.
pub fn zrange(context: &mut Context<'_>) -> Result<(), WireError> {
    range(context, None, None)
}

/// Implements `ZREVRANGE key start stop [WITHSCORES]`.
pub fn zrevrange(context: &mut Context<'_>) -> Result<(), WireError> {
    range(context, Some(By::Rank), Some(true))
}

/// Implements `ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]`.
pub fn zrangebyscore(context: &mut Context<'_>) -> Result<(), WireError> {
    range(context, Some(By::Score), Some(false))
}

/// Implements `ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]`.
pub fn zrevrangebyscore(context: &mut Context<'_>) -> Result<(), WireError> {
    range(context, Some(By::Score), Some(true))
}

/// Implements `ZRANGEBYLEX key min max [LIMIT offset count]`.
pub fn zrangebylex(context: &mut Context<'_>) -> Result<(), WireError> {
    range(context, Some(By::Member), Some(false))
}

/// Implements `ZREVRANGEBYLEX key max min [LIMIT offset count]`.
pub fn zrevrangebylex(context: &mut Context<'_>) -> Result<(), WireError> {
    range(context, Some(By::Member), Some(true))
}

/// Implements `ZRANGESTORE`, which stores the result of a `ZRANGE` as a sorted set.
pub fn zrangestore(context: &mut Context<'_>) -> Result<(), WireError> {
    let target = context.arg(1);
    let source = context.arg(2);
    let wanted = RangeQuery::parse(context.args.from(3), None, None, true)?;

    let mut found: Vec<(Vec<u8>, f64)> = Vec::new();
    {
        let mut guard = context.lock(source);
        if let Some(set) = context.sorted_set(&mut guard, source)? {
            wanted.each(set, |member, score| found.push((member.to_vec(), score)));
        }
    }

    let count = found.len();
    store(context, target, found.into_iter(), "zrangestore")?;
    context.reply.integer(count as i64);
    Ok(())
}

/// Stores `elements` as a sorted set at `key`, replacing any existing value.
pub(super) fn store(
    context: &Context<'_>,
    key: &[u8],
    elements: impl Iterator<Item = (Vec<u8>, f64)>,
    event: &'static str,
) -> Result<(), WireError> {
    let value = context.build(Kind::SortedSet, |set| {
        for (member, score) in elements {
            set.put_score(&member, score);
        }
    });
    context.store_collection(key, value, event)
}

fn count(context: &mut Context<'_>, span: ElementRange<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let count = context.sorted_set(&mut guard, key)?.map_or(0, |set| span.ranks(set, false).len());
    context.reply.integer(count as i64);
    Ok(())
}

/// Implements `ZCOUNT key min max`.
pub fn zcount(context: &mut Context<'_>) -> Result<(), WireError> {
    count(context, ElementRange::of_scores(context.arg(2), context.arg(3))?)
}

/// Implements `ZLEXCOUNT key min max`.
pub fn zlexcount(context: &mut Context<'_>) -> Result<(), WireError> {
    count(context, ElementRange::of_members(context.arg(2), context.arg(3))?)
}

fn remove_span(context: &mut Context<'_>, span: ElementRange<'_>, names: EventNames) -> Result<(), WireError> {
    let removed = context.shrink(
        context.arg(1),
        Kind::SortedSet,
        |removed| when(*removed > 0, names),
        |set| {
            let range = span.ranks(set_of(set), false);
            let count = range.len();
            set.remove_ranks(range, |_, _| {});
            Ok(count)
        },
    )?;

    context.reply.integer(removed as i64);
    Ok(())
}

/// Implements `ZREMRANGEBYRANK key start stop`.
pub fn zremrangebyrank(context: &mut Context<'_>) -> Result<(), WireError> {
    remove_span(context, ElementRange::of_ranks(context.arg(2), context.arg(3))?, &["zremrangebyrank"])
}

/// Implements `ZREMRANGEBYSCORE key min max`.
pub fn zremrangebyscore(context: &mut Context<'_>) -> Result<(), WireError> {
    remove_span(context, ElementRange::of_scores(context.arg(2), context.arg(3))?, &["zremrangebyscore"])
}

/// Implements `ZREMRANGEBYLEX key min max`.
pub fn zremrangebylex(context: &mut Context<'_>) -> Result<(), WireError> {
    remove_span(context, ElementRange::of_members(context.arg(2), context.arg(3))?, &["zremrangebylex"])
}

/// Implements `ZPOPMIN key [count]`.
pub fn zpopmin(context: &mut Context<'_>) -> Result<(), WireError> {
    pop(context, false)
}

/// Implements `ZPOPMAX key [count]`.
pub fn zpopmax(context: &mut Context<'_>) -> Result<(), WireError> {
    pop(context, true)
}

fn pop(context: &mut Context<'_>, is_highest: bool) -> Result<(), WireError> {
    if context.args.len() > 3 {
        return Err(WireError::Syntax);
    }
    let has_count = context.args.len() == 3;
    let count = if has_count { positive(context.arg(2))? } else { 1 };

    let popped = take_ends(context, context.arg(1), count, is_highest)?;

    if has_count {
        elements_header(&mut context.reply, popped.len(), true);
        for (member, score) in &popped {
            element(&mut context.reply, member, *score, true);
        }
    } else {
        context.reply.array(popped.len() * 2);
        for (member, score) in popped {
            context.reply.bulk(member);
            context.reply.double(score);
        }
    }
    Ok(())
}

/// Parses a non-negative count.
pub(super) fn positive(text: &[u8]) -> Result<usize, WireError> {
    let number = parse_integer(text).ok_or_else(|| error("value is out of range, must be positive"))?;
    usize::try_from(number).map_err(|_| error("value is out of range, must be positive"))
}

/// Pops up to `count` elements with the lowest or highest scores, and returns them in pop order.
pub(super) fn take_ends(
    context: &Context<'_>,
    key: &[u8],
    count: usize,
    is_highest: bool,
) -> Result<Vec<(Vec<u8>, f64)>, WireError> {
    let names: EventNames = if is_highest { &["zpopmax"] } else { &["zpopmin"] };
    let events = |popped: &Vec<(Vec<u8>, f64)>| when(!popped.is_empty(), names);
    context.shrink(key, Kind::SortedSet, events, |set| {
        let all = set_of(set).len();
        let count = count.min(all);
        let range = if is_highest { all - count..all } else { 0..count };

        let mut popped = Vec::with_capacity(count);
        set.remove_ranks(range, |member, score| popped.push((member.to_vec(), score)));
        if is_highest {
            popped.reverse();
        }
        Ok(popped)
    })
}

/// Parses `numkeys key [key ...]` at index `at`. Returns the keys and the remaining arguments.
pub(super) fn counted_keys<'a>(args: Args<'a>, at: usize) -> Result<(Vec<&'a [u8]>, Args<'a>), WireError> {
    let count = args.get(at).and_then(parse_integer).filter(|count| *count > 0);
    let count = count.ok_or_else(|| error("numkeys should be greater than 0"))?;
    let behind = args.len() - at - 1;
    let count = usize::try_from(count).ok().filter(|count| *count <= behind).ok_or(WireError::Syntax)?;
    Ok((args.iter().skip(at + 1).take(count).collect(), args.from(at + 1 + count)))
}

/// Parses the optional `COUNT count` of `LMPOP` and `ZMPOP`. The default is 1.
pub(super) fn pop_count(rest: Args<'_>) -> Result<usize, WireError> {
    let Some(arg) = rest.get(0) else { return Ok(1) };
    let count = rest.get(1).filter(|_| is(arg, "count")).ok_or(WireError::Syntax)?;
    let count = parse_integer(count).filter(|count| *count > 0);
    let count = count.ok_or_else(|| error("count should be greater than 0"))?;
    if rest.len() > 2 { Err(WireError::Syntax) } else { Ok(count as usize) }
}

/// Implements `ZMPOP numkeys key [key ...] MIN|MAX [COUNT count]`.
pub fn zmpop(context: &mut Context<'_>) -> Result<(), WireError> {
    pop_first(context, 1).map(|_| ())
}

/// Parses `numkeys key [key ...] MIN|MAX [COUNT count]` at index `at`, and pops from the first non-empty sorted set.
/// Returns the keys if all are empty.
pub(super) fn pop_first<'a>(context: &mut Context<'a>, at: usize) -> Result<Option<Vec<&'a [u8]>>, WireError> {
    let (keys, rest) = counted_keys(context.args, at)?;
    let is_highest = match rest.get(0) {
        Some(arg) if is(arg, "min") => false,
        Some(arg) if is(arg, "max") => true,
        _ => return Err(WireError::Syntax),
    };
    let count = pop_count(rest.from(1))?;

    for key in &keys {
        if context.is_promised(key) {
            continue;
        }
        let popped = take_ends(context, key, count, is_highest)?;
        if popped.is_empty() {
            continue;
        }

        context.reply.array(2);
        context.reply.bulk(key);
        context.reply.array(popped.len());
        for (member, score) in popped {
            context.reply.array(2);
            context.reply.bulk(member);
            context.reply.double(score);
        }
        return Ok(None);
    }

    context.reply.null_array();
    Ok(Some(keys))
}

/// Implements `ZRANDMEMBER key [count [WITHSCORES]]`.
pub fn zrandmember(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let has_count = context.args.len() > 2;
    let has_scores = context.args.len() == 4 && is(context.arg(3), "withscores");
    let count = if has_count { parse_draws(context.arg(2), has_scores)? } else { 1 };
    if context.args.len() > 4 || (context.args.len() == 4 && !has_scores) {
        return Err(WireError::Syntax);
    }

    let mut rng = context.rng();
    let mut guard = context.lock(key);
    let Some(set) = context.sorted_set(&mut guard, key)? else {
        match has_count {
            true => context.reply.array(0),
            false => context.reply.null(),
        }
        return Ok(());
    };

    let all = set.len();
    let places: Vec<usize> = match usize::try_from(count) {
        Ok(count) if count >= all => (0..all).collect(),
        Ok(count) => distinct(count, all, &mut rng),
        Err(_) => {
            let mut budget = context.reply_budget();
            let draws = budget.draws(count)?;

            elements_header(&mut context.reply, draws, has_scores);
            for _ in 0..draws {
                let place = (rng() % all as u64) as usize;
                let start = context.reply.buffered();
                set.each(place..place + 1, |member, score| {
                    element(&mut context.reply, member, score, has_scores);
                    true
                });
                budget.spend(context.reply.buffered() - start)?;
            }
            return Ok(());
        }
    };

    if has_count {
        elements_header(&mut context.reply, places.len(), has_scores);
    }
    for place in places {
        set.each(place..place + 1, |member, score| {
            element(&mut context.reply, member, score, has_scores);
            true
        });
    }
    Ok(())
}

/// Implements `ZSCAN key cursor [MATCH pattern] [COUNT count]`.
pub fn zscan(context: &mut Context<'_>) -> Result<(), WireError> {
    let walk = ScanOptions::from(context.args)?;
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let set = context.sorted_set(&mut guard, key)?;

    let walk = if set.is_some() { walk.with_options(context.args, false)? } else { walk };
    walk.reply(context, |cursor, visit| set.map_or(0, |set| set.walk(cursor, walk.count, visit)));
    Ok(())
}
