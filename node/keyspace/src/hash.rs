//! Hash commands, including field expiration (the `HEXPIRE` family of Redis 7.4, and `HGETEX`, `HSETEX` and `HGETDEL`
//! of Redis 8).
//!
//! Every command treats an expired field as missing. `HSET` clears a field's TTL, while `HINCRBY` and `HINCRBYFLOAT`
//! keep it.

use super::collection::{
    EventNames, ScanOptions, bytes_needed, distinct, draw_distinct, error, is, is_small_sample, parse_draws, when,
};
use crate::Context;
use crate::number::{Extended, TEXT_BYTES_MAX, parse_integer};
use dcache_engine::{Edit, HashRef, Kind};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Version;

/// Latest allowed expiry of a field, in Unix milliseconds, as in Redis.
const EXPIRY_MAX_MS: i64 = (1 << 46) - 1;

fn hash_of(edit: &Edit) -> HashRef<'_> {
    edit.value().as_hash(edit.now_ms()).expect("the edited value is a hash")
}

/// Implements `HSET key field value [field value ...]`.
pub fn hset(context: &mut Context<'_>) -> Result<(), WireError> {
    let added = put_pairs(context)?;
    context.reply.integer(added);
    Ok(())
}

/// Implements `HMSET`, which is `HSET` with an `OK` reply.
pub fn hmset(context: &mut Context<'_>) -> Result<(), WireError> {
    put_pairs(context)?;
    context.reply.ok();
    Ok(())
}

fn put_pairs(context: &Context<'_>) -> Result<i64, WireError> {
    let args = context.args;
    if !args.len().is_multiple_of(2) {
        return Err(context.wrong_arity());
    }

    context.edit(
        context.arg(1),
        Kind::Hash,
        bytes_needed(args.iter().skip(2)),
        |_| &["hset"],
        |hash| {
            let put = |at: usize| hash.put_field(&args[at], &args[at + 1], None);
            Ok((2..args.len()).step_by(2).map(put).filter(|is_new| *is_new).count() as i64)
        },
    )
}

/// Implements `HSETNX key field value`.
pub fn hsetnx(context: &mut Context<'_>) -> Result<(), WireError> {
    let field = context.arg(2);
    let value = context.arg(3);

    let is_set = context.edit(
        context.arg(1),
        Kind::Hash,
        bytes_needed([field, value].into_iter()),
        |is_set| when(*is_set, &["hset"]),
        |hash| {
            let is_absent = hash_of(hash).get(field).is_none();
            if is_absent {
                hash.put_field(field, value, None);
            }
            Ok(is_absent)
        },
    )?;

    context.reply.integer(i64::from(is_set));
    Ok(())
}

