//! Tests that late fills of tagged values are discarded without a fill guard, and that no other write is.

use super::leased;
use crate::tests::fixture::{self, Cluster, key_of, pass};
use crate::tests::transcript::play;
use dcache_protocol::{Eviction, EvictionScope, NamespaceSpec};
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

const LATE: &str = "-ERR the value was not stored, because it was invalidated after the miss; compute it again|";

fn cluster(change: impl Fn(&mut NamespaceSpec)) -> Cluster {
    let mut metadata = fixture::metadata(3);
    metadata.pin_rules.insert("bull:*:".into());
    for spec in metadata.namespaces.values_mut() {
        spec.evict = EvictionScope::Cached;
        spec.tags = vec!["named:{id}=t".into()];
        change(spec);
    }

    let cluster = leased(3);
    cluster.publish(&metadata);
    cluster
}

/// Returns the `TTL` of `key` after a miss, an invalidation and `write`, each through another node.
fn ttl_after_race(cluster: &Cluster, key: &str, write: &str) -> String {
    let [mut reader, mut other, mut writer] = [0, 1, 2].map(|node| cluster.client(node, ListenerKind::Gateway));
    assert_eq!(reader.request(&format!("MGET {key}")), "*1|$-1|");
    assert_eq!(other.request("INVALIDATE TAG t"), "+OK|");

    let reply = writer.request(&write.replace('$', key));
    assert!(!reply.contains('-'), "{write}: {reply}");
    reader.request(&format!("TTL {key}"))
}

#[test]
fn late_fill_is_discarded_however_it_is_tagged() {
    let writes = [
        "SET $ old TAGS 2 other t",
        "SET $ old EX 99 TAGS 1 t",
        "MULTI\r\nSET $ old TAGS 1 t\r\nEXEC",
        "EVAL \"redis.call('set', KEYS[1], 'old', 'tags', 1, 't') return 1\" 1 $",
        "SET $ old\r\nTAG ADD $ t",
        "HSET $ price old\r\nTAG ADD $ t",
    ];
    for (owner, write) in (0..3).flat_map(|owner| writes.map(|write| (owner, write))) {
        let (cluster, key) = (cluster(|_| {}), key_of(owner, 3, 0));
        assert_eq!(ttl_after_race(&cluster, &key, write), ":-2|", "{write} at {owner}");

        let mut client = cluster.client(0, ListenerKind::Gateway);
        play(&mut client, &format!("GET {key} => $-1\nSET {key} new TAGS 1 t => +OK\nTTL {key} => :-1"));
    }
}

#[test]
fn late_fill_under_tag_rule_is_discarded() {
    let cluster = cluster(|_| {});
    assert_eq!(ttl_after_race(&cluster, "named:1", "SETEX $ 99 old"), ":-2|");
    assert_eq!(ttl_after_race(&cluster, "named:2", "HSET $ a old\r\nHSET $ b old\r\nEXPIRE $ 99"), ":2|");

    let mut memcached = cluster.client(0, ListenerKind::Memcached);
    assert_eq!(memcached.memcached("get named:3|"), "END|");
    cluster.client(1, ListenerKind::Gateway).request("INVALIDATE TAG t");
    assert_eq!(memcached.memcached("set named:3 5 0 1|v|get named:3|"), "STORED|END|");
}

#[test]
fn late_fill_from_another_key_is_discarded() {
    for source in sources() {
        for write in [
            "SET # old\r\nCOPY # $",
            "SET # old\r\nCOPY # $ REPLACE",
            "SET # old\r\nBITOP OR $ #",
            "SADD # old\r\nSUNIONSTORE $ #",
        ] {
            let cluster = cluster(|_| {});
            let write = write.replace('#', &source);
            assert_eq!(ttl_after_race(&cluster, "named:1", &write), ":-2|", "{write}");

            let mut client = cluster.client(0, ListenerKind::Gateway);
            client.request(&write.replace('$', "named:1"));
            assert_eq!(client.request("TTL named:1"), ":-1|", "{write}");
        }
    }
}

/// Returns a key on each node, and one in the slot of `named:1`.
fn sources() -> impl Iterator<Item = String> {
    (0..3).map(|owner| key_of(owner, 3, 0)).chain(["{named:1}tmp".to_owned()])
}

