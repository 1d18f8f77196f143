//! Handlers for the `DEBUG` subcommands that test suites need. They are only available on nodes started with
//! `--debug-commands`.

use super::CommandContext;
use dcache_keyspace::help;
use dcache_keyspace::key::encoding_of;
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Maximum duration of a `DEBUG SLEEP`.
const SLEEP_MAX: Duration = Duration::from_secs(60);

fn other(text: impl Into<String>) -> WireError {
    WireError::Other(text.into())
}

fn check(context: &CommandContext<'_>) -> Result<(), WireError> {
    if context.node.has_debug.load(Relaxed) {
        return Ok(());
    }
    Err(other("ERR DEBUG command not allowed: start the node with --debug-commands to allow it"))
}

/// Parses the argument of `DEBUG SLEEP seconds`, capping it at [`SLEEP_MAX`].
pub(crate) fn sleep_of(seconds: &[u8]) -> Option<Duration> {
    let seconds: f64 = std::str::from_utf8(seconds).ok()?.parse().ok()?;
    let sleep = Duration::try_from_secs_f64(seconds).ok()?;
    Some(sleep.min(SLEEP_MAX))
}

/// Replies to `DEBUG SLEEP`. The session has already done the waiting, with this node's other clients paused.
pub fn debug_sleep(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    check(context)?;
    sleep_of(context.arg(2)).ok_or(WireError::NotFloat)?;
    context.reply.ok();
    Ok(())
}

/// Handles `DEBUG SET-ACTIVE-EXPIRE 0|1`, which controls whether expired entries are removed in the background.
pub fn debug_set_active_expire(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    check(context)?;
    let on = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)? != 0;
    context.node.expires.store(on, Relaxed);
    context.reply.ok();
    Ok(())
}

pub fn debug_object(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    check(context)?;
    let key = context.arg(2);
    let mut context = context.keys();
    let guard = &mut context.lock(key);
    let entry = guard.peek(context.database, key, context.now_ms).ok_or(WireError::NoSuchKey)?;
    let text = format!(
        "Value at:0x0 refcount:1 encoding:{} serializedlength:{} lru:0 lru_seconds_idle:{}",
        encoding_of(entry.value())?,
        entry.value().bytes(),
        entry.idle_ms(context.now_ms) / 1000
    );
    context.reply.simple(&text);
    Ok(())
}

/// Rejects a `DEBUG` subcommand that dcache does not support.
pub fn debug_refused(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    check(context)?;
    let name = String::from_utf8_lossy(context.arg(1)).to_ascii_uppercase();
    Err(other(format!("ERR DEBUG {name} is not supported")))
}

pub fn debug_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "DEBUG",
        &[
            ("JMAP", "Refused: dcache has no equivalent."),
            ("OBJECT <key>", "Show low level info about `key` and associated value."),
            (
                "SET-ACTIVE-EXPIRE <0|1>",
                "Setting it to 0 disables expiring keys (in the background) when they are not accessed.",
            ),
            ("SLEEP <seconds>", "Stop this node's clients for <seconds>. Decimals allowed."),
        ],
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::{self, Cluster};
    use dcache_state::clients::listener_kind::ListenerKind;
    use std::time::Duration;

    #[test]
    fn debug_requires_debug_commands_flag() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let refused = "-ERR DEBUG command not allowed: start the node with --debug-commands to allow it|";
        for line in ["DEBUG SLEEP 1", "DEBUG OBJECT k", "DEBUG SET-ACTIVE-EXPIRE 0", "DEBUG JMAP"] {
            assert_eq!(client.request(line), refused);
        }
        client.node.allow_debug();
        let begun = client.node.now();
        assert_eq!(client.request("DEBUG SLEEP 0.5"), "+OK|");
        assert!(client.node.now() - begun >= Duration::from_millis(500));
        client.run("SET k v PX 10");
        assert!(client.request("DEBUG OBJECT k").starts_with("+Value at:0x0 refcount:1 encoding:embstr "));
        assert_eq!(client.request("DEBUG SET-ACTIVE-EXPIRE 0"), "+OK|");
        fixture::pass(Duration::from_secs(5));
        client.node.maintain(0, 1);
        assert_eq!(client.node.items(), 1);
        client.run("DEBUG SET-ACTIVE-EXPIRE 1");
        client.node.maintain(0, 1);
        assert_eq!(client.node.items(), 0);
        assert!(client.request("DEBUG JMAP").starts_with("-ERR DEBUG JMAP is not supported"));
        assert_eq!(client.request("DEBUG SLEEP x"), "-ERR value is not a valid float|");
    }
}