/// Implements `HGET key field`.
pub fn hget(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let field = context.arg(2);

    let mut guard = context.lock(key);
    match context.hash(&mut guard, key)?.and_then(|hash| hash.get(field)) {
        Some(value) => context.reply.bulk(value),
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `HMGET key field [field ...]`.
pub fn hmget(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let hash = context.hash(&mut guard, key)?;

    let mut budget = context.reply_budget();
    context.reply.array(context.args.len() - 2);
    for field in context.args.iter().skip(2) {
        match hash.and_then(|hash| hash.get(field)) {
            Some(value) => {
                budget.spend(value.len())?;
                context.reply.bulk(value);
            }
            None => context.reply.null(),
        }
    }
    Ok(())
}

/// Implements `HGETALL key`.
pub fn hgetall(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let hash = context.hash(&mut guard, key)?;

    context.reply.map(hash.map_or(0, |hash| hash.len()));
    if let Some(hash) = hash {
        hash.each(|field, value| {
            context.reply.bulk(field);
            context.reply.bulk(value);
        });
    }
    Ok(())
}

/// Implements `HKEYS key`.
pub fn hkeys(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let hash = context.hash(&mut guard, key)?;

    context.reply.array(hash.map_or(0, |hash| hash.len()));
    if let Some(hash) = hash {
        hash.each(|field, _| context.reply.bulk(field));
    }
    Ok(())
}

/// Implements `HVALS key`.
pub fn hvals(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let hash = context.hash(&mut guard, key)?;

    context.reply.array(hash.map_or(0, |hash| hash.len()));
    if let Some(hash) = hash {
        hash.each(|_, value| context.reply.bulk(value));
    }
    Ok(())
}

/// Implements `HLEN key`.
pub fn hlen(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let length = context.hash(&mut guard, key)?.map_or(0, |hash| hash.len());
    context.reply.integer(length as i64);
    Ok(())
}

/// Implements `HEXISTS key field`.
pub fn hexists(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let field = context.arg(2);

    let mut guard = context.lock(key);
    let is_there = context.hash(&mut guard, key)?.is_some_and(|hash| hash.get(field).is_some());
    context.reply.integer(i64::from(is_there));
    Ok(())
}

/// Implements `HSTRLEN key field`.
pub fn hstrlen(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let field = context.arg(2);

    let mut guard = context.lock(key);
    let length = context.hash(&mut guard, key)?.and_then(|hash| hash.get(field)).map_or(0, <[u8]>::len);
    context.reply.integer(length as i64);
    Ok(())
}

/// Implements `HDEL key field [field ...]`.
pub fn hdel(context: &mut Context<'_>) -> Result<(), WireError> {
    context.remove_each(Kind::Hash, &["hdel"], Edit::remove_field)
}

/// Implements `HINCRBY key field increment`.
pub fn hincrby(context: &mut Context<'_>) -> Result<(), WireError> {
    let field = context.arg(2);
    let by = parse_integer(context.arg(3)).ok_or(WireError::NotInteger)?;

    let sum = context.edit(
        context.arg(1),
        Kind::Hash,
        bytes_needed([field].into_iter()),
        |_| &["hincrby"],
        |hash| {
            let (value, expires_at_ms) = match hash_of(hash).find(field) {
                Some((text, expires_at_ms)) => {
                    (parse_integer(text).ok_or_else(|| error("hash value is not an integer"))?, expires_at_ms)
                }
                None => (0, None),
            };
            let sum = value.checked_add(by).ok_or(WireError::Overflow)?;
            hash.put_field(field, sum.to_string().as_bytes(), expires_at_ms);
            Ok(sum)
        },
    )?;

    context.reply.integer(sum);
    Ok(())
}

/// Implements `HINCRBYFLOAT key field increment`.
pub fn hincrbyfloat(context: &mut Context<'_>) -> Result<(), WireError> {
    let field = context.arg(2);
    let by = Extended::parse(context.arg(3)).ok_or(WireError::NotFloat)?;
    if by.is_infinite() {
        return Err(error("value is NaN or Infinity"));
    }

    let sum = context.edit(
        context.arg(1),
        Kind::Hash,
        bytes_needed([field].into_iter()) + TEXT_BYTES_MAX,
        |_| &["hincrbyfloat"],
        |hash| {
            let (value, expires_at_ms) = match hash_of(hash).find(field) {
                Some((text, expires_at_ms)) => {
                    (Extended::parse(text).ok_or_else(|| error("hash value is not a float"))?, expires_at_ms)
                }
                None => (Extended::parse(b"0").ok_or(WireError::NotFloat)?, None),
            };

            let sum = value.plus(by);
            if sum.is_infinite() {
                return Err(WireError::NanOrInfinity);
            }

            let text = sum.to_text();
            hash.put_field(field, text.as_bytes(), expires_at_ms);
            Ok(text)
        },
    )?;

    context.reply.bulk(sum);
    Ok(())
}

/// Implements `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`.
pub fn hscan(context: &mut Context<'_>) -> Result<(), WireError> {
    let walk = ScanOptions::from(context.args)?;
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let hash = context.hash(&mut guard, key)?;

    let walk = if hash.is_some() { walk.with_options(context.args, true)? } else { walk };
    walk.reply(context, |cursor, visit| hash.map_or(0, |hash| hash.walk(cursor, walk.count, visit)));
    Ok(())
}

/// Implements `HRANDFIELD key [count [WITHVALUES]]`.
pub fn hrandfield(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let has_count = context.args.len() > 2;
    let has_values = context.args.len() == 4 && is(context.arg(3), "withvalues");
    let count = if has_count { parse_draws(context.arg(2), has_values)? } else { 1 };
    if context.args.len() > 4 || (context.args.len() == 4 && !has_values) {
        return Err(WireError::Syntax);
    }

    let mut rng = context.rng();
    let mut guard = context.lock(key);
    let Some(hash) = context.hash(&mut guard, key)? else {
        match has_count {
            true => context.reply.array(0),
            false => context.reply.null(),
        }
        return Ok(());
    };

    if !has_count {
        match hash.draw(&mut rng) {
            Some((field, _)) => context.reply.bulk(field),
            None => context.reply.null(),
        }
        return Ok(());
    }

    // A draw may hit an expired field, which a replica still has.
    let has_expired = hash.soonest_ms().is_some_and(|at| at <= context.now_ms);
    let draws = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let is_small = !has_expired && is_small_sample(draws, hash.len());

    let drawn: Vec<(&[u8], &[u8])> = match usize::try_from(count) {
        Ok(count) if is_small => draw_distinct(count, || hash.draw(&mut rng)),
        Err(_) if is_small => (0..draws).filter_map(|_| hash.draw(&mut rng)).collect(),
        Ok(count) if count >= hash.len() => all_of(hash),
        Ok(count) => {
            let all = all_of(hash);
            distinct(count, all.len(), &mut rng).into_iter().map(|place| all[place]).collect()
        }
        Err(_) => {
            // Collect the fields once, because each may be drawn many times.
            let all = all_of(hash);
            let draws = context.reply_budget().draws(count)?;
            let drawn = (0..draws).map(|_| all[(rng() % all.len() as u64) as usize]);
            return reply_drawn(context, drawn, has_values, true);
        }
    };

    reply_drawn(context, drawn.into_iter(), has_values, count < 0)
}

/// Writes the reply to `HRANDFIELD` with a count. It is bounded if the fields `may_repeat`.
fn reply_drawn<'a>(
    context: &mut Context<'_>,
    drawn: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])>,
    has_values: bool,
    may_repeat: bool,
) -> Result<(), WireError> {
    let mut budget = context.reply_budget();
    let is_nested = has_values && context.reply.version() == Version::Resp3;
    context.reply.array(if has_values && !is_nested { drawn.len() * 2 } else { drawn.len() });

    for (field, value) in drawn {
        if may_repeat {
            budget.spend(field.len() + if has_values { value.len() } else { 0 })?;
        }

        if is_nested {
            context.reply.array(2);
        }
        context.reply.bulk(field);
        if has_values {
            context.reply.bulk(value);
        }
    }
    Ok(())
}