#[test]
fn late_rename_or_copy_fails_and_keeps_its_source() {
    let members: Vec<String> = (0..2000).map(|member| format!("m{member}")).collect();
    let values = ["SET # old".to_owned(), "SADD # old".to_owned(), format!("SADD # {}", members.join(" "))];
    let writes = [("RENAME", LATE, "+OK|"), ("RENAMENX", ":0|", ":1|"), ("COPY", ":0|", ":1|")];

    for (source, (command, refused, granted)) in sources().flat_map(|source| writes.map(|it| (source.clone(), it))) {
        for (node, value) in values.iter().enumerate() {
            let cluster = cluster(|_| {});
            let mut client = cluster.client(node, ListenerKind::Gateway);
            client.request(&format!("GET named:1\r\nINVALIDATE TAG t\r\n{}", value.replace('#', &source)));

            let write = format!("{command} {source} named:1");
            assert_eq!(client.request(&write), refused, "{write} at {node}");
            assert_eq!(client.request(&format!("TTL {source}\r\nTTL named:1")), ":-1|:-2|", "{write} at {node}");
            assert_eq!(client.request(&write), granted, "{write} at {node}");
            assert_eq!(client.request("TTL named:1"), ":-1|", "{write} at {node}");
        }
    }
}

#[test]
fn late_rename_fails_inside_atomic_requests() {
    let requests = ["MULTI\r\nRENAME # named:1\r\nEXEC", "EVAL \"redis.call('rename', KEYS[1], KEYS[2])\" 2 # named:1"];

    for (source, request) in sources().flat_map(|source| requests.map(|it| (source.clone(), it))) {
        let cluster = cluster(|_| {});
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.request(&format!("GET named:1\r\nINVALIDATE TAG t\r\nSET {source} old"));

        let reply = client.request(&request.replace('#', &source));
        assert!(reply.contains(LATE.trim_end_matches('|')), "{request} from {source}: {reply}");
        assert_eq!(client.request(&format!("TTL {source}\r\nTTL named:1")), ":-1|:-2|", "{request} from {source}");
    }
}

#[test]
fn late_copy_to_another_database_stores_nothing() {
    for (source, (option, reply)) in sources().flat_map(|it| [(it.clone(), ("", ":0|")), (it, ("REPLACE", ":1|"))]) {
        let cluster = cluster(|_| {});
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.request("SELECT 1\r\nGET named:1\r\nINVALIDATE TAG t\r\nSELECT 0");
        client.request(&format!("SET {source} old TAGS 1 t"));

        assert_eq!(client.request(&format!("COPY {source} named:1 DB 1 {option}")), reply, "{source}");
        assert_eq!(client.request("SELECT 1\r\nEXISTS named:1"), "+OK|:0|", "{source} {option}");
    }
}

#[test]
fn late_rename_removes_only_a_racing_fill() {
    for (source, (rival, ttl)) in sources().flat_map(|it| [(it.clone(), ("TAGS 1 t", ":-2|")), (it, ("", ":-1|"))]) {
        let cluster = cluster(|_| {});
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.request("GET {named:1}k\r\nINVALIDATE TAG t\r\nGET {named:1}k");
        client.request(&format!("SET {{named:1}}k rival {rival}\r\nINVALIDATE TAG u"));
        client.request(&format!("SET {source} v TAGS 1 u"));

        assert_eq!(client.request(&format!("RENAME {source} {{named:1}}k")), LATE, "{source} {rival}");
        assert_eq!(client.request("TTL {named:1}k"), ttl, "{source} {rival}");
        assert_eq!(client.request(&format!("TTL {source}")), ":-1|", "{source} {rival}");
    }
}

#[test]
fn late_restore_fails_unless_it_replaces() {
    const RESTORE: &str = "return redis.pcall('restore', KEYS[2], 0, redis.call('dump', KEYS[1]), unpack(ARGV))";

    for value in ["SET {named:1}tmp old", "SADD {named:1}tmp old"] {
        for (option, reply) in [("", LATE), ("REPLACE", "+OK|")] {
            let cluster = cluster(|_| {});
            let mut client = cluster.client(0, ListenerKind::Gateway);
            client.request(&format!("GET named:1\r\nINVALIDATE TAG t\r\n{value}"));

            let restore = format!("EVAL \"{RESTORE}\" 2 {{named:1}}tmp named:1 {option}");
            assert_eq!(client.request(&restore), reply, "{value} {option}");
            assert_eq!(client.request("TTL named:1"), ":-2|", "{value} {option}");
            assert_eq!(client.request(&restore), "+OK|", "{value} {option}");
            assert_eq!(client.request("TTL named:1"), ":-1|", "{value} {option}");
        }
    }
}

