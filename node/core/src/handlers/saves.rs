//! Handlers for `SAVE`, `BGSAVE`, `BGREWRITEAOF`, `LASTSAVE`, `WAITAOF` and `SHUTDOWN`.
//!
//! A handler only makes a request (`saves.rs`). If its reply depends on the outcome, it leaves a [`DiskWait`], which the
//! session polls.

use super::{CommandContext, server};
use crate::node::Node;
use dcache_keyspace::number;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::{Consistency, Persist};
use dcache_state::clients::Client;
use dcache_state::saves::{SaveCause, Shutdown};
use std::time::Duration;

const IN_PROGRESS: &str = "Background save already in progress";
const STARTED: &str = "Background saving started";

/// An event on which a client's reply depends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DiskWait {
    /// The save with this number has fixed its point in time.
    Frozen(u64),
    /// The save with this number has ended.
    Saved(u64),
    /// The write log is synced up to `offset`, or the monotonic time `until` has passed.
    Synced { offset: u64, until: Option<Duration> },
    /// The node is stopping, or more than this number of shutdowns has been refused.
    Stopping(u64),
    /// The default namespace has these settings, or the monotonic time `until` has passed.
    Configured { persist: Option<Persist>, consistency: Consistency, until: Duration },
}

impl DiskWait {
    /// Writes the reply if the event has happened. Returns `false` if the client must keep waiting.
    pub fn poll(self, node: &Node, client: Option<&Client>, reply: &mut Reply<'_>) -> Result<bool, WireError> {
        let state = node.saves().state();

        match self {
            DiskWait::Frozen(number) if state.frozen >= number => reply.simple(STARTED),
            DiskWait::Saved(number) if state.saves.count >= number => match state.error {
                Some(why) => return Err(other(&format!("cannot save the keys: {why}"))),
                None => reply.ok(),
            },
            DiskWait::Synced { offset, until } => {
                let is_over = !node.replication().write_log.is_on() || until.is_some_and(|until| node.now() >= until);
                if !is_synced(node, offset) && !is_over {
                    return Ok(false);
                }
                write_synced(node, client, offset, reply);
            }
            // The connection closes without a reply, as in Redis.
            DiskWait::Stopping(_) if node.saves().is_stopping() => {}
            DiskWait::Stopping(refused) if state.refused_shutdowns > refused => {
                return Err(other("Errors trying to SHUTDOWN. Check logs."));
            }
            DiskWait::Configured { persist, consistency, until } => {
                let view = node.view();
                let spec = view.namespace(dcache_engine::NamespaceId::DEFAULT);

                match (spec.persist, spec.consistency) == (persist, consistency) {
                    true => reply.ok(),
                    false if node.now() < until => return Ok(false),
                    false => return Err(other("CONFIG SET failed - the data directory cannot be written")),
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn other(text: &str) -> WireError {
    WireError::Other(format!("ERR {text}"))
}

/// Fails if this node writes no RDB file.
fn require_dump(context: &CommandContext<'_>) -> Result<(), WireError> {
    let settings = context.node.saves().settings().filter(|_| !context.view.metadata.is_formed());
    let Some(settings) = settings else { return Err(server::refusal(context)) };

    match settings.without_dump {
        Some(why) => Err(other(&format!("no RDB file is written, because {why}; use dcache snapshot create"))),
        None => Ok(()),
    }
}

/// Asks for a save, and returns its number. Fails if one is in progress.
fn request_save(context: &mut CommandContext<'_>, cause: SaveCause) -> Result<u64, WireError> {
    if let Err(error) = require_dump(context) {
        // `redis-cli` exits with 0 after an error reply, so backup jobs rely on the status in INFO.
        context.node.saves().update(|state| state.is_bgsave_refused |= cause == SaveCause::Background);
        return Err(error);
    }

    context.node.saves().update(|state| {
        if state.is_saving() {
            return Err(other(IN_PROGRESS));
        }

        state.requested = state.requested.max(Some(cause));
        Ok(state.saves.count + 1 + u64::from(state.running.is_some()))
    })
}

pub fn save(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let number = request_save(context, SaveCause::Foreground)?;

    context.client.disk_wait = Some(Box::new(DiskWait::Saved(number)));
    Ok(())
}

/// Handles `BGSAVE [SCHEDULE]`. A rewrite does not delay a save, so the option changes nothing.
pub fn bgsave(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if context.args.len() > 2 || context.args.get(1).is_some_and(|arg| !arg.eq_ignore_ascii_case(b"schedule")) {
        return Err(WireError::Syntax);
    }
    let number = request_save(context, SaveCause::Background)?;

    // A transaction keeps this reply, and holds up the save until it has ended.
    context.reply.simple("Background saving scheduled");
    context.client.disk_wait = Some(Box::new(DiskWait::Frozen(number)));
    Ok(())
}

/// Follows `FLUSHALL`. As in Redis, the RDB file is replaced if there is a save point.
pub(super) fn save_after_flush(node: &Node) {
    if node.saves().has_points() {
        node.saves().update(|state| state.requested = state.requested.max(Some(SaveCause::Flush)));
    }
}

/// Handles `BGREWRITEAOF`. As in Redis, a later start with `appendonly yes` has the keys even if the log is off now.
pub fn bgrewriteaof(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let saves = context.node.saves();
    let persist = context.view.namespace(dcache_engine::NamespaceId::DEFAULT).persist;
    let has_checkpoints = saves.settings().is_some()
        && !context.view.metadata.is_formed()
        && persist.is_some_and(Persist::survives_crash);

    if context.node.replication().write_log.is_on() {
        saves.request_rewrite();
    } else if has_checkpoints {
        saves.update(|state| state.is_checkpoint_requested = true);
    } else {
        return Err(other(
            "there is no write log to rewrite; set appendonly yes, or use dcache namespace set --persist log",
        ));
    }

    context.reply.simple("Background append only file rewriting started");
    Ok(())
}

/// Returns the Unix time of the last successful save in seconds, or that of the start, as Redis does.
pub(super) fn last_save_time(node: &Node) -> u64 {
    let saves = node.saves();
    let from_uptime = || node.wall_ms().saturating_sub(dcache_state::clients::millis(node.uptime()));
    let started_ms = *saves.started_unix_ms.get_or_init(from_uptime);

    saves.state().saved_unix_ms.unwrap_or(started_ms) / 1000
}

pub fn lastsave(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.integer(i64::try_from(last_save_time(context.node)).unwrap_or(i64::MAX));
    Ok(())
}

fn is_synced(node: &Node, offset: u64) -> bool {
    let log = &node.replication().write_log;

    // In a cluster, the client's writes may have run on other nodes.
    !log.is_of_member() && log.has_synced(offset)
}

/// Writes the reply to `WAITAOF`, and returns whether it confirms the client's writes.
fn write_synced(node: &Node, client: Option<&Client>, offset: u64, reply: &mut Reply<'_>) -> bool {
    let is_synced = is_synced(node, offset);
    if is_synced && let Some(client) = client {
        client.unsynced.confirm();
    }

    reply.array(2);
    reply.integer(i64::from(is_synced));
    reply.integer(0);
    is_synced
}

/// The arguments of `WAITAOF`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AofWait {
    pub is_local: bool,
    pub replicas: u64,
    /// The time limit, or `None` for none.
    pub timeout: Option<Duration>,
}

/// Parses `WAITAOF numlocal numreplicas timeout`.
pub(crate) fn parse_waitaof(args: Args<'_>) -> Result<AofWait, WireError> {
    let number = |index: usize| args.get(index).and_then(number::parse_integer).ok_or(WireError::NotInteger);
    let local = number(1)?;
    let replicas = number(2)?;
    let timeout = number(3)?;

    if !(0..=1).contains(&local) {
        return Err(other("value is out of range, value must between 0 and 1"));
    }
    let replicas = u64::try_from(replicas).map_err(|_| other("value is out of range, must be positive"))?;
    let timeout = u64::try_from(timeout).map_err(|_| other("timeout is negative"))?;

    Ok(AofWait { is_local: local > 0, replicas, timeout: (timeout > 0).then(|| Duration::from_millis(timeout)) })
}

/// Handles `WAITAOF` on a standalone node, in a transaction, or without a write log. A gateway handles it otherwise.
pub fn waitaof(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let AofWait { is_local, timeout, .. } = parse_waitaof(context.args)?;

    let node = context.node;
    let log = &node.replication().write_log;
    if is_local && !log.is_on() {
        return Err(other("WAITAOF cannot be used when numlocal is set but appendonly is disabled."));
    }
    if log.is_on() {
        let state = &mut *context.client;
        state.written.unlogged.check(context.view, state.client.as_deref())?;
        node.scripts.undeclared_writes.check(context.view, state.context.writer)?;
    }

    let offset = log.end();
    let is_synced = write_synced(node, context.client.client.as_deref(), offset, &mut context.reply);
    if is_local && !is_synced && !log.is_of_member() {
        let until = timeout.map(|timeout| node.now().saturating_add(timeout));
        context.client.disk_wait = Some(Box::new(DiskWait::Synced { offset, until }));
        log.request_sync(offset);
    }
    Ok(())
}

/// Handles `SHUTDOWN [NOSAVE | SAVE] [NOW] [FORCE] [ABORT]`.
pub fn shutdown(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let saves = context.node.saves();
    if !saves.state().may_stop {
        return Err(server::refusal(context));
    }

    let mut shutdown = Shutdown::default();
    for option in context.args.iter().skip(1).map(<[u8]>::to_ascii_lowercase) {
        match &option[..] {
            b"save" if shutdown.saves != Some(false) => shutdown.saves = Some(true),
            b"nosave" if shutdown.saves != Some(true) => shutdown.saves = Some(false),
            b"force" => shutdown.is_forced = true,
            // `NOW` skips a wait for replicas that only Redis has.
            b"now" => {}
            b"abort" if context.args.len() == 2 && saves.refuse_shutdown() => {
                context.reply.ok();
                return Ok(());
            }
            b"abort" if context.args.len() == 2 => return Err(other("No shutdown in progress.")),
            _ => return Err(WireError::Syntax),
        }
    }

    context.client.disk_wait = Some(Box::new(DiskWait::Stopping(saves.request_shutdown(shutdown))));
    Ok(())
}