fn all_of(hash: HashRef<'_>) -> Vec<(&[u8], &[u8])> {
    let mut all = Vec::with_capacity(hash.len());
    hash.each(|field, value| all.push((field, value)));
    all
}

const NO_POSITIVE_COUNT: &str = "Number of fields must be a positive integer";

/// The error of the `HEXPIRE` family for an invalid `numfields`.
const NO_COUNT: &str = "Parameter `numFields` should be greater than 0";

/// Parses `FIELDS numfields ...` at index `at`, with `width` arguments per field. Fails with the message `no_count` if
/// `numfields` is not a positive integer.
fn fields_at<'a>(args: Args<'a>, at: usize, width: usize, no_count: &str) -> Result<Vec<&'a [u8]>, WireError> {
    if !args.get(at).is_some_and(|arg| is(arg, "fields")) {
        return Err(error("Mandatory argument FIELDS is missing or not at the right position"));
    }

    let count = args.get(at + 1).and_then(parse_integer).filter(|count| *count > 0);
    let count = count.ok_or_else(|| error(no_count))?;

    let given: Vec<&[u8]> = args.iter().skip(at + 2).collect();
    match usize::try_from(count).ok().and_then(|count| count.checked_mul(width)) == Some(given.len()) {
        true => Ok(given),
        false => Err(error("The `numfields` parameter must match the number of arguments")),
    }
}

