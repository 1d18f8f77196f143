//! Blocking list and sorted set commands, such as `BLPOP` and `BZPOPMIN`.
//!
//! Each command behaves like its non-blocking counterpart. If there is nothing to pop, it also records the keys to wait
//! for. The caller decides whether the client may block, and serves it later. The reply written here is sent only if
//! the client does not block.

use super::collection::{error, parse_double, when};
use super::list::{self, ListEnd};
use super::sorted_set;
use crate::{Context, WaitsFor};
use dcache_engine::Kind;
use dcache_protocol::error::WireError;
use std::time::Duration;

/// Exclusive upper bound of a timeout, in milliseconds.
const MS_MAX: f64 = 9_223_372_036_854_775_807.0;

/// Parses a timeout in seconds, as Redis does. Returns `None` for 0, which means no timeout.
pub fn timeout_of(text: &[u8]) -> Result<Option<Duration>, WireError> {
    let seconds = parse_double(text).ok_or_else(|| error("timeout is not a float or out of range"))?;
    let ms = (seconds * 1000.0).ceil();
    if ms >= MS_MAX {
        return Err(error("timeout is out of range"));
    }
    if ms < 0.0 {
        return Err(error("timeout is negative"));
    }
    Ok((ms > 0.0).then(|| Duration::from_millis(ms as u64)))
}

impl Context<'_> {
    /// Parses a timeout in seconds and returns its deadline on the monotonic clock, or `None` to block indefinitely.
    pub fn until(&self, text: &[u8]) -> Result<Option<Duration>, WireError> {
        let Some(timeout) = timeout_of(text)? else { return Ok(None) };

        // Redis rejects a deadline that overflows `i64` Unix milliseconds.
        let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let ends = self.now_ms.checked_add(ms).and_then(|end| i64::try_from(end).ok());
        ends.ok_or_else(|| error("timeout is out of range"))?;

        Ok((self.keyspace.monotonic)().checked_add(timeout))
    }

    /// Returns whether the elements at `key` are reserved for clients that blocked earlier.
    pub fn is_promised(&self, key: &[u8]) -> bool {
        self.promised.binary_search_by(|promised| (**promised).cmp(key)).is_ok()
    }

    /// Records that the client should block, if allowed, until one of `keys` holds a value of type `kind`.
    pub fn wait_for(&mut self, kind: Kind, keys: &[&[u8]], until: Option<Duration>) {
        let keys = keys.iter().map(|key| Box::from(*key)).collect();
        *self.waits_for = Some(Box::new(WaitsFor { kind, keys, until, wants: Vec::new(), request: None }));
    }
}

