//! Client-level tests of `ACL`, authentication and permission checks.

mod logins;
mod namespaces;

use crate::tests::fixture::{self, Caller, Cluster, key_of};
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

const SECRET: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

fn set(client: &mut Caller<'_>, user: &str) {
    assert_eq!(client.request(&format!("ACL SETUSER {user}")), "+OK|", "{user}");
}

#[test]
fn genpass_returns_distinct_passwords_of_requested_size() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut password = |request: &str| {
        let reply = client.request(request);
        let password = reply.split('|').nth(1).unwrap_or(&reply).to_string();
        assert!(password.bytes().all(|byte| byte.is_ascii_hexdigit()), "{reply}");
        password
    };
    assert_eq!(password("ACL GENPASS").len(), 64);
    assert_eq!(password("ACL GENPASS 5").len(), 2);
    assert_eq!(password("ACL GENPASS 4096").len(), 1024);
    assert_ne!(password("ACL GENPASS"), password("ACL GENPASS"));
    for bits in ["0", "-5", "4097", "x"] {
        let refused = client.request(&format!("ACL GENPASS {bits}"));
        assert!(refused.starts_with("-ERR ACL GENPASS argument must be the number of bits"), "{refused}");
    }
}

#[test]
fn user_and_rules_apply_on_other_nodes() {
    let cluster = Cluster::new(2);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    set(&mut admin, "app on >secret ~app:* +@all -@dangerous");
    let mut app = cluster.client(1, ListenerKind::Gateway);
    let wrong = "-WRONGPASS invalid username-password pair or user is disabled.|";
    assert_eq!(app.request("AUTH app nosuch"), wrong);
    assert_eq!(app.request("ACL WHOAMI"), "$7|default|", "a failed login keeps the current user");
    assert_eq!(app.request("AUTH app secret"), "+OK|");
    assert_eq!(app.request("ACL WHOAMI"), "$3|app|");
    assert!(app.run("CLIENT INFO").contains(" user=app "));
    for (line, reply) in [
        ("SET app:1 x", "+OK|"),
        ("GET x", "-NOPERM No permissions to access a key|"),
        ("PUBLISH c x", "-NOPERM No permissions to access a channel|"),
        ("FLUSHALL", "-NOPERM User app has no permissions to run the 'flushall' command|"),
        ("CONFIG GET x", "-NOPERM User app has no permissions to run the 'config|get' command|"),
        ("GET", "-ERR wrong number of arguments for 'get' command|"),
    ] {
        assert_eq!(app.request(line), reply, "{line}");
    }
    // New rules apply from the next request. A client stays logged in after its user is set to `off`.
    set(&mut admin, "app ~x off >other <secret");
    assert_eq!(app.request("GET x"), "$-1|");
    assert_eq!(app.request("AUTH app other"), wrong);
    assert_eq!(admin.request("ACL DELUSER app nosuch"), ":1|");
    assert_eq!(app.request("GET x"), "");
    assert!(app.closed);
}

#[test]
fn acl_replies_match_redis_format() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.request("ACL LIST"), "*1|$51|user default on nopass sanitize-payload ~* &* +@all|");
    let rules = "on >secret ~app:* %R~ro:* &ch* +@all -@admin +config|get (~tmp:* +del)";
    assert_eq!(client.call(&["ACL", "SETUSER", "u"]), "+OK\r\n");
    set(&mut client, &format!("u {rules}"));
    let list = client.run("ACL LIST");
    let line = format!(
        "user u on sanitize-payload #{SECRET} ~app:* %R~ro:* resetchannels &ch* +@all -@admin +config|get \
         (~tmp:* resetchannels -@all +del)"
    );
    assert!(list.contains(&line), "{list}");
    assert_eq!(
        client.request("ACL GETUSER u"),
        format!(
            "*12|$5|flags|*2|$2|on|$16|sanitize-payload|$9|passwords|*1|$64|{SECRET}|$8|commands|$25|+@all -@admin +config|get|\
             $4|keys|$14|~app:* %R~ro:*|$8|channels|$4|&ch*|$9|selectors|*1|*6|$8|commands|$10|-@all +del|$4|keys|$6|~tmp:*|\
             $8|channels|$0||"
        )
    );
    assert_eq!(client.request("ACL GETUSER nobody"), "$-1|");
    assert_eq!(client.request("ACL USERS"), "*2|$7|default|$1|u|");
    for (line, reply) in [
        ("ACL SETUSER u foo", "-ERR Error in ACL SETUSER modifier 'foo': Syntax error|"),
        (
            "ACL SETUSER u +nosuch",
            "-ERR Error in ACL SETUSER modifier '+nosuch': Unknown command or category name in ACL|",
        ),
        ("ACL SETUSER u (+get", "-ERR Unmatched parenthesis in acl selector starting at '(+get'.|"),
        ("ACL SETUSER \"a b\"", "-ERR Usernames can't contain spaces or null characters|"),
        ("ACL DELUSER u default", "-ERR The 'default' user cannot be removed|"),
        ("ACL SAVE", "+OK|"),
        (
            "ACL LOAD",
            "-ERR This Redis instance is not configured to use an ACL file. Set aclfile, or run dcache user import|",
        ),
    ] {
        assert_eq!(client.request(line), reply, "{line}");
    }
    assert!(client.run("ACL LIST").contains(&line), "failed requests leave the user unchanged");
}