/// Parses a field's expiry, given as `number` units of `unit_ms` after `base_ms`. Returns it in entry time.
fn field_expiry(number: &[u8], unit_ms: i64, base_ms: i64, command: &'static str) -> Result<u64, WireError> {
    let number = parse_integer(number).ok_or(WireError::NotInteger)?;
    if number < 0 {
        return Err(error("invalid expire time, must be >= 0"));
    }

    let at_ms = number.checked_mul(unit_ms).and_then(|ms| ms.checked_add(base_ms));
    let at_ms = at_ms.filter(|at| *at <= EXPIRY_MAX_MS).ok_or(WireError::InvalidExpire { command })?;
    Ok(u64::try_from(at_ms).unwrap_or(0))
}

/// Implements `HEXPIRE key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]`.
pub fn hexpire(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_fields(context, 1000, context.now_ms as i64, "hexpire")
}

/// Implements `HPEXPIRE`, which is `HEXPIRE` with a TTL in milliseconds.
pub fn hpexpire(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_fields(context, 1, context.now_ms as i64, "hpexpire")
}

/// Implements `HEXPIREAT`, which is `HEXPIRE` with a Unix time in seconds.
pub fn hexpireat(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_fields(context, 1000, context.keyspace.unix.epoch_ms(), "hexpireat")
}

/// Implements `HPEXPIREAT`, which is `HEXPIRE` with a Unix time in milliseconds.
pub fn hpexpireat(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_fields(context, 1, context.keyspace.unix.epoch_ms(), "hpexpireat")
}

const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;

fn expire_fields(
    context: &mut Context<'_>,
    unit_ms: i64,
    base_ms: i64,
    command: &'static str,
) -> Result<(), WireError> {
    let condition = context.arg(3);
    let condition = ["nx", "xx", "gt", "lt"].into_iter().find(|arg| is(condition, arg));
    let at_ms = field_expiry(context.arg(2), unit_ms, base_ms, command)?;
    let fields = fields_at(context.args, if condition.is_some() { 4 } else { 3 }, 1, NO_COUNT)?;

    let now_ms = context.now_ms;
    let events = |results: &Vec<i64>| match () {
        _ if results.contains(&2) => &["hdel"][..],
        _ if results.contains(&1) => &["hexpire"],
        _ => &[],
    };
    let results: Vec<i64> =
        context.edit(context.arg(1), Kind::Hash, bytes_needed(fields.iter().copied()), events, |hash| {
            let set = |field: &&[u8]| {
                let Some((value, present)) = hash_of(hash).find(field) else { return NO_FIELD };
                let is_met = match condition {
                    Some("nx") => present.is_none(),
                    Some("xx") => present.is_some(),
                    Some("gt") => present.is_some_and(|present| at_ms > present),
                    Some("lt") => present.is_none_or(|present| at_ms < present),
                    _ => true,
                };
                if !is_met {
                    return 0;
                }

                if at_ms <= now_ms {
                    hash.remove_field(field);
                    return 2;
                }
                let value = value.to_vec();
                hash.put_field(field, &value, Some(at_ms));
                1
            };
            Ok(fields.iter().map(set).collect())
        })?;

    context.reply.array(results.len());
    for result in results {
        context.reply.integer(result);
    }
    Ok(())
}

/// Implements `HTTL`, which replies with the TTL of each field in seconds.
pub fn httl(context: &mut Context<'_>) -> Result<(), WireError> {
    let now_ms = context.now_ms;
    expiry_of_fields(context, |at| at.saturating_sub(now_ms).div_ceil(1000))
}

/// Implements `HPTTL`, which replies with the TTL of each field in milliseconds.
pub fn hpttl(context: &mut Context<'_>) -> Result<(), WireError> {
    let now_ms = context.now_ms;
    expiry_of_fields(context, |at| at.saturating_sub(now_ms))
}

