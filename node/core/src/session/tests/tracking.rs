//! `CLIENT CACHING` covers the whole of the next request, wherever and whenever it runs.

use crate::session::Step;
use crate::tests::fixture::{self, Caller, Cluster, key_of};
use dcache_protocol::Consistency;
use dcache_protocol::namespace::DEFAULT;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;

fn tracking_client<'a>(cluster: &'a Cluster, mode: &str) -> Caller<'a> {
    let mut reader = cluster.client(0, Gateway);
    reader.run("HELLO 3");
    assert_eq!(reader.request(&format!("CLIENT TRACKING ON {mode}")), "+OK|");
    reader
}

/// Writes `key`, and returns whether `reader` receives an invalidation.
fn is_tracked(reader: &mut Caller<'_>, key: &str) -> bool {
    let cluster = reader.cluster;
    cluster.exchange_interests();
    assert_eq!(cluster.client(0, Gateway).request(&format!("SET {key} 1")), "+OK|");

    cluster.exchange_interests();
    reader.pushes().contains(key)
}

#[test]
fn script_reads_follow_the_caching_setting() {
    let keys = [0, 1].map(|node| key_of(node, 2, 0));
    let remote = key_of(1, 2, 1);
    let eval = "EVAL \"return redis.call('GET', ARGV[1])\"";

    for (mode, setting, expected) in [
        ("", "PING", true),
        ("OPTIN", "CLIENT CACHING YES", true),
        ("OPTIN", "PING", false),
        ("OPTOUT", "CLIENT CACHING NO", false),
        ("OPTOUT", "PING", true),
    ] {
        for key in &keys {
            let scripts =
                ["0".into(), format!("1 {key}"), format!("1 {remote}")].map(|it| format!("{eval} {it} {key}"));
            let transactions = scripts.clone().map(|script| format!("MULTI\r\n{script}\r\nEXEC"));

            for request in scripts.iter().chain(&transactions) {
                let cluster = Cluster::new(2);
                let mut reader = tracking_client(&cluster, mode);
                reader.run(setting);

                assert!(reader.request(request).ends_with("_|"), "{request}");
                assert_eq!(is_tracked(&mut reader, key), expected, "{mode}, {setting}, {request}");
            }
        }
    }
}

#[test]
fn queued_caching_setting_covers_later_reads() {
    for key in [0, 1].map(|node| key_of(node, 2, 0)) {
        let cluster = Cluster::new(2);
        let mut reader = tracking_client(&cluster, "OPTIN");

        reader.request(&format!("MULTI\r\nCLIENT CACHING YES\r\nGET {key}\r\nEXEC"));

        assert!(is_tracked(&mut reader, &key), "{key}");
    }
}

#[test]
fn caching_setting_survives_a_retry() {
    let mut metadata = fixture::metadata(2);
    metadata.namespaces.get_mut(DEFAULT).expect("it always exists").consistency = Consistency::Strong;
    for partition in metadata.table.iter_mut() {
        *partition = fixture::copied(0, 1);
    }
    let cluster = Cluster::of((0..2).map(|number| fixture::node(number, &metadata)).collect());
    cluster.publish(&metadata);

    let mut reader = tracking_client(&cluster, "OPTIN");
    reader.run("CLIENT CACHING YES");
    let step = reader.session.advance(&reader.node, b"GET key\r\n", &mut Vec::new()).step;
    assert!(matches!(step, Step::Pause), "the node has no lease yet: {step:?}");

    // This write ends the tracking that the first attempt has started.
    cluster.lease();
    cluster.replicate();
    assert!(is_tracked(&mut reader, "key"));

    assert_eq!(reader.request("GET key"), "$1|1|");
    assert!(is_tracked(&mut reader, "key"));
}

#[test]
fn queued_tracking_leaves_no_stale_reads() {
    let remote = key_of(1, 2, 0);
    let script = format!("EVAL \"return redis.call('GET', ARGV[1])\" 0 {remote}");

    for read in [format!("GET {remote}"), script] {
        for mode in ["", "BCAST"] {
            let cluster = Cluster::new(2);
            let mut reader = cluster.client(0, Gateway);
            reader.run("HELLO 3");

            let reply = reader.request(&format!("MULTI\r\nCLIENT TRACKING ON {mode}\r\n{read}\r\nEXEC"));

            assert!(reply.ends_with("*2|+OK|_|>2|$10|invalidate|_|"), "{mode}, {read}: {reply}");
        }
    }
}

#[test]
fn queued_tracking_without_reads_invalidates_nothing() {
    let cluster = Cluster::new(2);
    let remote = key_of(1, 2, 0);
    let mut client = cluster.client(0, Gateway);
    client.run("HELLO 3");

    let reply = client.request(&format!("MULTI\r\nGET {remote}\r\nCLIENT TRACKING ON\r\nSET {remote} 1\r\nEXEC"));

    assert!(reply.ends_with("*3|_|+OK|+OK|"), "{reply}");
}