#[test]
fn atomic_request_stores_no_part_of_a_late_fill() {
    let writes = [
        "MULTI\r\nHSET $ a old\r\nTAG ADD $ t\r\nHSET $ b old\r\nEXPIRE $ 99\r\nEXEC",
        "MULTI\r\nSET $ 100 TAGS 1 t\r\nINCR $\r\nEXEC",
        "MULTI\r\nSET $ head TAGS 1 t\r\nAPPEND $ tail\r\nEXEC",
        "EVAL \"redis.call('set', KEYS[1], 1, 'tags', 1, 't') redis.call('get', KEYS[1]) return redis.call('incr', KEYS[1])\" 1 $",
    ];
    for (owner, write) in (0..3).flat_map(|owner| writes.map(|write| (owner, write))) {
        let (cluster, key) = (cluster(|_| {}), key_of(owner, 3, 0));
        assert_eq!(ttl_after_race(&cluster, &key, write), ":-2|", "{write} at {owner}");

        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.request(&format!("GET {key}\r\n{}", write.replace('$', &key)));
        assert_eq!(client.request(&format!("EXISTS {key}")), ":1|", "{write} at {owner}");
    }
}

#[test]
fn late_fill_drops_no_write_of_another_request() {
    let fills = [
        "SET $ 100 TAGS 1 t",
        "MULTI\r\nSET $ 100 TAGS 1 t\r\nEXEC",
        "EVAL \"return redis.call('set', KEYS[1], 100, 'tags', 1, 't')\" 1 $",
    ];
    let writes = [
        "INCR $",
        "MULTI\r\nINCR $\r\nEXEC",
        "MULTI\r\nHSET $ a new\r\nINCR #\r\nEXEC",
        "EVAL \"return redis.call('hset', KEYS[1], 'a', 'new')\" 1 $",
    ];

    for (fill, write) in fills.into_iter().flat_map(|fill| writes.map(|write| (fill, write))) {
        for (owner, is_pipelined) in (0..3).flat_map(|owner| [(owner, false), (owner, true)]) {
            let (cluster, key) = (cluster(|_| {}), key_of(owner, 3, 0));
            let mut client = cluster.client(0, ListenerKind::Gateway);
            client.request(&format!("GET {key}\r\nINVALIDATE TAG t"));

            let requests =
                if is_pipelined { vec![format!("{fill}\r\n{write}")] } else { vec![fill.into(), write.into()] };
            for request in requests {
                client.request(&request.replace('$', &key).replace('#', &key_of(2, 3, 1)));
            }

            let reply = client.request(&format!("EXISTS {key}"));
            assert_eq!(reply, ":1|", "{fill}, then {write} at {owner}, pipelined: {is_pipelined}");
        }
    }
}

#[test]
fn late_claim_reports_that_it_stored_nothing() {
    let claims = [
        ("SET named:1 v NX EX 99", "$-1|", "+OK|"),
        ("SET named:1 v NX TAGS 1 t", "$-1|", "+OK|"),
        ("SETNX named:1 v", ":0|", ":1|"),
    ];
    for (claim, refused, granted) in claims {
        let cluster = cluster(|_| {});
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.request("GET named:1\r\nINVALIDATE TAG t");

        assert_eq!(client.request(claim), refused, "{claim}");
        assert_eq!(client.request("EXISTS named:1"), ":0|", "{claim}");
        assert_eq!(client.request(claim), granted, "{claim}");
        assert_eq!(client.request(claim), refused, "{claim}");
    }

    for (claim, refused, granted) in
        [("add named:1 0 0 1|v|", "NOT_STORED|", "STORED|"), ("ms named:1 1 ME|v|", "NS|", "HD|")]
    {
        let cluster = cluster(|_| {});
        let mut memcached = cluster.client(0, ListenerKind::Memcached);
        assert_eq!(memcached.memcached("get named:1|"), "END|");
        cluster.client(1, ListenerKind::Gateway).request("INVALIDATE TAG t");

        assert_eq!(memcached.memcached(claim), refused, "{claim}");
        assert_eq!(memcached.memcached(claim), granted, "{claim}");
        assert_eq!(memcached.memcached(claim), refused, "{claim}");
    }
}