/// Implements `HEXPIRETIME`, which replies with the expiry of each field in Unix seconds.
pub fn hexpiretime(context: &mut Context<'_>) -> Result<(), WireError> {
    let unix = &context.keyspace.unix;
    expiry_of_fields(context, |at| unix.at(at).div_ceil(1000))
}

/// Implements `HPEXPIRETIME`, which replies with the expiry of each field in Unix milliseconds.
pub fn hpexpiretime(context: &mut Context<'_>) -> Result<(), WireError> {
    let unix = &context.keyspace.unix;
    expiry_of_fields(context, |at| unix.at(at))
}

fn expiry_of_fields(context: &mut Context<'_>, show: impl Fn(u64) -> u64) -> Result<(), WireError> {
    let fields = fields_at(context.args, 2, 1, NO_COUNT)?;
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let hash = context.hash(&mut guard, key)?;

    context.reply.array(fields.len());
    for field in fields {
        context.reply.integer(match hash.and_then(|hash| hash.find(field)) {
            None => NO_FIELD,
            Some((_, None)) => NO_EXPIRY,
            Some((_, Some(at))) => show(at) as i64,
        });
    }
    Ok(())
}

/// Implements `HPERSIST key FIELDS numfields field [field ...]`.
pub fn hpersist(context: &mut Context<'_>) -> Result<(), WireError> {
    let fields = fields_at(context.args, 2, 1, NO_COUNT)?;

    let events = |results: &Vec<i64>| when(results.contains(&1), &["hpersist"]);
    let results: Vec<i64> = context.shrink(context.arg(1), Kind::Hash, events, |hash| {
        let persist = |field: &&[u8]| match hash_of(hash).find(field) {
            None => NO_FIELD,
            Some((_, None)) => NO_EXPIRY,
            Some((value, Some(_))) => {
                let value = value.to_vec();
                hash.put_field(field, &value, None);
                1
            }
        };
        Ok(fields.iter().map(persist).collect())
    })?;

    context.reply.array(results.len());
    for result in results {
        context.reply.integer(result);
    }
    Ok(())
}

/// The parsed options of `HGETEX` and `HSETEX`, and the index of their `FIELDS` argument.
struct Lasting {
    expires_at_ms: Option<u64>,
    persists: bool,
    keeps: bool,
    condition: Option<&'static str>,
    fields_at: usize,
}

impl Lasting {
    fn parse(context: &Context<'_>, sets: bool) -> Result<Lasting, WireError> {
        let command = if sets { "hsetex" } else { "hgetex" };
        let mut lasting = Lasting {
            expires_at_ms: None,
            persists: false,
            keeps: false,
            condition: None,
            fields_at: context.args.len(),
        };

        let mut at = 2;
        while let Some(arg) = context.args.get(at) {
            let is_free = lasting.expires_at_ms.is_none() && !lasting.persists && !lasting.keeps;
            let now_ms = context.now_ms as i64;
            let epoch_ms = context.keyspace.unix.epoch_ms();
            let units = [("ex", 1000, now_ms), ("px", 1, now_ms), ("exat", 1000, epoch_ms), ("pxat", 1, epoch_ms)];

            if is(arg, "fields") {
                lasting.fields_at = at;
                break;
            } else if let Some((_, unit_ms, base_ms)) = units.into_iter().find(|unit| is(arg, unit.0) && is_free) {
                let number = context.args.get(at + 1).ok_or(WireError::Syntax)?;
                lasting.expires_at_ms = Some(field_expiry(number, unit_ms, base_ms, command)?);
                at += 1;
            } else if is(arg, "persist") && !sets && is_free {
                lasting.persists = true;
            } else if is(arg, "keepttl") && sets && is_free {
                lasting.keeps = true;
            } else if let Some(condition) =
                ["fnx", "fxx"].into_iter().find(|condition| sets && is(arg, condition) && lasting.condition.is_none())
            {
                lasting.condition = Some(condition);
            } else {
                return Err(error(format!("unknown argument: {}", String::from_utf8_lossy(arg))));
            }
            at += 1;
        }

        Ok(lasting)
    }
}

