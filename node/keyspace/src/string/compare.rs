//! Comparisons of a string or its digest: `DIGEST`, `DELEX`, and the conditions that `SET` shares with `DELEX`.

use crate::collection::{error, is};
use crate::events::EventClass;
use crate::{Context, key, string_of};
use dcache_engine::ValueRef;
use dcache_protocol::error::WireError;
use xxhash_rust::xxh3::xxh3_64;

/// Number of hexadecimal digits in a digest.
const DIGEST_DIGITS: usize = 16;

/// Implements `DIGEST key`.
pub fn digest(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    match context.read(&mut guard, key, context.namespace_of(key)) {
        Some(entry) => context.reply.bulk(digest_of(string_of(entry.value())?)),
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`.
pub fn delex(context: &mut Context<'_>) -> Result<(), WireError> {
    match context.args.len() {
        2 => return key::del(context),
        4 => {}
        _ => return Err(context.wrong_arity()),
    }

    let key = context.arg(1);
    let comparison = Comparison::named(context.arg(2));
    let operand = context.arg(3);
    // Redis validates the condition only if the key exists.
    let test = |value: ValueRef<'_>| match (value.as_string(), comparison) {
        (None, _) => Err(error("Key should be of string type if conditions are specified")),
        (_, None) => Err(error("Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")),
        (_, Some(comparison)) => comparison.holds(Some(value), operand),
    };

    let mut guard = context.lock(key);
    let is_met = guard.peek(context.database, key, context.now_ms).map(|entry| test(entry.value())).transpose()?;
    if is_met == Some(true) {
        context.remove(&mut guard, key)?;
        context.notify(EventClass::GENERIC, "del", key);
    } else if is_met.is_none() {
        context.notify_miss(key);
        // Reads can still return a stale value.
        if guard.peek_held(context.database, key, context.now_ms).is_some_and(|stale| test(stale.value()) == Ok(true)) {
            context.remove(&mut guard, key)?;
        }
    }

    context.reply.integer(i64::from(is_met == Some(true)));
    Ok(())
}

/// Returns whether `option` is `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
pub fn is_comparison(option: &[u8]) -> bool {
    Comparison::named(option).is_some()
}

/// A test of a key's current value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    DigestEqual,
    DigestNotEqual,
}

impl Comparison {
    #[inline]
    pub fn named(option: &[u8]) -> Option<Comparison> {
        match () {
            () if is(option, "ifeq") => Some(Comparison::Equal),
            () if is(option, "ifne") => Some(Comparison::NotEqual),
            () if is(option, "ifdeq") => Some(Comparison::DigestEqual),
            () if is(option, "ifdne") => Some(Comparison::DigestNotEqual),
            () => None,
        }
    }

    /// Returns whether `value` passes the test. A missing key differs from every operand.
    #[inline(never)]
    pub fn holds(self, value: Option<ValueRef<'_>>, operand: &[u8]) -> Result<bool, WireError> {
        let is_equal = match (value.map(string_of).transpose()?, self) {
            (None, _) => false,
            (Some(value), Comparison::Equal | Comparison::NotEqual) => value == operand,
            (Some(value), _) if operand.len() == DIGEST_DIGITS => is(operand, &digest_of(value)),
            _ => return Err(error("must be exactly 16 hexadecimal characters")),
        };
        Ok(is_equal == matches!(self, Comparison::Equal | Comparison::DigestEqual))
    }
}

fn digest_of(value: &[u8]) -> String {
    format!("{:0DIGEST_DIGITS$x}", xxh3_64(value))
}
