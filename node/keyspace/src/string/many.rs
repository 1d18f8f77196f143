//! `MSETNX` and `MSETEX`, which store several strings under one condition.
//!
//! If one value of an `NX` request is a late fill, the keys written before it are removed again, and the reply is 0.

use super::{Condition, Expiry, OptionsOf, SetOptions, put_claim};
use crate::collection::error;
use crate::events::EventClass;
use crate::number::parse_integer;
use crate::{Context, Keyspace, refused};
use dcache_engine::{ENTRY_OVERHEAD, Guard, ValueRef};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;

/// A valid `MSETEX` request.
pub struct Msetex {
    /// The index of the first option. The keys and values precede it, from index 2.
    pub options_at: usize,
    /// The number of keys that must exist: none for `NX`, and all for `XX`.
    pub must_exist: Option<usize>,
    keeps_ttl: bool,
    expires_at_ms: Option<u64>,
}

impl Msetex {
    /// Parses a request that runs at `now_ms`.
    pub fn parse(args: Args<'_>, keyspace: &Keyspace, now_ms: u64) -> Result<Msetex, WireError> {
        let count = args.get(1).and_then(parse_integer).filter(|count| (1..=i32::MAX.into()).contains(count));
        let count = count.ok_or_else(|| error("invalid numkeys value"))? as usize;
        if count > (args.len() - 2) / 2 {
            return Err(error("wrong number of key-value pairs"));
        }

        let options_at = 2 + 2 * count;
        let SetOptions { condition, expiry, .. } = SetOptions::parse(args.from(options_at), OptionsOf::Msetex)?;
        let must_exist = match condition {
            Condition::None => None,
            Condition::Absent => Some(0),
            Condition::Present => Some(count),
        };
        let expires_at_ms = expiry.resolve(keyspace, now_ms, "msetex")?;
        Ok(Msetex { options_at, must_exist, keeps_ttl: matches!(expiry, Expiry::Keep), expires_at_ms })
    }
}

/// Implements `MSETEX numkeys key value [key value ...] [NX | XX] [expiry]`. This node must serve all the keys, and the
/// caller must isolate them.
pub fn msetex(context: &mut Context<'_>) -> Result<(), WireError> {
    let database = context.database;
    let now_ms = context.now_ms;
    let request = Msetex::parse(context.args, context.keyspace, now_ms)?;
    let pairs = || (2..request.options_at).step_by(2).map(|at| (context.arg(at), context.arg(at + 1)));

    let existing = || pairs().filter(|(key, _)| context.lock(key).peek(database, key, now_ms).is_some()).count();
    if request.must_exist.is_some_and(|count| count != existing()) {
        context.reply.integer(0);
        return Ok(());
    }

    context.check_room(pairs())?;
    for (written, (key, value)) in pairs().enumerate() {
        let namespace = context.namespace_of(key);
        let mut guard = context.reserve_and_lock(key, namespace, value.len())?;
        guard.untag();

        let expires_at_ms = match request.keeps_ttl.then(|| Some(guard.peek(database, key, now_ms)?.expires_at_ms())) {
            Some(Some(kept_ms)) => kept_ms,
            _ => context.expiry_of_write(namespace, request.expires_at_ms),
        };
        let checked_ms = match request.must_exist {
            Some(0) => context.expiry_of_claim(&mut guard, key, expires_at_ms),
            _ => Some(context.expiry_of_fill(&mut guard, key, expires_at_ms)),
        };
        let Some(expires_at_ms) = checked_ms else {
            withdraw(context, guard, key, pairs().take(written))?;
            context.reply.integer(0);
            return Ok(());
        };
        context.put(&mut guard, key, ValueRef::String(value), expires_at_ms, namespace)?;

        // Redis emits these two events in the opposite order for `SET`.
        if request.expires_at_ms.is_some() {
            context.notify(EventClass::GENERIC, "expire", key);
        }
        context.notify(EventClass::STRING, "set", key);
    }

    context.reply.integer(1);
    Ok(())
}

/// Implements `MSETNX key value [key value ...]`. This node must serve all the keys.
///
/// The command is atomic if all keys share one slot and one namespace. Otherwise it checks and writes one key at a
/// time, and another client's command may run in between.
pub fn msetnx(context: &mut Context<'_>) -> Result<(), WireError> {
    let pairs: Vec<_> = (1..context.args.len()).step_by(2).map(|at| (context.arg(at), context.arg(at + 1))).collect();
    let place = |key: &[u8]| (context.slot_of(key), context.namespace_of(key));
    let first = place(context.arg(1));

    let is_stored = match pairs.iter().all(|(key, _)| place(key) == first) {
        true => claim_under_one_lock(context, &pairs)?,
        false => claim_one_by_one(context, &pairs)?,
    };

    context.reply.integer(i64::from(is_stored));
    Ok(())
}

fn claim_under_one_lock(context: &Context<'_>, pairs: &[(&[u8], &[u8])]) -> Result<bool, WireError> {
    let first = context.arg(1);
    let namespace = context.namespace_of(first);
    let bytes = pairs.iter().map(|(key, value)| key.len() + value.len() + ENTRY_OVERHEAD as usize).sum();

    let mut guard = context.reserve_and_lock(first, namespace, bytes)?;
    if pairs.iter().any(|(key, _)| guard.peek(context.database, key, context.now_ms).is_some()) {
        return Ok(false);
    }

    let expires_at_ms = context.expiry_of_write(namespace, None);
    for (written, (key, value)) in pairs.iter().enumerate() {
        guard.untag();
        if !put_claim(context, &mut guard, key, value, expires_at_ms, namespace)? {
            withdraw(context, guard, key, pairs[..written].iter().copied())?;
            return Ok(false);
        }
    }
    Ok(true)
}

fn claim_one_by_one(context: &Context<'_>, pairs: &[(&[u8], &[u8])]) -> Result<bool, WireError> {
    if pairs.iter().any(|(key, _)| context.lock(key).peek(context.database, key, context.now_ms).is_some()) {
        return Ok(false);
    }

    context.check_room(pairs.iter().copied())?;
    for (written, (key, value)) in pairs.iter().enumerate() {
        let namespace = context.namespace_of(key);
        let expires_at_ms = context.expiry_of_write(namespace, None);
        let mut guard = context.reserve_and_lock(key, namespace, value.len())?;
        guard.untag();

        if !put_claim(context, &mut guard, key, value, expires_at_ms, namespace)? {
            withdraw(context, guard, key, pairs[..written].iter().copied())?;
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes the keys that this request has `written` before the key `late`, which `guard` locks. Keys in that slot are
/// removed without releasing the lock, so a request on one slot stays atomic.
fn withdraw<'a, 'k>(
    context: &Context<'a>,
    mut guard: Guard<'a>,
    late: &[u8],
    written: impl Iterator<Item = (&'k [u8], &'k [u8])>,
) -> Result<(), WireError> {
    let mut locked = context.slot_of(late);

    for (key, _) in written {
        let slot = context.slot_of(key);
        if slot != locked {
            drop(guard);
            guard = context.lock(key);
            locked = slot;
        }

        if guard.remove(context.database, key, context.now_ms).map_err(refused)? {
            context.notify(EventClass::GENERIC, "del", key);
        }
    }
    Ok(())
}