/// Implements `HGETEX`, which reads fields and optionally changes their TTL.
pub fn hgetex(context: &mut Context<'_>) -> Result<(), WireError> {
    let lasting = Lasting::parse(context, false)?;
    let fields = fields_at(context.args, lasting.fields_at, 1, NO_POSITIVE_COUNT)?;

    let now_ms = context.now_ms;
    let mut budget = context.reply_budget();
    let events = |(_, names): &(Vec<Option<Vec<u8>>>, EventNames)| *names;
    let (values, _) =
        context.edit(context.arg(1), Kind::Hash, bytes_needed(fields.iter().copied()), events, |hash| {
            // The request must fail before it changes a field.
            for (value, _) in fields.iter().filter_map(|field| hash_of(hash).find(field)) {
                budget.spend(value.len())?;
            }

            let mut names: EventNames = &[];
            let get = |field: &&[u8]| {
                let (value, present) = hash_of(hash).find(field)?;
                let value = value.to_vec();
                match lasting.expires_at_ms {
                    Some(at) if at <= now_ms => {
                        hash.remove_field(field);
                        names = &["hdel"];
                    }
                    Some(at) => {
                        hash.put_field(field, &value, Some(at));
                        names = &["hexpire"];
                    }
                    None if lasting.persists && present.is_some() => {
                        hash.put_field(field, &value, None);
                        names = &["hpersist"];
                    }
                    None => {}
                }
                Some(value)
            };
            Ok((fields.iter().map(get).collect(), names))
        })?;

    reply_values(context, values);
    Ok(())
}

fn reply_values(context: &mut Context<'_>, values: Vec<Option<Vec<u8>>>) {
    context.reply.array(values.len());
    for value in values {
        match value {
            Some(value) => context.reply.bulk(value),
            None => context.reply.null(),
        }
    }
}

/// Implements `HSETEX`, which sets fields and optionally their TTL.
pub fn hsetex(context: &mut Context<'_>) -> Result<(), WireError> {
    let lasting = Lasting::parse(context, true)?;
    let pairs = fields_at(context.args, lasting.fields_at, 2, "invalid number of fields")?;

    let now_ms = context.now_ms;
    let events = |is_set: &bool| match lasting.expires_at_ms {
        _ if !is_set => &[][..],
        Some(at) if at <= now_ms => &["hset", "hdel"],
        Some(_) => &["hset", "hexpire"],
        None => &["hset"],
    };
    let is_set = context.edit(context.arg(1), Kind::Hash, bytes_needed(pairs.iter().copied()), events, |hash| {
        let is_there = |pair: &[&[u8]]| hash_of(hash).get(pair[0]).is_some();
        let is_met = match lasting.condition {
            Some("fnx") => !pairs.chunks(2).any(is_there),
            Some(_) => pairs.chunks(2).all(is_there),
            None => true,
        };

        if is_met {
            for pair in pairs.chunks(2) {
                let kept = if lasting.keeps { hash_of(hash).find(pair[0]).and_then(|found| found.1) } else { None };
                match lasting.expires_at_ms.or(kept) {
                    Some(at) if at <= now_ms => _ = hash.remove_field(pair[0]),
                    expires_at_ms => _ = hash.put_field(pair[0], pair[1], expires_at_ms),
                }
            }
        }
        Ok(is_met)
    })?;

    context.reply.integer(i64::from(is_set));
    Ok(())
}

/// Implements `HGETDEL key FIELDS numfields field [field ...]`.
pub fn hgetdel(context: &mut Context<'_>) -> Result<(), WireError> {
    let fields = fields_at(context.args, 2, 1, NO_POSITIVE_COUNT)?;

    let events = |values: &Vec<Option<Vec<u8>>>| when(values.iter().any(Option::is_some), &["hdel"]);
    let values = context.shrink(context.arg(1), Kind::Hash, events, |hash| {
        let take = |field: &&[u8]| {
            let value = hash_of(hash).get(field).map(<[u8]>::to_vec);
            if value.is_some() {
                hash.remove_field(field);
            }
            value
        };
        Ok(fields.iter().map(take).collect())
    })?;

    reply_values(context, values);
    Ok(())
}
