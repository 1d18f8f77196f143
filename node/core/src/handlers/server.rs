//! Handlers for miscellaneous server commands, such as `DBSIZE`, `FLUSHDB`, `TIME` and `ROLE`, and for the
//! administrative commands that dcache rejects.
//!
//! `INFO` is in [`super::info`], `CONFIG` in [`super::config`], `MEMORY` in [`super::memory`] and `ACL` in
//! [`super::acl`].

use super::CommandContext;
use dcache_keyspace::{help, key, number};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::{REDIS_VERSION, Slot, VERSION};

pub fn dbsize(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let count = match has_limits(context) {
        true => key::count_shown(&context.keys()),
        false if context.view.owns_everything() => context.node.engine().count_atomically(context.database),
        false => served_keys(context, context.database),
    };
    context.reply.integer(i64::try_from(count).unwrap_or(i64::MAX));
    Ok(())
}

/// Returns `true` if the user is restricted to certain namespaces, so that database-wide commands must cover only
/// those.
fn has_limits(context: &CommandContext<'_>) -> bool {
    context.client.access.database_limits.is_some()
}

/// Returns the number of keys in `database` that this node serves. Their primaries count the keys of replicas, and
/// those of partitions that have moved away but are not dropped yet.
pub(super) fn served_keys(context: &CommandContext<'_>, database: u16) -> u64 {
    let engine = context.node.engine();
    if context.view.owns_everything() {
        return engine.count(database);
    }

    engine.count_where(database, &|slot| Slot::new(slot).is_some_and(|slot| context.view.is_mine(slot)))
}

/// Like [`served_keys`], for the keys that have a TTL.
pub(super) fn served_expiring_keys(context: &CommandContext<'_>, database: u16) -> u64 {
    let engine = context.node.engine();
    let held = engine.count_expiring(database);
    if held == 0 || context.view.owns_everything() {
        return held;
    }

    engine.count_expiring_where(database, &|slot| Slot::new(slot).is_some_and(|slot| context.view.is_mine(slot)))
}

pub fn flushdb(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    check_flush_type(context)?;
    if has_limits(context) {
        key::clear_shown(&context.keys())?;
        context.reply.ok();
        return Ok(());
    }

    context.node.replication().check_flush(context.view)?;
    context.node.replicator().dump_database(context.database);

    // Release 0.3.0 keeps the metadata of memcached items in a database of its own.
    let has_notes = context.database == 0 && !context.node.engine().shares_classes();
    let notes = has_notes.then_some(dcache_engine::NOTES_DATABASE);
    for database in [context.database].into_iter().chain(notes) {
        match context.view.has_replicas() {
            false => drop(context.node.engine().clear_database(database)),
            true => clear_own(context, Some(database))?,
        }
        context.node.replication().record_flush(Some(database));
        context.node.replication().discard(None, &[Some(database)]);
    }
    context.node.notifier().stale_all();
    context.reply.ok();
    Ok(())
}

/// Deletes the keys that this node is primary for, on their replicas too. Keys that this node holds as a replica are
/// left alone.
fn clear_own(context: &CommandContext<'_>, database: Option<u16>) -> Result<(), WireError> {
    // Only this step can be refused, so it comes first.
    context.node.replicator().clear_replicated(context.view, database)?;

    let is_alone =
        |slot: &Slot| context.view.is_mine(*slot) && !context.view.is_replicated(context.view.partition_of(*slot));
    let clears = |slot: u16| Slot::new(slot).is_some_and(|slot| is_alone(&slot));
    context.node.engine().clear_slots_where(database, &clears);
    Ok(())
}

pub fn flushall(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    check_flush_type(context)?;
    if has_limits(context) {
        for database in (0..DATABASES).map(|number| context.view.database(number)) {
            key::clear_shown(&dcache_keyspace::Context { database, ..context.keys() })?;
        }
        context.reply.ok();
        return Ok(());
    }

    context.node.replication().check_flush(context.view)?;
    context.node.replication().interrupt_dump();
    match context.view.has_replicas() {
        false => context.node.engine().clear(),
        true => clear_own(context, None)?,
    }
    context.node.notifier().stale_all();
    context.node.replication().record_flush(None);
    context.node.replication().discard(None, &[None]);
    super::saves::save_after_flush(context.node);

    context.reply.ok();
    Ok(())
}

