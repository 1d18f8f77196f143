//! The `LEASE` command: a read that reports a value's freshness and elects one client to recompute it.
//!
//! ```text
//! LEASE GET k ─► value, stale, token ─► the client recomputes the value ─► SET k value LEASE token
//!     └──► value, stale, 0: another client holds the lease. With WAIT, block for its write, like BLPOP
//! ```
//!
//! The engine tracks the leases (see [`Guard::lease`](dcache_engine::Guard::lease)).

use crate::collection::{error, is};
use crate::number::parse_integer;
use crate::{Context, string_of};
use dcache_engine::{Freshness, Kind};
use dcache_protocol::error::WireError;
use std::time::Duration;

/// Implements `LEASE GET key [WAIT milliseconds]`.
///
/// Replies with the value, its freshness, a lease token or 0, and the milliseconds until the freshness or the lease
/// runs out (-1 for never).
pub fn get(context: &mut Context<'_>) -> Result<(), WireError> {
    let wait = match context.args.len() {
        3 => None,
        5 if is(context.arg(3), "wait") => {
            let ms = parse_integer(context.arg(4)).and_then(|ms| u64::try_from(ms).ok());
            Some(ms.ok_or_else(|| error("WAIT must be a non-negative number of milliseconds"))?)
        }
        _ => return Err(WireError::Syntax),
    };

    let key = context.arg(2);
    let now_ms = context.now_ms;
    let namespace = context.namespace_of(key);
    let mut guard = context.lock(key);
    let leased = guard.lease(context.database, key, namespace, now_ms);
    let value = leased.entry.map(|entry| string_of(entry.value())).transpose()?;
    let left_ms = leased.until_ms.map(|until_ms| until_ms.saturating_sub(now_ms));

    context.reply.array(4);
    match value {
        Some(value) => context.reply.bulk(value),
        None => context.reply.null(),
    }
    context.reply.bulk(match leased.freshness {
        Freshness::Fresh => "fresh",
        Freshness::Stale => "stale",
        Freshness::Missing => "missing",
    });
    context.reply.integer(leased.token.map_or(0, |token| token as i64));
    context.reply.integer(left_ms.map_or(-1, |left_ms| i64::try_from(left_ms).unwrap_or(i64::MAX)));

    let is_of_use = leased.freshness != Freshness::Fresh && leased.token.is_none();
    drop(guard);
    if is_of_use
        && let Some(wait_ms @ 1..) = wait
        && let Some(left_ms) = left_ms
    {
        // Wake up when the lease expires at the latest, because this client may then acquire it.
        let until = (context.keyspace.monotonic)() + Duration::from_millis(wait_ms.min(left_ms));
        context.wait_for(Kind::String, &[key], Some(until));
    }
    Ok(())
}