#[test]
fn write_that_returns_the_old_value_is_no_miss() {
    for write in ["GETSET named:1 old", "SET named:1 old GET"] {
        let cluster = cluster(|_| {});
        let transcript = format!(
            "GET named:1 => $-1
             INVALIDATE TAG t => +OK
             {write} => $-1
             EXISTS named:1 => :0
             SET named:1 new => +OK
             EXISTS named:1 => :1"
        );
        play(&mut cluster.client(0, ListenerKind::Gateway), &transcript);
    }
}

#[test]
fn late_claim_with_get_fails() {
    let cluster = cluster(|_| {});
    play(
        &mut cluster.client(0, ListenerKind::Gateway),
        "GET named:1 => $-1
         INVALIDATE TAG t => +OK
         SET named:1 old NX GET => -ERR the value was not stored, because it was invalidated after the miss; compute it again
         GET named:1 => $-1
         SET named:1 new NX GET => $-1
         SET named:1 other NX GET => $3 new",
    );
}

#[test]
fn late_claim_of_several_keys_stores_none() {
    let others = (0..3).map(|owner| key_of(owner, 3, 0)).chain(["{named:1}a".to_owned()]);
    for (other, node) in others.flat_map(|other| [0, 1, 2].map(|node| (other.clone(), node))) {
        for claim in [format!("MSETNX {other} v named:1 v"), format!("MSETEX 2 {other} v named:1 v NX EX 99")] {
            let cluster = cluster(|_| {});
            let transcript = format!(
                "GET named:1 => $-1
                 INVALIDATE TAG t => +OK
                 {claim} => :0
                 EXISTS {other} named:1 => :0
                 GET named:1 => $-1
                 {claim} => :1
                 EXISTS {other} named:1 => :2"
            );
            play(&mut cluster.client(node, ListenerKind::Gateway), &transcript);
        }
    }
}

#[test]
fn other_writes_keep_their_whole_ttl() {
    let writes = [
        "SET $ v EX 99",
        "SET $ v EX 99 TAGS 1 other",
        "SET $ v\r\nSET $ v EX 99 TAGS 1 t",
        "SET $ v TAGS 1 t\r\nSET $ v EX 99 TAGS 1 t",
        "MULTI\r\nSET $ v TAGS 1 t\r\nEXEC\r\nMULTI\r\nSET $ v EX 99 TAGS 1 t\r\nEXEC",
        "EVAL \"redis.call('set', KEYS[1], 'v', 'tags', 1, 't') return 1\" 1 $\r\nSET $ v EX 99 TAGS 1 t",
        "STRLEN $\r\nSET $ v EX 99 TAGS 1 t",
    ];
    for write in writes {
        assert_eq!(ttl_after_race(&cluster(|_| {}), "k", write), ":99|", "{write}");
    }
}

#[test]
fn protected_keys_are_never_discarded() {
    let write = "SET $ v TAGS 1 t";

    assert_eq!(ttl_after_race(&cluster(|_| {}), "bull:mail:1", write), ":-1|");
    assert_eq!(ttl_after_race(&cluster(|spec| spec.eviction = Eviction::None), "k", write), ":-1|");
    assert_eq!(ttl_after_race(&cluster(|spec| spec.evict = EvictionScope::Expiring), "k", write), ":-1|");
}

#[test]
fn write_answers_recent_miss_of_its_host() {
    let cluster = cluster(|_| {});
    let [mut slow, mut quick] =
        ["192.0.2.1", "192.0.2.2"].map(|host| cluster.client_of_host(host, 0, ListenerKind::Gateway));

    for key in (0..3).map(|owner| key_of(owner, 3, 0)) {
        slow.request(&format!("GET {key}"));
        quick.request("INVALIDATE TAG t");
        play(&mut quick, &format!("SET {key} new TAGS 1 t => +OK\nTTL {key} => :-1"));
        play(&mut slow, &format!("SET {key} old TAGS 1 t => +OK\nTTL {key} => :-2"));
    }

    slow.request("GET k\r\nINVALIDATE TAG t");
    pass(Duration::from_secs(61));
    play(&mut slow, "SET k v TAGS 1 t => +OK\nTTL k => :-1");
}

#[test]
fn racing_fills_of_one_host_leave_nothing_stale() {
    let cluster = cluster(|_| {});
    let mut client = cluster.client(0, ListenerKind::Gateway);

    client.request("GET k\r\nINVALIDATE TAG t\r\nGET k");
    play(&mut client, "SET k new TAGS 1 t => +OK\nSET k old TAGS 1 t => +OK\nTTL k => :-2");
}
