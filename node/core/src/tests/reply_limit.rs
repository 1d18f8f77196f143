//! Tests that a reply which repeats values fails at the node's limit, locally and through a gateway.

use super::fixture::{Caller, Cluster, key_of};
use dcache_protocol::error::WireError;
use dcache_state::clients::listener_kind::ListenerKind;

const VALUE_BYTES: usize = 512 << 10;

/// Number of values that exceed the limit of a test node, which is 32 MiB.
const TOO_MANY: usize = 70;

fn value() -> String {
    "x".repeat(VALUE_BYTES)
}

fn repeated(words: &str) -> String {
    format!(" {words}").repeat(TOO_MANY)
}

fn transaction(client: &mut Caller<'_>, requests: &[String]) -> String {
    client.run("MULTI");
    for request in requests {
        assert_eq!(client.run(request), "+QUEUED\r\n");
    }
    client.run("EXEC")
}

#[test]
fn commands_that_repeat_a_value_are_bounded() {
    let cluster = Cluster::new(2);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let tag = key_of(1, 2, 0);
    let [string, set, hash, sorted, list, stream] = [1, 2, 3, 4, 5, 6].map(|number| format!("{{{tag}}}{number}"));

    client.call(&["SET", &string, &value()]);
    client.call(&["SADD", &set, &value()]);
    client.call(&["HSET", &hash, "f", &value()]);
    client.call(&["ZADD", &sorted, "1", &value()]);
    client.run(&format!("RPUSH {list}{}", repeated("1")));
    client.call(&["XADD", &stream, "1-1", "f", &value()]);
    client.run(&format!("XGROUP CREATE {stream} g 0"));
    client.run(&format!("XREADGROUP GROUP g c STREAMS {stream} >"));

    for request in [
        format!("SRANDMEMBER {set} -{TOO_MANY}"),
        format!("SRANDMEMBER {set} -9223372036854775807"),
        format!("HRANDFIELD {hash} -{TOO_MANY} WITHVALUES"),
        format!("HRANDFIELD {hash} -20000000"),
        format!("ZRANDMEMBER {sorted} -{TOO_MANY}"),
        format!("MGET{}", repeated(&string)),
        format!("HMGET {hash}{}", repeated("f")),
        format!("HGETEX {hash} EX 100 FIELDS {TOO_MANY}{}", repeated("f")),
        format!("SORT {list} GET {{{tag}}}*"),
        format!("SORT {list} GET {{{tag}}}* STORE {list}"),
        format!("SORT {list} BY {{{tag}}}* ALPHA"),
        format!("XREAD STREAMS{}{}", repeated(&stream), repeated("0")),
        format!("XREADGROUP GROUP g c STREAMS{}{}", repeated(&stream), repeated("0")),
        format!("XCLAIM {stream} g d 0{}", repeated("1-1")),
    ] {
        let reply = client.run(&request);
        assert!(reply == format!("-{}\r\n", WireError::ReplyTooLarge), "{request:.40}: {reply:.80}");
    }

    assert_eq!(client.request(&format!("HTTL {hash} FIELDS 1 f")), "*1|:-1|", "a failed command changes nothing");
    assert!(client.run(&format!("SRANDMEMBER {set} -20")).len() > 20 * VALUE_BYTES);
}

#[test]
fn transactions_are_bounded_and_stay_whole() {
    for owners in [[0, 0], [1, 1], [0, 1], [1, 0]] {
        let cluster = Cluster::new(2);
        cluster.lease();
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let large = key_of(owners[0], 2, 0);
        let counter = key_of(owners[1], 2, 1);
        client.call(&["SET", &large, &value()]);

        for reader in ["GET", "GETEX"] {
            let mut requests = vec![format!("{reader} {large}"); 2 * TOO_MANY];
            requests.insert(0, format!("INCR {counter}"));
            requests.push(format!("INCR {counter}"));

            let reply = transaction(&mut client, &requests);
            assert!(reply.len() < TOO_MANY * VALUE_BYTES && reply.contains("too large"), "{owners:?} {reader}");

            let expected = if reply.starts_with("-EXECABORT") { "$-1|" } else { "$1|2|" };
            assert_eq!(client.request(&format!("GETDEL {counter}")), expected, "{owners:?} {reader}");
        }
    }
}

#[test]
fn script_calls_are_bounded() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.call(&["SADD", "set", &value()]);

    let reply = client.call(&["EVAL", "return redis.call('SRANDMEMBER', KEYS[1], -100000)", "1", "set"]);
    assert!(reply.starts_with("-ERR the reply is too large"), "{reply:.80}");
}

#[test]
fn memcached_retrievals_are_bounded() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    client.memcached(&format!("set k 0 0 {VALUE_BYTES}|{}|", value()));

    let reply = client.memcached(&format!("get{}|", repeated("k")));
    assert!(reply.starts_with("SERVER_ERROR") && reply.contains("the reply is too large"), "{reply:.80}");
}
