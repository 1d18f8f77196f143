//! Recovery from commands whose outcome is unknown because a node or connection failed before the reply.
//!
//! Retrying such a command could apply it twice. Instead, its keys are read from the source in one transaction,
//! together with the replication offset. The commands up to that offset are applied as usual, except for those that
//! touch an uncertain key. The uncertain keys are then restored to the values that were read. Any other key that a
//! skipped command would have modified becomes uncertain too, and is resolved in the next round.

use super::commands::{SourceWrite, keys_in};
use super::{Live, SHOW_INTERVAL};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;
use std::collections::BTreeSet;

/// A source database number and a key name.
type SourceKey = (u64, Vec<u8>);

/// The state of a key on the source.
struct Read {
    key: SourceKey,
    /// The `DUMP` payload. `None` if the key does not exist.
    payload: Option<Vec<u8>>,
    /// The expiry in Unix milliseconds, or 0 if there is none.
    expires_at_ms: i64,
}

/// Resynchronizes the keys of `commands` from the source, repeating until no key is uncertain.
pub async fn settle(live: &mut Live<'_>, commands: Vec<SourceWrite>) -> Result<()> {
    // A flush can be repeated safely, because every key written after it is also uncertain and will be restored.
    let flushes: Vec<SourceWrite> = commands.iter().filter(|command| command.is_flush()).cloned().collect();
    let mut uncertain: BTreeSet<SourceKey> = keys(live, &commands).await?.into_iter().flatten().collect();
    while !flushes.is_empty() {
        live.gateway().await?;
        if live.send(&flushes).await?.is_ok() {
            break;
        }
        tokio::time::sleep(SHOW_INTERVAL).await;
    }
    while !uncertain.is_empty() {
        if live.app.out.verbose > 0 {
            live.app.out.trace(&format!("reading {} keys from the source again", uncertain.len()));
        }
        let (until, read) = read(live, &uncertain).await?;
        let mut next = BTreeSet::new();
        while live.read - (live.reader.rest.len() as u64) < until {
            let batch = live.next(until).await?;
            let touched = keys(live, &batch).await?;
            let mut free = Vec::new();
            for (command, keys) in batch.into_iter().zip(touched) {
                match keys.iter().any(|key| uncertain.contains(key) || next.contains(key)) {
                    true => next.extend(keys.into_iter().filter(|key| !uncertain.contains(key))),
                    false => free.push(command),
                }
            }
            if let Err(lost) = live.send(&free).await? {
                next.extend(keys(live, &lost).await?.into_iter().flatten().filter(|key| !uncertain.contains(key)));
            }
        }
        restore(live, &read).await?;
        uncertain = next;
    }
    Ok(())
}

/// Returns the keys of each command, using `COMMAND GETKEYS`.
async fn keys(live: &mut Live<'_>, commands: &[SourceWrite]) -> Result<Vec<Vec<SourceKey>>> {
    let request = |command: &SourceWrite| {
        let mut args = owned_args(&[b"COMMAND", b"GETKEYS"]);
        args.extend(command.args.iter().cloned());
        args
    };
    let questions: Vec<_> = commands.iter().map(request).collect();
    let replies = again(live, &questions).await?;
    let of = |(command, reply): (&SourceWrite, &Value)| {
        keys_in(reply).into_iter().map(|key| (command.database, key)).collect()
    };
    Ok(commands.iter().zip(&replies).map(of).collect())
}

/// Sends idempotent `requests` to the cluster, retrying until none of them times out or finds a node unreachable.
async fn again(live: &mut Live<'_>, requests: &[Vec<Vec<u8>>]) -> Result<Vec<Value>> {
    loop {
        let error = match live.gateway().await?.pipeline(requests).await {
            Ok(replies) => {
                let is_away = |reply: &Value| match reply {
                    Value::Error(text) => matches!(CliError::from_reply(text).exit, Exit::Unreachable | Exit::Timeout),
                    _ => false,
                };
                if !replies.iter().any(is_away) {
                    return Ok(replies);
                }
                tokio::time::sleep(SHOW_INTERVAL).await;
                continue;
            }
            Err(error) => error,
        };
        if !matches!(error.exit, Exit::Unreachable | Exit::Timeout) {
            return Err(error);
        }
        live.gateway = None;
    }
}

