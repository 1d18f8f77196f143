//! Redis commands on sets.

use super::collection::{
    ScanOptions, SetOperation, SlotLock, bytes_needed, distinct, draw_distinct, error, is, is_small_sample, when,
};
use super::intersection::count_common;
use super::sorted_set::positive;
use crate::Context;
use crate::number::parse_integer;
use dcache_engine::{Edit, Guard, Kind, SetRef};
use dcache_protocol::error::WireError;
use std::collections::BTreeSet;

fn set_of(edit: &Edit) -> SetRef<'_> {
    edit.value().as_set().expect("the edited value is a set")
}

/// Implements `SADD key member [member ...]`.
pub fn sadd(context: &mut Context<'_>) -> Result<(), WireError> {
    let members = context.args.from(2);
    let added = context.edit(
        context.arg(1),
        Kind::Set,
        bytes_needed(members.iter()),
        |added| when(*added > 0, &["sadd"]),
        |set| Ok(members.iter().filter(|member| set.add(member)).count()),
    )?;

    context.reply.integer(added as i64);
    Ok(())
}

/// Implements `SREM key member [member ...]`.
pub fn srem(context: &mut Context<'_>) -> Result<(), WireError> {
    context.remove_each(Kind::Set, &["srem"], Edit::remove_member)
}

/// Implements `SCARD key`.
pub fn scard(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let count = context.set(&mut guard, key)?.map_or(0, |set| set.len());
    context.reply.integer(count as i64);
    Ok(())
}

/// Implements `SISMEMBER key member`.
pub fn sismember(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let member = context.arg(2);

    let mut guard = context.lock(key);
    let is_member = context.set(&mut guard, key)?.is_some_and(|set| set.contains(member));
    context.reply.integer(i64::from(is_member));
    Ok(())
}

/// Implements `SMISMEMBER key member [member ...]`.
pub fn smismember(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let set = context.set(&mut guard, key)?;

    context.reply.array(context.args.len() - 2);
    for member in context.args.iter().skip(2) {
        context.reply.integer(i64::from(set.is_some_and(|set| set.contains(member))));
    }
    Ok(())
}

/// Implements `SMEMBERS key`.
pub fn smembers(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let set = context.set(&mut guard, key)?;

    context.reply.set(set.map_or(0, |set| set.len()));
    if let Some(set) = set {
        set.each(|member| context.reply.bulk(member));
    }
    Ok(())
}

/// Implements `SSCAN key cursor [MATCH pattern] [COUNT count]`.
pub fn sscan(context: &mut Context<'_>) -> Result<(), WireError> {
    let walk = ScanOptions::from(context.args)?;
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let set = context.set(&mut guard, key)?;

    let walk = if set.is_some() { walk.with_options(context.args, false)? } else { walk };
    walk.reply(context, |cursor, visit| set.map_or(0, |set| set.walk(cursor, walk.count, visit)));
    Ok(())
}

fn all_of(set: SetRef<'_>) -> Vec<Vec<u8>> {
    let mut all = Vec::with_capacity(set.len());
    set.each(|member| all.push(member.to_vec()));
    all
}

/// Implements `SRANDMEMBER key [count]`.
pub fn srandmember(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    if context.args.len() > 3 {
        return Err(WireError::Syntax);
    }
    let has_count = context.args.len() == 3;
    let count = if has_count { super::collection::parse_draws(context.arg(2), false)? } else { 1 };

    let mut rng = context.rng();
    let mut guard = context.lock(key);
    let set = context.set(&mut guard, key)?;

    if !has_count {
        match set.and_then(|set| set.draw(&mut rng)) {
            Some(member) => context.reply.bulk(member),
            None => context.reply.null(),
        }
        return Ok(());
    }

    let Some(set) = set.filter(|_| count != 0) else {
        context.reply.array(0);
        return Ok(());
    };
    let Ok(count) = usize::try_from(count) else {
        let mut budget = context.reply_budget();
        let draws = budget.draws(count)?;

        context.reply.array(draws);
        for _ in 0..draws {
            let member = set.draw(&mut rng).expect("a stored set has a member");
            budget.spend(member.len())?;
            context.reply.bulk(member);
        }
        return Ok(());
    };

    let members: Vec<Vec<u8>> = if count >= set.len() {
        all_of(set)
    } else if is_small_sample(count, set.len()) {
        draw_distinct(count, || set.draw(&mut rng))
    } else {
        let mut all = all_of(set);
        let places = distinct(count, all.len(), &mut rng);
        places.into_iter().map(|place| std::mem::take(&mut all[place])).collect()
    };

    context.reply.array(members.len());
    for member in &members {
        context.reply.bulk(member);
    }
    Ok(())
}