/// Validates the optional `ASYNC` or `SYNC` argument. In both modes, the keys are gone before the reply is sent.
fn check_flush_type(context: &CommandContext<'_>) -> Result<(), WireError> {
    let known = |arg: &[u8]| arg.eq_ignore_ascii_case(b"async") || arg.eq_ignore_ascii_case(b"sync");
    if context.args.len() > 2 || !context.args.iter().skip(1).all(known) {
        return Err(WireError::Syntax);
    }
    Ok(())
}

pub fn time(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    // Read the clock for every request, and never return the same value twice, because clients use the result for
    // measurements and unique names.
    let now_us = context.node.time.unix_us(context.node.now());
    let seconds = now_us / 1_000_000;
    let microseconds = now_us % 1_000_000;

    context.reply.array(2);
    context.reply.bulk(seconds.to_string().as_bytes());
    context.reply.bulk(microseconds.to_string().as_bytes());
    Ok(())
}

pub fn role(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.array(3);
    context.reply.bulk(b"master");
    context.reply.integer(0);
    context.reply.array(0);
    Ok(())
}

/// Handles `WAIT` in a cluster without replicas. Otherwise `gateway::replica_wait` handles it.
pub fn wait(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    number::parse_integer(context.arg(1)).ok_or(WireError::NotInteger)?;
    let timeout = number::parse_integer(context.arg(2));
    match timeout {
        None => Err(WireError::Other("ERR timeout is not an integer or out of range".into())),
        Some(timeout) if timeout < 0 => Err(WireError::Other("ERR timeout is negative".into())),
        Some(_) => {
            context.reply.integer(0);
            Ok(())
        }
    }
}

pub fn lolwut(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.verbatim("txt", &format!("dcache ver. {VERSION}, Redis ver. {REDIS_VERSION}\n"));
    Ok(())
}

/// Handles `MODULE LIST`. The list is always empty, because modules are not supported.
pub fn module_list(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.array(0);
    Ok(())
}

pub fn module_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(&mut context.reply, "MODULE", &[("LIST", "Return a list of loaded modules, which is empty.")]);
    Ok(())
}

/// Rejects an administrative command with an error that names the dcache equivalent.
pub fn refused(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    Err(refusal(context))
}

pub(super) fn refusal(context: &CommandContext<'_>) -> WireError {
    let name = String::from_utf8_lossy(context.arg(0)).to_ascii_uppercase();
    let verb = match name.as_str() {
        "SHUTDOWN" => "SIGTERM to stop the node, optionally after dcache cluster drain NODE",
        "REPLICAOF" | "SLAVEOF" | "FAILOVER" => {
            "dcache cluster failover NODE, or dcache cluster init --replicas N to configure replication"
        }
        _ => "dcache snapshot create, or dcache namespace set NAME --persist",
    };
    WireError::UseVerb { what: name, verb }
}

/// Handles `SWAPDB`. Only swapping a database with itself succeeds, because several nodes cannot swap databases
/// atomically.
pub fn swapdb(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    for index in [1, 2] {
        let which = if index == 1 { "first" } else { "second" };
        let number = number::parse_integer(context.arg(index))
            .ok_or_else(|| WireError::Other(format!("ERR invalid {which} DB index")))?;
        if !u16::try_from(number).is_ok_and(|database| database < DATABASES) {
            return Err(WireError::InvalidDatabase);
        }
    }
    if context.arg(1) == context.arg(2) {
        context.reply.ok();
        return Ok(());
    }
    Err(WireError::Other(
        "ERR SWAPDB is not supported: databases are distributed across nodes and cannot be swapped atomically".into(),
    ))
}

#[cfg(test)]
mod tests {
    use crate::handlers::info::tests::info_of;
    use crate::tests::fixture::{self, Cluster, UNIX_MS, key_of};
    use dcache_state::clients::listener_kind::ListenerKind;
    use std::time::Duration;