#[test]
fn dryrun_reports_denials() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    set(&mut client, "u +@all -flushall ~a &c");
    for (line, reply) in [
        ("u GET a", "+OK|"),
        ("u GET b", "$47|User u has no permissions to access the 'b' key|"),
        ("u PUBLISH d x", "$51|User u has no permissions to access the 'd' channel|"),
        ("u FLUSHALL", "$55|User u has no permissions to run the 'flushall' command|"),
        ("v GET a", "-ERR User 'v' not found|"),
        ("u nosuch a", "-ERR Command 'nosuch' not found|"),
        ("u SET a", "-ERR wrong number of arguments for 'set' command|"),
        ("u MIGRATE host 1 a 0 5", "+OK|"),
        ("u MIGRATE host 1 b 0 5", "$47|User u has no permissions to access the 'b' key|"),
        ("u MIGRATE host 1 \"\" 0 5 COPY AUTH2 KEYS b KEYS a", "+OK|"),
        ("u MIGRATE host 1 \"\" 0 5 AUTH KEYS KEYS a b", "$47|User u has no permissions to access the 'b' key|"),
    ] {
        assert_eq!(client.request(&format!("ACL DRYRUN {line}")), reply, "{line}");
    }
}

#[test]
fn denied_debug_takes_precedence_over_unknown_subcommand() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert!(client.request("DEBUG NOSUCH").starts_with("-ERR unknown subcommand"));
    set(&mut client, "u on >secret +@all -debug ~*");
    client.run("AUTH u secret");
    let denied = "-NOPERM User u has no permissions to run the 'debug' command|";
    assert_eq!([client.request("DEBUG NOSUCH"), client.request("DEBUG")], [denied, denied]);
    assert!(client.request("CONFIG NOSUCH").starts_with("-ERR unknown subcommand"));
}

#[test]
fn requirepass_requires_authentication_on_new_connections() {
    let cluster = Cluster::new(2);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    let mut before = cluster.client(1, ListenerKind::Gateway);
    assert_eq!(admin.request("CONFIG GET requirepass"), "*2|$11|requirepass|$0||");
    assert_eq!(admin.request("CONFIG SET requirepass secret"), "+OK|");
    assert_eq!(admin.request("CONFIG GET requirepass"), "*2|$11|requirepass|$5|(set)|");
    assert_eq!(before.request("PING"), "+PONG|", "existing connections stay logged in");
    for listener_kind in [ListenerKind::Gateway, ListenerKind::Cluster] {
        let mut client = cluster.client(1, listener_kind);
        let no_login = "-NOAUTH Authentication required.|";
        for line in ["PING", "GET a", "MULTI", "ACL WHOAMI", "CONFIG SET timeout 1"] {
            assert_eq!(client.request(line), no_login, "{line}");
        }
        assert!(
            client.request("HELLO 3").starts_with("-NOAUTH HELLO must be called with the client already authenticated")
        );
        assert!(client.request("HELLO 3 AUTH default nosuch SETNAME me").starts_with("-WRONGPASS"));
        assert!(client.request("HELLO 3 AUTH default secret").starts_with("%7|"));
        assert_eq!(client.request("PING"), "+PONG|");
        assert_eq!(client.request("RESET"), "+RESET|");
        assert_eq!(client.request("PING"), no_login);
        assert_eq!(client.request("AUTH secret"), "+OK|");
        assert_eq!(client.request("PING"), "+PONG|");
    }
    assert_eq!(admin.request("CONFIG SET requirepass \"\""), "+OK|");
    assert_eq!(cluster.client(1, ListenerKind::Gateway).request("PING"), "+PONG|");
    assert!(admin.request("AUTH x").contains("without any password configured for the default user"));
}