/// Implements `SPOP key [count]`.
pub fn spop(context: &mut Context<'_>) -> Result<(), WireError> {
    if context.args.len() > 3 {
        return Err(WireError::Syntax);
    }
    let has_count = context.args.len() == 3;
    let count = if has_count { positive(context.arg(2))? } else { 1 };

    let mut rng = context.rng();
    let events = |popped: &Vec<Vec<u8>>| when(!popped.is_empty(), &["spop"]);
    let popped = context.shrink(context.arg(1), Kind::Set, events, |set| {
        let all = set_of(set);
        let members = match count {
            _ if all.is_empty() => Vec::new(),
            count if count >= all.len() => all_of(all),
            count if is_small_sample(count, all.len()) => draw_distinct(count, || all.draw(&mut rng)),
            count => {
                let mut members = all_of(all);
                let places = distinct(count, members.len(), &mut rng);
                places.into_iter().map(|place| std::mem::take(&mut members[place])).collect()
            }
        };

        for member in &members {
            set.remove_member(member);
        }
        Ok(members)
    })?;

    if has_count {
        context.reply.set(popped.len());
        for member in &popped {
            context.reply.bulk(member);
        }
    } else {
        match popped.first() {
            Some(member) => context.reply.bulk(member),
            None => context.reply.null(),
        }
    }
    Ok(())
}

/// Implements `SMOVE source destination member`.
///
/// The move is atomic only if both keys are in the same slot. If the destination cannot be written, the member is
/// returned to the source.
pub fn smove(context: &mut Context<'_>) -> Result<(), WireError> {
    let source = context.arg(1);
    let target = context.arg(2);
    let member = context.arg(3);
    let reserve = member.len() + 64;

    let is_there = {
        let mut kept = SlotLock::new();
        let is_there = peeked(context, kept.of(context, source), source)?.map(|set| set.contains(member));
        if is_there.is_some() {
            peeked(context, kept.of(context, target), target)?;
        }
        is_there.unwrap_or(false)
    };
    if !is_there || source == target {
        context.reply.integer(i64::from(is_there));
        return Ok(());
    }

    let take = |set: &mut Edit| Ok(set.remove_member(member));
    let put = |set: &mut Edit| Ok(set.add(member));
    let taken = |is: &bool| when(*is, &["srem"]);
    let added = |is: &bool| when(*is, &["sadd"]);

    let is_moved = if context.slot_of(source) == context.slot_of(target) {
        let mut guard = context.lock_for(target, Kind::Set, context.namespace_of(target), reserve)?;
        let is_moved = context.edit_in(&mut guard, source, Kind::Set, 0, taken, take)?;
        if is_moved && let Err(why) = context.edit_in(&mut guard, target, Kind::Set, reserve, added, put) {
            context.edit_in(&mut guard, source, Kind::Set, reserve, added, put)?;
            return Err(why);
        }
        is_moved
    } else {
        let is_moved = context.shrink(source, Kind::Set, taken, take)?;
        if is_moved && let Err(why) = context.edit(target, Kind::Set, reserve, added, put) {
            context.edit(source, Kind::Set, reserve, added, put)?;
            return Err(why);
        }
        is_moved
    };

    context.reply.integer(i64::from(is_moved));
    Ok(())
}

/// Returns the set at `key` without counting a read. Use this if the key was already read or will only be written.
fn peeked<'g>(context: &Context<'_>, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<SetRef<'g>>, WireError> {
    context.value_unread(guard, key).map(|value| value.as_set().ok_or(WireError::WrongType)).transpose()
}

/// Returns the size of each set. Counts the reads, and fails if any key holds another type.
fn sizes_of(context: &Context<'_>, keys: &[&[u8]]) -> Result<Vec<usize>, WireError> {
    let mut kept = SlotLock::new();
    keys.iter().map(|key| Ok(context.set(kept.of(context, key), key)?.map_or(0, |set| set.len()))).collect()
}

