//! Tests of renamed and disabled commands, as clients see them.

use crate::tests::fixture::{self, Cluster};
use crate::tests::transcript::play;
use crate::{Config, Node, Session};
use dcache_commands::{COMMANDS, RenameError, Renames};
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::Arc;

fn cluster(count: usize, pairs: &[(&str, &str)]) -> Cluster {
    let mut renames = Renames::default();
    for (from, to) in pairs {
        renames.rename(from, to).expect("a valid rename");
    }

    let metadata = Arc::new(fixture::metadata(count));
    let node = |number| {
        let config = Config { renames: renames.clone(), ..fixture::config(number) };
        Node::new(config, Arc::clone(&metadata))
    };
    Cluster::of((0..count).map(node).collect())
}

#[test]
fn old_names_are_unknown_everywhere() {
    let cluster = cluster(1, &[("FLUSHALL", ""), ("config", "Secret"), ("GET", "")]);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    play(
        &mut client,
        "SET a 1 => +OK
         FLUSHALL => -ERR unknown command 'FLUSHALL', with args beginning with:
         GET a => -ERR unknown command 'GET', with args beginning with: 'a'
         GET a => -ERR unknown command 'GET', with args beginning with: 'a'
         CONFIG => -ERR unknown command 'CONFIG', with args beginning with:
         SECRET => -ERR wrong number of arguments for 'config' command
         secret GET timeout => *2 $7 timeout $1 0
         MULTI => +OK
         FLUSHALL => -ERR unknown command 'FLUSHALL', with args beginning with:
         EXEC => -EXECABORT Transaction discarded because of previous errors.
         ACL DRYRUN default GET a => -ERR Command 'GET' not found
         COMMAND GETKEYS GET a => -ERR Invalid command specified",
    );

    for script in ["return redis.call('flushall')", "return redis.call('get')"] {
        let reply = client.call(&["EVAL", script, "0"]);
        assert!(reply.contains("Unknown Redis command"), "{reply}");
    }
    assert!(client.call(&["EVAL", "return redis.acl_check_cmd('get', 'a')", "0"]).starts_with("-ERR"));
    assert_eq!(client.request("DBSIZE"), ":1|");
}

#[test]
fn new_names_work_on_keys_of_any_node() {
    let swap = [("GET", "spare"), ("STRLEN", "GET"), ("spare", "STRLEN")];
    let cluster = cluster(3, &[&swap[..], &[("SET", "put"), ("EVAL", "lua"), ("EXEC", "go")]].concat());
    let mut client = cluster.client(0, ListenerKind::Gateway);

    let mut pipeline = Vec::new();
    for key in ["a", "b", "c", "d", "e", "f"] {
        let script = "redis.call('put', KEYS[1], 'three') return redis.call('strlen', KEYS[1])";
        let requests: [&[&str]; 9] = [
            &["put", key, "1"],
            &["put", key, "one"],
            &["GET", key],
            &["STRLEN", key],
            &["MULTI"],
            &["PUT", key, "two"],
            &["STRLEN", key],
            &["go"],
            &["lua", script, "1", key],
        ];
        for request in requests {
            dcache_protocol::resp::value::encode_request(request, &mut pipeline);
        }
    }

    let replies = String::from_utf8_lossy(&client.send(&pipeline)).replace("\r\n", "|");
    assert_eq!(replies, "+OK|+OK|:3|$3|one|+OK|+QUEUED|+QUEUED|*2|+OK|$3|two|$5|three|".repeat(6));
}

#[test]
fn command_omits_disabled_commands_and_new_names() {
    let cluster = cluster(1, &[("CONFIG", ""), ("GET", "secret")]);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let count = COMMANDS.iter().filter(|command| command.container().is_none()).count();

    assert_eq!(client.request("COMMAND COUNT"), format!(":{}|", count - 1));
    assert_eq!(client.request("COMMAND INFO get config config|get"), "*3|$-1|$-1|$-1|");
    assert!(client.request("COMMAND INFO secret").starts_with("*1|*10|$3|get|"));
    assert_eq!(client.request("COMMAND LIST FILTERBY PATTERN config*"), "*0|");
    assert_eq!(client.request("COMMAND LIST FILTERBY PATTERN get"), "*1|$3|get|");
    assert!(!client.request("COMMAND").contains("|config|"));
    assert!(client.request("ACL CAT admin").contains("|config|set|"));
}

#[test]
fn own_requests_use_the_original_names() {
    let cluster = cluster(1, &[("SET", "")]);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.session = Session::of_node(&client.node, 0, Arc::new(|| {}));

    assert_eq!(client.request("SET a 1"), "+OK|");
    assert_eq!(client.request("SET a"), "-ERR wrong number of arguments for 'set' command|");
}

#[test]
fn invalid_renames_are_refused() {
    let mut renames = Renames::default();

    assert_eq!(renames.rename("nosuch", ""), Err(RenameError::NoSuchCommand));
    assert_eq!(renames.rename("get", "SET"), Err(RenameError::NameInUse));
    assert_eq!(renames.rename("PSYNC", ""), Ok(()));
    assert_eq!(renames.rename("get", ""), Ok(()));
    assert_eq!(renames.rename("get", ""), Err(RenameError::NoSuchCommand));
}