#[test]
fn exec_rechecks_permissions_for_each_command() {
    let cluster = Cluster::new(2);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    set(&mut admin, "u on nopass ~* +@all");
    for number in [0, 1] {
        let key = key_of(number, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("AUTH u x");
        client.run("MULTI");
        assert!(client.request("PUBLISH c x").starts_with("-NOPERM"));
        assert!(client.request("EXEC").starts_with("-EXECABORT"));
        client.run("MULTI");
        for line in [format!("SET {key} 1"), format!("INCR {key}"), format!("GET {key}")] {
            assert_eq!(client.request(&line), "+QUEUED|");
        }
        set(&mut admin, "u -incr");
        let why = "ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no \
                   longer allowed for the following reason: no permission to execute the command or subcommand";
        assert_eq!(client.request("EXEC"), format!("*3|+OK|-NOPERM {why}|$1|1|"), "{key}");
        set(&mut admin, "u +incr -exec");
        client.run("MULTI");
        assert_eq!(
            client.request("EXEC"),
            "-EXECABORT Transaction discarded because of: NOPERM User u has no permissions to run the 'exec' command|"
        );
        set(&mut admin, "u +exec");
    }
}

#[test]
fn scripts_use_caller_permissions_on_any_node() {
    let cluster = Cluster::new(2);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    set(&mut admin, "u on nopass ~key:* +@all");
    for number in [0, 1] {
        let key = key_of(number, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("AUTH u x");
        let refused = client.call(&["EVAL", "return redis.call('get','x')", "1", &key]);
        assert!(
            refused.starts_with("-ERR ACL failure in script: No permissions to access a key script: "),
            "{refused}"
        );
        let script = "return redis.acl_check_cmd('get','x') == false and redis.acl_check_cmd('get',KEYS[1])";
        assert_eq!(client.call(&["EVAL", script, "1", &key]), ":1\r\n");
        assert_eq!(client.call(&["EVAL", "return redis.call('set',KEYS[1],'x')", "1", &key]), "+OK\r\n");
        client.run("MULTI");
        client.call(&["EVAL", "return redis.call('get','x')", "1", &key]);
        assert!(client.request("EXEC").contains("ACL failure in script"));
        let log = cluster.client(number, ListenerKind::Gateway).request("ACL LOG 1");
        assert!(log.contains("|$3|lua|$6|object|$1|x|$8|username|$1|u|"), "{log}");
    }
}

#[test]
fn only_subscribers_losing_a_channel_are_disconnected() {
    let cluster = Cluster::new(2);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    set(&mut admin, "u on nopass +@all &news:* &one");
    let subscriber = |line: &str| {
        let mut client = cluster.client(1, ListenerKind::Gateway);
        client.run("AUTH u x");
        assert!(client.run(line).starts_with("*3"), "{line}");
        client
    };
    let (mut first, mut second) = (subscriber("SUBSCRIBE news:a"), subscriber("PSUBSCRIBE one"));
    set(&mut admin, "u resetchannels &one");
    first.pushes();
    second.pushes();
    assert!(first.closed && !second.closed);
    admin.run("ACL DELUSER u");
    second.pushes();
    assert!(second.closed);
}

#[test]
fn blocked_client_losing_key_access_gets_error() {
    let cluster = Cluster::new(2);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    for number in [0, 1] {
        set(&mut admin, "u on nopass ~* +@all");
        let key = key_of(number, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("AUTH u x");
        assert_eq!(client.request(&format!("BLPOP {key} 0")), "");
        set(&mut admin, "u resetkeys");
        assert_eq!(client.received(), "-NOPERM No permissions to access a key|");
        assert_eq!(admin.request(&format!("RPUSH {key} x")), ":1|");
        assert_eq!(client.request("PING"), "+PONG|");
    }
}

#[test]
fn repeated_denials_share_one_log_entry() {
    let cluster = Cluster::new(1);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    set(&mut admin, "u on >x ~a +get +multi");
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for line in ["AUTH u y", "AUTH u x", "GET b", "GET b", "SET a 1", "MULTI", "SET a 1"] {
        client.run(line);
    }
    let log = admin.request("ACL LOG");
    assert!(log.starts_with("*4|*20|$5|count|:1|$6|reason|$7|command|$7|context|$5|multi|$6|object|$3|set|"), "{log}");
    assert!(log.contains("|:2|$6|reason|$3|key|$7|context|$8|toplevel|$6|object|$1|b|$8|username|$1|u|"), "{log}");
    assert!(log.contains("|$4|auth|$7|context|$8|toplevel|$6|object|$4|AUTH|") && log.contains(" user=u "), "{log}");
    assert!(admin.run("INFO stats").contains("acl_access_denied_key:2\r\n"));
    assert_eq!(admin.request("ACL LOG 2").matches("|$6|reason|").count(), 2);
    assert_eq!(admin.request("ACL LOG RESET"), "+OK|");
    assert_eq!(admin.request("ACL LOG"), "*0|");
}

#[test]
fn denied_sort_pattern_does_not_abort_its_transaction() {
    let cluster = Cluster::new(2);
    set(&mut cluster.client(0, ListenerKind::Gateway), "u on nopass ~l ~k +@all");

    for gateway in 0..2 {
        let mut client = cluster.client(gateway, ListenerKind::Gateway);
        client.run("AUTH u x");
        client.run("MULTI");
        client.run("SET k 1");
        assert_eq!(client.request("SORT l BY w_*"), "+QUEUED|");

        let reply = client.request("EXEC");
        assert_eq!(reply, "*2|+OK|-ERR BY option of SORT denied due to insufficient ACL permissions.|");
    }
}

#[test]
fn sort_patterns_require_access_to_all_keys() {
    let cluster = Cluster::new(1);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    admin.run("RPUSH l 2 1");
    set(&mut admin, "u on nopass ~l +sort");
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("AUTH u x");
    for option in ["BY", "GET"] {
        let refused = format!("-ERR {option} option of SORT denied due to insufficient ACL permissions.|");
        assert_eq!(client.request(&format!("SORT l {option} w_*")), refused);
    }
    assert_eq!(client.request("SORT l"), "*2|$1|1|$1|2|");
    set(&mut admin, "u (+sort ~l %R~*)");
    assert_eq!(client.request("SORT l BY w_*"), "*2|$1|1|$1|2|");
}

#[test]
fn invalidate_is_in_the_write_category() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    set(&mut client, "reader ~* +@all -@write");
    set(&mut client, "writer ~a:* +@write");
    assert!(client.request("ACL DRYRUN reader INVALIDATE PREFIX a:").contains("'invalidate' command"));
    assert_eq!(client.request("ACL DRYRUN writer INVALIDATE PREFIX a:"), "+OK|");
    assert!(client.request("ACL DRYRUN writer INVALIDATE PREFIX b:").contains("'b:' key"));
}

#[test]
fn passwords_never_appear_in_diagnostics() {
    let cluster = Cluster::new(1);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    let mut monitor = cluster.client(0, ListenerKind::Gateway);
    admin.run("CONFIG SET slowlog-log-slower-than 0");
    monitor.run("MONITOR");
    for line in [
        "ACL SETUSER u on >hidden1 ~* &* +@all",
        "AUTH u hidden1",
        "HELLO 3 AUTH u hidden1",
        "CONFIG SET requirepass hidden2",
        "MIGRATE 127.0.0.1 1 k 0 1 AUTH hidden3",
    ] {
        admin.run(line);
    }
    for shown in [monitor.pushes(), admin.run("SLOWLOG GET -1"), admin.run("ACL LIST"), admin.run("CLIENT LIST")] {
        assert!(!shown.contains("hidden"), "{shown}");
    }
}