/// Reads `keys` from the source atomically. Also returns the offset in the command stream at which they were read.
async fn read(live: &Live<'_>, keys: &BTreeSet<SourceKey>) -> Result<(u64, Vec<Read>)> {
    let server = &live.server;
    let mut source = server.connect(live.app.global.timeout).await?;
    // Servers older than Redis 7 lack `PEXPIRETIME`, and report only the remaining TTL.
    let knows_moments = server.request(&mut source, &["PEXPIRETIME", "dcache"]).await.is_ok();
    let expiry: &[u8] = if knows_moments { b"PEXPIRETIME" } else { b"PTTL" };
    let mut requests = vec![owned_args(&[b"MULTI"])];
    for (database, key) in keys {
        requests.push(owned_args(&[b"SELECT", database.to_string().as_bytes()]));
        requests.push(owned_args(&[b"DUMP", key]));
        requests.push(owned_args(&[expiry, key]));
    }
    requests.push(owned_args(&[b"TIME"]));
    requests.push(owned_args(&[b"INFO", b"replication"]));
    requests.push(owned_args(&[b"EXEC"]));
    let mut replies = source.pipeline(&requests).await.map_err(|error| server.away(&error.of_read()))?;
    let replies = match replies.pop() {
        Some(Value::Array(replies)) => replies,
        Some(Value::Error(text)) => return Err(server.refused("DUMP", &text)),
        _ => return Err(CliError::failed(format!("{} did not reply like a Redis-compatible server", server.name))),
    };
    let offset = replies.last().and_then(Value::as_bytes).and_then(|info| field(info, "master_repl_offset"));
    let offset: u64 = offset
        .and_then(|offset| offset.parse().ok())
        .ok_or_else(|| CliError::failed(format!("{} did not report its replication offset", server.name)))?;
    let since_ms = if knows_moments { 0 } else { replies.iter().nth_back(1).and_then(unix_ms).unwrap_or(0) };
    let read = keys.iter().zip(replies.chunks(3)).map(|(key, replies)| Read {
        key: key.clone(),
        payload: replies.get(1).and_then(Value::as_bytes).map(<[u8]>::to_vec),
        expires_at_ms: replies.get(2).and_then(Value::as_integer).filter(|at| *at > 0).map_or(0, |at| since_ms + at),
    });
    Ok((offset.saturating_sub(live.link.received.borrow().begin), read.collect()))
}

/// Converts a `TIME` reply to Unix milliseconds.
fn unix_ms(time: &Value) -> Option<i64> {
    let [seconds, micros] = time.as_slice()? else { return None };
    let number = |value: &Value| std::str::from_utf8(value.as_bytes()?).ok()?.parse::<i64>().ok();
    Some(number(seconds)? * 1000 + number(micros)? / 1000)
}

/// Returns the value of the field `name` in an `INFO` reply.
pub fn field<'a>(info: &'a [u8], name: &str) -> Option<&'a str> {
    let text = std::str::from_utf8(info).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

async fn restore(live: &mut Live<'_>, read: &[Read]) -> Result<()> {
    let mut requests = Vec::new();
    for Read { key: (database, key), payload, expires_at_ms } in read {
        let Some(Ok(database)) = live.wanted.target(*database) else { continue };
        requests.push(owned_args(&[b"SELECT", database.to_string().as_bytes()]));
        requests.push(match payload {
            Some(payload) => {
                owned_args(&[b"RESTORE", key, expires_at_ms.to_string().as_bytes(), payload, b"REPLACE", b"ABSTTL"])
            }
            None => owned_args(&[b"UNLINK", key]),
        });
    }
    let replies = again(live, &requests).await?;
    live.selected = None;
    for (request, reply) in requests.iter().zip(&replies) {
        if let Value::Error(text) = reply {
            live.report.skipped(&CliError::from_reply(text).message, &request[1]);
        }
    }
    Ok(())
}