    #[test]
    fn databases_are_separate_keyspaces() {
        let cluster = Cluster::new(3);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let keys: Vec<String> = (0..3).map(|node| key_of(node, 3, 0)).collect();
        for key in &keys {
            client.run(&format!("SET {key} zero"));
            assert_eq!(client.request(&format!("MOVE {key} 2")), ":1|");
            assert_eq!(client.request(&format!("MOVE {key} 2")), ":0|");
        }
        assert_eq!(client.request("DBSIZE"), ":0|");
        client.run("SELECT 2");
        assert_eq!(client.request("DBSIZE"), ":3|");
        assert_eq!(client.request("FLUSHDB"), "+OK|");
        assert_eq!(client.request("DBSIZE"), ":0|");
        assert_eq!(client.request("SWAPDB 0 0"), "+OK|");
        assert!(client.request("SWAPDB 0 1").starts_with("-ERR SWAPDB is not supported: "));
        let mut cluster_aware = cluster.client(0, ListenerKind::Cluster);
        assert_eq!(cluster_aware.request(&format!("MOVE {} 1", keys[0])), "-ERR MOVE is not allowed in cluster mode|");
    }

    #[test]
    fn databases_are_counted_and_flushed_separately() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("SET a v");
        client.run("SELECT 1");
        client.run("MSET b v c v");
        assert_eq!(client.run("DBSIZE"), ":2\r\n");
        assert_eq!(info_of(&mut client, "keyspace")["db1"], "keys=2,expires=0,avg_ttl=0");
        assert_eq!(client.run("FLUSHDB NOW"), "-ERR syntax error\r\n");
        assert_eq!(client.run("FLUSHDB ASYNC"), "+OK\r\n");
        assert_eq!(client.run("DBSIZE"), ":0\r\n");
        client.run("SELECT 0");
        assert_eq!(client.run("DBSIZE"), ":1\r\n");
        assert_eq!(client.run("FLUSHALL sync"), "+OK\r\n");
        assert_eq!(client.run("DBSIZE"), ":0\r\n");
    }

    #[test]
    fn simple_server_commands_reply_like_redis() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        fixture::pass(Duration::from_millis(5));
        let (seconds, micros) = ((UNIX_MS / 1000).to_string(), "5000");
        assert_eq!(client.run("TIME"), format!("*2\r\n${}\r\n{seconds}\r\n$4\r\n{micros}\r\n", seconds.len()));
        assert_eq!(client.run("ROLE"), "*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n");
        fixture::pass(Duration::from_secs(90));
        assert_eq!(client.run("LASTSAVE"), format!(":{seconds}\r\n"), "LASTSAVE returns the start time");

        fixture::set_clock_ahead(5000);
        fixture::pass(Duration::from_secs(2));
        cluster.nodes[0].maintain(0, 1);
        assert_eq!(client.run("LASTSAVE"), format!(":{seconds}\r\n"), "only a save changes it");
        assert!(client.run("BGSAVE").starts_with("-ERR BGSAVE is not available to clients"));
        assert!(client.run("LOLWUT 5 6 7").contains("Redis ver. 7."));
        assert_eq!(client.run("MODULE LIST"), "*0\r\n");
        assert!(client.run("MODULE LOAD /x").starts_with("-ERR unknown subcommand 'LOAD'"));
        assert_eq!(client.run("WAIT 1 100"), ":0\r\n");
        assert_eq!(client.run("WAIT x 100"), "-ERR value is not an integer or out of range\r\n");
        assert_eq!(client.run("WAIT 1 x"), "-ERR timeout is not an integer or out of range\r\n");
        assert_eq!(client.run("WAIT 1 -1"), "-ERR timeout is negative\r\n");
        assert_eq!(client.run("ACL WHOAMI"), "$7\r\ndefault\r\n");
        assert_eq!(client.run("ACL USERS"), "*1\r\n$7\r\ndefault\r\n");
        assert!(client.run("ACL LIST").contains("user default on nopass"));
    }
}