/// Applies `operation` to the sets at `keys`, and returns the resulting members.
fn join<'a>(
    context: &Context<'_>,
    keys: impl Iterator<Item = &'a [u8]>,
    operation: SetOperation,
) -> Result<Vec<Vec<u8>>, WireError> {
    let keys: Vec<&[u8]> = keys.collect();
    let sizes = sizes_of(context, &keys)?;
    let mut kept = SlotLock::new();

    match operation {
        SetOperation::Intersection => {
            let smallest = (0..keys.len()).min_by_key(|number| sizes[*number]).unwrap_or(0);
            let Some(set) = peeked(context, kept.of(context, keys[smallest]), keys[smallest])? else {
                return Ok(Vec::new());
            };

            let mut members = all_of(set);
            for (_, key) in keys.iter().enumerate().filter(|(number, _)| *number != smallest) {
                let set = peeked(context, kept.of(context, key), key)?;
                members.retain(|member| set.is_some_and(|set| set.contains(member)));
            }
            Ok(members)
        }
        SetOperation::Difference => {
            let Some(set) = peeked(context, kept.of(context, keys[0]), keys[0])? else { return Ok(Vec::new()) };
            let mut members = all_of(set);

            // Smaller sets are collected, so that many of them cost only one pass over the members.
            let mut excluded = BTreeSet::new();
            for key in &keys[1..] {
                match peeked(context, kept.of(context, key), key)? {
                    Some(set) if is_small_sample(set.len(), members.len()) => excluded.extend(all_of(set)),
                    Some(set) => members.retain(|member| !set.contains(member)),
                    None => {}
                }
            }

            members.retain(|member| !excluded.contains(member));
            Ok(members)
        }
        SetOperation::Union => {
            // A temporary set removes the duplicates.
            let mut failed = Ok(());
            let value = context.build(Kind::Set, |all| {
                for key in &keys {
                    match peeked(context, kept.of(context, key), key) {
                        Ok(Some(set)) => set.each(|member| _ = all.add(member)),
                        Ok(None) => {}
                        Err(why) => failed = Err(why),
                    }
                }
            });
            failed?;
            let all = value.as_ref().map(dcache_engine::ValueRef::from);
            Ok(all.and_then(|all| all.as_set()).map(all_of).unwrap_or_default())
        }
    }
}

/// Implements `SUNION`, `SINTER` and `SDIFF`.
pub fn joined(context: &mut Context<'_>, operation: SetOperation) -> Result<(), WireError> {
    let members = join(context, context.args.iter().skip(1), operation)?;

    context.reply.set(members.len());
    for member in &members {
        context.reply.bulk(member);
    }
    Ok(())
}

/// Implements `SUNIONSTORE`, `SINTERSTORE` and `SDIFFSTORE`.
pub fn joined_and_stored(context: &mut Context<'_>, operation: SetOperation) -> Result<(), WireError> {
    let members = join(context, context.args.iter().skip(2), operation)?;
    let value = context.build(Kind::Set, |set| {
        for member in &members {
            set.add(member);
        }
    });

    let event = match operation {
        SetOperation::Union => "sunionstore",
        SetOperation::Intersection => "sinterstore",
        SetOperation::Difference => "sdiffstore",
    };
    context.store_collection(context.arg(1), value, event)?;

    context.reply.integer(members.len() as i64);
    Ok(())
}

/// Implements `SINTERCARD numkeys key [key ...] [LIMIT limit]`.
pub fn sintercard(context: &mut Context<'_>) -> Result<(), WireError> {
    let count = parse_integer(context.arg(1)).filter(|count| *count > 0);
    let count = count.ok_or_else(|| error("numkeys should be greater than 0"))?;
    let behind = context.args.len() - 2;
    let count = usize::try_from(count).ok().filter(|count| *count <= behind);
    let count = count.ok_or_else(|| error("Number of keys can't be greater than number of args"))?;

    let rest = context.args.from(2 + count);
    let mut limit = usize::MAX;
    let mut args = rest.iter();
    while let Some(arg) = args.next() {
        let value = args.next().filter(|_| is(arg, "limit")).ok_or(WireError::Syntax)?;
        let requested = parse_integer(value).ok_or_else(|| error("LIMIT can't be negative"))?;
        limit = match usize::try_from(requested).map_err(|_| error("LIMIT can't be negative"))? {
            0 => usize::MAX,
            requested => requested,
        };
    }

    let keys: Vec<&[u8]> = context.args.iter().skip(2).take(count).collect();
    sizes_of(context, &keys)?;

    let common = count_common(context, &keys, limit);
    context.reply.integer(common as i64);
    Ok(())
}