/// Pops from the first non-empty key of a `key [key ...] timeout` request, or blocks on all the keys. `pop` returns
/// whether it wrote a reply.
fn pop_first(
    context: &mut Context<'_>,
    kind: Kind,
    pop: impl Fn(&mut Context<'_>, &[u8]) -> Result<bool, WireError>,
) -> Result<(), WireError> {
    let until = context.until(context.arg(context.args.len() - 1))?;
    let keys: Vec<&[u8]> = context.args.iter().take(context.args.len() - 1).skip(1).collect();

    for key in &keys {
        if !context.is_promised(key) && pop(context, key)? {
            return Ok(());
        }
    }

    context.reply.null_array();
    context.wait_for(kind, &keys, until);
    Ok(())
}

fn pop(context: &mut Context<'_>, end: ListEnd) -> Result<(), WireError> {
    pop_first(context, Kind::List, |context, key| {
        let events = |popped: &Vec<Vec<u8>>| when(!popped.is_empty(), end.popped());
        let popped = context.shrink(key, Kind::List, events, |list| Ok(end.pop(list, 1)))?;
        let Some(item) = popped.first() else { return Ok(false) };

        context.reply.array(2);
        context.reply.bulk(key);
        context.reply.bulk(item);
        Ok(true)
    })
}

/// Implements `BLPOP key [key ...] timeout`.
pub fn blpop(context: &mut Context<'_>) -> Result<(), WireError> {
    pop(context, ListEnd::Left)
}

/// Implements `BRPOP key [key ...] timeout`.
pub fn brpop(context: &mut Context<'_>) -> Result<(), WireError> {
    pop(context, ListEnd::Right)
}

fn move_item(context: &mut Context<'_>, from: ListEnd, to: ListEnd, until: Option<Duration>) -> Result<(), WireError> {
    let source = context.arg(1);
    if context.is_promised(source) {
        context.reply.null();
    } else if list::move_item(context, from, to)? {
        return Ok(());
    }

    context.wait_for(Kind::List, &[source], until);
    Ok(())
}

/// Implements `BLMOVE source destination LEFT|RIGHT LEFT|RIGHT timeout`.
pub fn blmove(context: &mut Context<'_>) -> Result<(), WireError> {
    let from = ListEnd::parse(context.arg(3))?;
    let to = ListEnd::parse(context.arg(4))?;
    let until = context.until(context.arg(5))?;
    move_item(context, from, to, until)
}

/// Implements `BRPOPLPUSH source destination timeout`.
pub fn brpoplpush(context: &mut Context<'_>) -> Result<(), WireError> {
    let until = context.until(context.arg(3))?;
    move_item(context, ListEnd::Right, ListEnd::Left, until)
}

/// Implements `BLMPOP timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]`.
pub fn blmpop(context: &mut Context<'_>) -> Result<(), WireError> {
    let until = context.until(context.arg(1))?;
    if let Some(keys) = list::pop_first(context, 2)? {
        context.wait_for(Kind::List, &keys, until);
    }
    Ok(())
}

fn pop_scored(context: &mut Context<'_>, is_highest: bool) -> Result<(), WireError> {
    pop_first(context, Kind::SortedSet, |context, key| {
        let popped = sorted_set::take_ends(context, key, 1, is_highest)?.pop();
        let Some((member, score)) = popped else { return Ok(false) };

        context.reply.array(3);
        context.reply.bulk(key);
        context.reply.bulk(member);
        context.reply.double(score);
        Ok(true)
    })
}

/// Implements `BZPOPMIN key [key ...] timeout`.
pub fn bzpopmin(context: &mut Context<'_>) -> Result<(), WireError> {
    pop_scored(context, false)
}

/// Implements `BZPOPMAX key [key ...] timeout`.
pub fn bzpopmax(context: &mut Context<'_>) -> Result<(), WireError> {
    pop_scored(context, true)
}

/// Implements `BZMPOP timeout numkeys key [key ...] MIN|MAX [COUNT count]`.
pub fn bzmpop(context: &mut Context<'_>) -> Result<(), WireError> {
    let until = context.until(context.arg(1))?;
    if let Some(keys) = sorted_set::pop_first(context, 2)? {
        context.wait_for(Kind::SortedSet, &keys, until);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_parsing_matches_redis() {
        let parse = |text: &str| match timeout_of(text.as_bytes()) {
            Ok(timeout) => format!("{timeout:?}"),
            Err(error) => error.to_string(),
        };
        for (text, expected) in [
            ("0", "None"),
            ("-0", "None"),
            ("1", "Some(1s)"),
            ("0.001", "Some(1ms)"),
            ("0.0001", "Some(1ms)"),
            ("1e3", "Some(1000s)"),
            ("0x10", "Some(16s)"),
            ("-0.0001", "None"),
            ("-1", "ERR timeout is negative"),
            ("-inf", "ERR timeout is negative"),
            ("inf", "ERR timeout is out of range"),
            ("9223372036854775807", "ERR timeout is out of range"),
            ("", "ERR timeout is not a float or out of range"),
            ("nan", "ERR timeout is not a float or out of range"),
            (" 1", "ERR timeout is not a float or out of range"),
            ("1 ", "ERR timeout is not a float or out of range"),
            ("1s", "ERR timeout is not a float or out of range"),
            ("1e400", "ERR timeout is not a float or out of range"),
        ] {
            assert_eq!(parse(text), expected, "{text:?}");
        }
    }
}
