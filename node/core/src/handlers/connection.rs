//! Handlers for commands that affect the caller's own connection: the handshake, authentication, database selection,
//! names and options.
//!
//! All of them run on the node that receives them. Commands that affect other clients are in [`super::client`], and a
//! client's identity is managed in `access.rs`.

use super::{CommandContext, acl, pubsub};
use crate::handlers::Replies;
use dcache_keyspace::number;
use dcache_protocol::REDIS_VERSION;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::user::DEFAULT_USER;
use dcache_state::access::AccessChecks;
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum length of a client name, library name or library version, in bytes.
const NAME_BYTES_MAX: usize = 1024;

const HELLO_BEFORE_LOGIN: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH \
                                  <user> <pass> option can be used to authenticate the client and select the RESP protocol version \
                                  at the same time";

fn other(text: impl Into<String>) -> WireError {
    WireError::Other(text.into())
}

fn is(arg: &[u8], argument: &str) -> bool {
    arg.eq_ignore_ascii_case(argument.as_bytes())
}

/// Handles `HELLO [protover [AUTH username password] [SETNAME name]]`. Nothing changes unless the whole request is
/// valid.
pub fn hello(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let mut version = context.client.context.version;
    if context.args.len() > 1 {
        let requested = number::parse_integer(context.arg(1))
            .ok_or_else(|| other("ERR Protocol version is not an integer or out of range"))?;
        version = u8::try_from(requested).ok().and_then(Version::from_number).ok_or(WireError::NoProto)?;
    }

    let mut name = None;
    let mut login = None;
    let mut index = 2;
    while index < context.args.len() {
        let more = context.args.len() - 1 - index;
        let option = context.arg(index);
        if is(option, "auth") && more >= 2 {
            // If `AUTH` is repeated, the last one wins, as in Redis.
            login = Some((context.arg(index + 1), context.arg(index + 2)));
            index += 3;
        } else if is(option, "setname") && more >= 1 {
            name = Some(client_name(context.arg(index + 1))?);
            index += 2;
        } else {
            let option = String::from_utf8_lossy(option);
            return Err(other(format!("ERR Syntax error in HELLO option '{option}'")));
        }
    }

    if let Some((user, password)) = login {
        acl::log_in(context, user, password)?;
    }
    if matches!(context.client.access.limits, AccessChecks::Login) {
        return Err(other(HELLO_BEFORE_LOGIN));
    }

    if let Some(name) = name
        && let Some(client) = &context.client.client
    {
        client.names.lock().name = name;
    }
    context.client.set_version(version);
    context.reply.set_version(version);

    let mode = if context.listener_kind == ListenerKind::Gateway { "standalone" } else { "cluster" };
    let id = i64::try_from(context.client.context.client).unwrap_or(i64::MAX);
    let reply = &mut context.reply;
    reply.map(7);
    for (field, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
    for (field, value) in [("proto", i64::from(version.number())), ("id", id)] {
        reply.bulk(field.as_bytes());
        reply.integer(value);
    }
    for (field, value) in [("mode", mode), ("role", "master")] {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"modules");
    reply.array(0);
    Ok(())
}

pub fn auth(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    match context.args.len() {
        2 if context.view.users.find(DEFAULT_USER).is_some_and(|user| user.account.rules.is_open) => Err(other(
            "ERR AUTH <password> called without any password configured for the default user. \
             Are you sure your configuration is correct?",
        )),
        count @ (2 | 3) => {
            let user = if count == 2 { DEFAULT_USER.as_bytes() } else { context.arg(1) };
            acl::log_in(context, user, context.arg(count - 1))?;
            context.reply.ok();
            Ok(())
        }
        _ => Err(WireError::Syntax),
    }
}

pub fn ping(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if pubsub::is_in_subscriber_mode(context) {
        if context.args.len() > 2 {
            return Err(WireError::WrongArity { command: "ping".into() });
        }
        context.reply.array(2);
        context.reply.bulk("pong");
        context.reply.bulk(context.arg(1));
        return Ok(());
    }

    // A health check fails while the disk stops writes, as in Redis.
    let log = &context.node.replication().write_log;
    if log.is_refusing() && !context.client.is_own && context.node.saves().interval_ms().is_some() {
        return Err(log.refusal());
    }

    match context.args.len() {
        1 => context.reply.simple("PONG"),
        2 => context.reply.bulk(context.arg(1)),
        _ => return Err(WireError::WrongArity { command: "ping".into() }),
    }
    Ok(())
}

pub fn echo(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.bulk(context.arg(1));
    Ok(())
}

pub fn quit(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.client.closing = true;
    // Unregister now, so that other clients see this one as gone before its connection has actually closed.
    context.node.clients().unregister(context.client.context.client);
    context.reply.ok();
    Ok(())
}

/// Handles `RESET`, which restores the connection to its initial state.
pub fn reset(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if let Some(client) = &context.client.client {
        client.names.lock().name.clear();
        client.no_evict.store(false, Relaxed);
        client.no_touch.store(false, Relaxed);
        context.node.notifier().forget_client(client);
    }
    context.client.log_out(context.view);
    context.client.set_tracking(None);
    context.client.parent = None;
    context.client.end_transaction();
    context.client.is_special = context.client.awaits_keys;
    context.client.context.no_touch = false;
    context.client.reads_replicas = false;
    context.client.replies = Replies::All;
    context.client.set_database(0);
    context.client.set_version(Version::Resp2);
    context.reply.set_version(Version::Resp2);
    context.reply.simple("RESET");
    Ok(())
}

pub fn select(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let index = number::parse_integer(context.arg(1)).ok_or(WireError::NotInteger)?;
    if context.listener_kind != ListenerKind::Gateway && index != 0 {
        return Err(other("ERR SELECT is not allowed in cluster mode"));
    }
    context.client.set_database(context.view.database_at(index).ok_or(WireError::InvalidDatabase)?);
    context.reply.ok();
    Ok(())
}

pub fn client_id(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.integer(i64::try_from(context.client.context.client).unwrap_or(i64::MAX));
    Ok(())
}

pub fn client_getname(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let name = context.client.client.as_ref().map(|client| client.names.lock().name.clone()).unwrap_or_default();
    if name.is_empty() {
        context.reply.null()
    } else {
        context.reply.bulk(name.as_bytes())
    }
    Ok(())
}

pub fn client_setname(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let name = client_name(context.arg(2))?;
    if let Some(client) = &context.client.client {
        client.names.lock().name = name;
    }
    context.reply.ok();
    Ok(())
}

pub fn client_setinfo(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let attribute = context.arg(2);
    let is_name = is(attribute, "lib-name");
    if !is_name && !is(attribute, "lib-ver") {
        return Err(other(format!("ERR Unrecognized option '{}'", String::from_utf8_lossy(attribute))));
    }
    let value = printable(context.arg(3), &String::from_utf8_lossy(attribute))?;
    if let Some(client) = &context.client.client {
        let mut names = client.names.lock();
        *if is_name { &mut names.library } else { &mut names.library_version } = value;
    }
    context.reply.ok();
    Ok(())
}

fn client_name(name: &[u8]) -> Result<String, WireError> {
    printable(name, "Client names")
}

/// Validates a name. It must be printable ASCII without spaces, so that it cannot break the format of `CLIENT LIST`.
fn printable(value: &[u8], what: &str) -> Result<String, WireError> {
    if value.len() > NAME_BYTES_MAX {
        return Err(other(format!("ERR {what} cannot be longer than {NAME_BYTES_MAX} bytes.")));
    }
    if !value.iter().all(|b| (b'!'..=b'~').contains(b)) {
        return Err(other(format!("ERR {what} cannot contain spaces, newlines or special characters.")));
    }
    Ok(String::from_utf8_lossy(value).into_owned())
}

/// Parses an `ON` or `OFF` argument.
fn switch(arg: &[u8]) -> Result<bool, WireError> {
    match (is(arg, "on"), is(arg, "off")) {
        (true, _) => Ok(true),
        (_, true) => Ok(false),
        _ => Err(WireError::Syntax),
    }
}

/// Handles `CLIENT NO-EVICT`. It exempts the client from being disconnected to free memory.
pub fn client_no_evict(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let on = switch(context.arg(2))?;
    if let Some(client) = &context.client.client {
        client.no_evict.store(on, Relaxed);
    }
    context.reply.ok();
    Ok(())
}

/// Handles `CLIENT NO-TOUCH`.
pub fn client_no_touch(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let on = switch(context.arg(2))?;
    context.client.context.no_touch = on;
    if let Some(client) = &context.client.client {
        client.no_touch.store(on, Relaxed);
    }
    context.reply.ok();
    Ok(())
}

/// Handles `CLIENT MAINT_NOTIFICATIONS ON|OFF [option value ...]`, which enables or disables
/// [`dcache_notifications::topology`] pushes.
///
/// The options select an address format and are ignored: the pushes use the addresses from `CLUSTER SLOTS`. The gateway
/// port has no topology to report, so it treats the subcommand as unknown.
pub fn client_maint_notifications(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if context.listener_kind == ListenerKind::Gateway {
        let name = String::from_utf8_lossy(context.arg(1));
        return Err(other(format!("ERR unknown subcommand '{name}'. Try CLIENT HELP.")));
    }
    let on = switch(context.arg(2))?;
    if on && context.client.context.version == Version::Resp2 {
        return Err(other("ERR CLIENT MAINT_NOTIFICATIONS needs RESP3: HELLO 3 first"));
    }
    context.client.topology_pushes = on.then(|| context.node.topology_pushes().count());
    if let Some(client) = &context.client.client {
        client.wants_topology_pushes.store(on, Relaxed);
    }
    context.reply.ok();
    Ok(())
}

/// Handles `CLIENT REPLY`. This only records the mode; the session discards the unwanted replies.
pub fn client_reply(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let mode = context.arg(2);
    if is(mode, "on") {
        context.client.replies = Replies::All;
        context.reply.ok();
    } else if is(mode, "off") {
        context.client.replies = Replies::None;
    } else if is(mode, "skip") {
        if context.client.replies != Replies::None {
            context.client.replies = Replies::SkipNext;
        }
    } else {
        return Err(WireError::Syntax);
    }
    Ok(())
}

/// Handles `CLIENT CAPA`. Capabilities are accepted and ignored.
pub fn client_capa(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::{self, Cluster};
    use std::time::Duration;

    fn hello_of(head: &str, proto: u8, id: u64, mode: &str) -> String {
        format!(
            "{head}\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n7.4.0\r\n$5\r\nproto\r\n:{proto}\r\n$2\r\nid\r\n:{id}\r\n\
             $4\r\nmode\r\n${}\r\n{mode}\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n*0\r\n",
            mode.len()
        )
    }

    #[test]
    fn hello_replies_in_the_negotiated_protocol() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(client.run("HELLO"), hello_of("*14", 2, 1, "standalone"));
        assert_eq!(client.run("HELLO 3"), hello_of("%7", 3, 1, "standalone"));
        assert_eq!(client.run("HELLO"), hello_of("%7", 3, 1, "standalone"));
        assert_eq!(client.run("GET none"), "_\r\n");
        assert_eq!(client.run("HELLO 2"), hello_of("*14", 2, 1, "standalone"));
        let mut client = cluster.client(0, ListenerKind::Cluster);
        assert_eq!(client.run("hello 3 auth default any SetName me"), hello_of("%7", 3, 2, "cluster"));
        assert_eq!(client.run("CLIENT GETNAME"), "$2\r\nme\r\n");
    }

    #[test]
    fn invalid_hello_changes_nothing() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        for (line, error) in [
            ("HELLO 4", "NOPROTO unsupported protocol version"),
            ("HELLO 1", "NOPROTO unsupported protocol version"),
            ("HELLO three", "ERR Protocol version is not an integer or out of range"),
            ("HELLO 3 FOO", "ERR Syntax error in HELLO option 'FOO'"),
            ("HELLO 3 AUTH default", "ERR Syntax error in HELLO option 'AUTH'"),
            ("HELLO 3 SETNAME x AUTH nobody x", "WRONGPASS invalid username-password pair or user is disabled."),
            ("HELLO 3 SETNAME \"a b\"", "ERR Client names cannot contain spaces, newlines or special characters."),
        ] {
            assert_eq!(client.run(line), format!("-{error}\r\n"));
        }
        assert_eq!(client.run("CLIENT GETNAME"), "$-1\r\n");
    }

    #[test]
    fn default_user_has_no_password() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(
            client.run("AUTH secret"),
            "-ERR AUTH <password> called without any password configured for the default user. \
             Are you sure your configuration is correct?\r\n"
        );
        assert_eq!(client.run("AUTH default secret"), "+OK\r\n");
        assert_eq!(
            client.run("AUTH root secret"),
            "-WRONGPASS invalid username-password pair or user is disabled.\r\n"
        );
        assert_eq!(client.run("AUTH a b c"), "-ERR syntax error\r\n");
    }

    #[test]
    fn ping_and_echo() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(client.run("PING"), "+PONG\r\n");
        assert_eq!(client.run("PING hi"), "$2\r\nhi\r\n");
        assert_eq!(client.run("PING a b"), "-ERR wrong number of arguments for 'ping' command\r\n");
        assert_eq!(client.call(&["ECHO", "a\r\nb"]), "$4\r\na\r\nb\r\n");
    }

    #[test]
    fn gateway_has_sixteen_databases_and_cluster_port_one() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        for (index, reply) in [
            ("0", "+OK"),
            ("15", "+OK"),
            ("16", "-ERR DB index is out of range"),
            ("-1", "-ERR DB index is out of range"),
            ("70000", "-ERR DB index is out of range"),
            ("x", "-ERR value is not an integer or out of range"),
        ] {
            assert_eq!(client.call(&["SELECT", index]), format!("{reply}\r\n"));
        }
        let mut client = cluster.client(0, ListenerKind::Cluster);
        assert_eq!(client.run("SELECT 0"), "+OK\r\n");
        assert_eq!(client.run("SELECT 1"), "-ERR SELECT is not allowed in cluster mode\r\n");
    }

    #[test]
    fn reset_restores_initial_state() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("HELLO 3 SETNAME me");
        client.run("SELECT 3");
        client.run("SET k v");
        assert_eq!(client.run("RESET"), "+RESET\r\n");
        assert_eq!(client.run("GET k"), "$-1\r\n");
        assert_eq!(client.run("CLIENT GETNAME"), "$-1\r\n");
        let info = client.run("CLIENT INFO");
        assert!(info.contains(" db=0 ") && info.contains(" resp=2 "), "{info}");
    }

    #[test]
    fn client_list_matches_redis_format() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(client.run("CLIENT ID"), ":1\r\n");
        assert_eq!(client.run("CLIENT SETNAME me"), "+OK\r\n");
        assert_eq!(client.run("CLIENT SETINFO LIB-NAME redis-py"), "+OK\r\n");
        assert_eq!(client.run("CLIENT SETINFO lib-ver 5.0.1"), "+OK\r\n");
        assert_eq!(client.run("CLIENT NO-TOUCH ON"), "+OK\r\n");
        client.run("SELECT 4");
        fixture::pass(Duration::from_secs(30));
        let line = "id=1 addr=192.0.2.1:40000 laddr=10.0.0.1:6379 fd=-1 name=me age=30 idle=0 flags=T db=4 sub=0 psub=0 ssub=0 \
                    multi=-1 watch=0 qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r \
                    cmd=client|info user=default redir=-1 resp=2 lib-name=redis-py lib-ver=5.0.1\n";
        assert_eq!(client.run("CLIENT INFO"), format!("${}\r\n{line}\r\n", line.len()));
        let mut second = cluster.client(0, ListenerKind::Cluster);
        let list = second.run("CLIENT LIST");
        let ids: Vec<&str> = list.lines().skip(1).filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(ids, ["id=1", "id=2", ""]);
        assert!(
            second.run("CLIENT LIST ID 2 7").contains("id=2 ") && !second.run("CLIENT LIST ID 2 7").contains("id=1 ")
        );
        assert_eq!(second.run("CLIENT LIST TYPE pubsub"), "$0\r\n\r\n");
        assert!(second.run("CLIENT LIST TYPE normal").contains("id=1 "));
        assert_eq!(second.run("CLIENT LIST TYPE odd"), "-ERR Unknown client type 'odd'\r\n");
        assert_eq!(second.run("CLIENT LIST ID x"), "-ERR Invalid client ID\r\n");
        assert_eq!(second.run("CLIENT LIST BOGUS"), "-ERR syntax error\r\n");
    }

    #[test]
    fn names_are_printable_and_bounded() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let spaces = "cannot contain spaces, newlines or special characters.";
        assert_eq!(client.call(&["CLIENT", "SETNAME", "a b"]), format!("-ERR Client names {spaces}\r\n"));
        assert_eq!(client.call(&["CLIENT", "SETINFO", "lib-name", "a\nb"]), format!("-ERR lib-name {spaces}\r\n"));
        assert_eq!(client.run("CLIENT SETINFO lib-colour red"), "-ERR Unrecognized option 'lib-colour'\r\n");
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        assert_eq!(
            client.call(&["CLIENT", "SETNAME", &long]),
            "-ERR Client names cannot be longer than 1024 bytes.\r\n"
        );
        client.call(&["CLIENT", "SETNAME", "me"]);
        assert_eq!(client.call(&["CLIENT", "SETNAME", ""]), "+OK\r\n");
        assert_eq!(client.run("CLIENT GETNAME"), "$-1\r\n", "an empty name clears the name");
    }

    #[test]
    fn switches_accept_only_on_or_off() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        for name in ["NO-EVICT", "NO-TOUCH"] {
            assert_eq!(client.call(&["CLIENT", name, "on"]), "+OK\r\n");
            assert_eq!(client.call(&["CLIENT", name, "OFF"]), "+OK\r\n");
            assert_eq!(client.call(&["CLIENT", name, "maybe"]), "-ERR syntax error\r\n");
        }
        assert_eq!(client.run("CLIENT CAPA redirect"), "+OK\r\n");
        assert!(client.run("CLIENT HELP").contains("CLIENT <subcommand>"));
    }
}
