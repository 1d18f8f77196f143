//! Tests of all-node requests while slots are moving.

use super::*;

/// Returns three nodes with 30 keys.
fn filled() -> Cluster {
    let cluster = Cluster::new(3);
    for n in 0..30 {
        assert_eq!(gateway(&cluster).call(&["SET", &format!("k{n}"), "v"]), "+OK\r\n");
    }
    cluster
}

#[test]
fn nodes_with_stale_epoch_are_retried() {
    for request in [&["DBSIZE"][..], &["KEYS", "*"], &["SCAN", "0", "COUNT", "1000"], &["FLUSHALL"]] {
        let cluster = filled();
        let mut client = gateway(&cluster);
        let kept: u64 = [0, 2].iter().map(|n| cluster.nodes[*n].items()).sum();

        // Only the gateway has the new metadata.
        let metadata = moved(2);
        cluster.nodes[0].publish(Arc::new(metadata.clone()), None);
        let mut pending_reply = open(&mut client, request);
        let mut out = Vec::new();

        if let Some(job) = pending_reply.job() {
            client.node.submit(0, job, Arc::new(|| {}));
            while cluster.hop() {}
            assert!(!job.reply.is_settled(), "{request:?}");

            cluster.publish(&metadata);
            cluster.run_until(|| job.reply.is_settled());
        } else {
            let replies: Vec<_> = pending_reply.sub_requests.iter().map(|it| cluster.carry(it)).collect();
            assert_eq!(replies, [Err(ForwardError::NotOwner)]);

            let ReplyOutcome::Again(again) = pending_reply.finish(&client.node, replies, &mut out) else { panic!() };
            assert!(again.delay > std::time::Duration::ZERO);
            cluster.publish(&metadata);
            pending_reply = again;
        }
        cluster.finish(&client.node, pending_reply, &mut out);

        let reply = String::from_utf8(out).expect("text");
        let counted = match request[0] {
            "DBSIZE" => reply[1..].trim().parse().expect("a number"),
            "KEYS" => value_of(&reply).as_slice().expect("keys").len(),
            "SCAN" => page_of(&reply).1.len(),
            _ => usize::try_from(kept).expect("few") * usize::from(reply == "+OK\r\n"),
        };
        assert_eq!(counted as u64, kept, "{request:?}: {reply}");
    }
}

#[test]
fn epoch_change_matters_only_before_an_owner_runs() {
    let cluster = filled();
    let kept: u64 = [0, 2].iter().map(|n| cluster.nodes[*n].items()).sum();
    let [mut early, mut late] = [(); 2].map(|()| gateway(&cluster));
    fixture::pass(std::time::Duration::from_millis(10));

    let has_run = early.start(&["DBSIZE"]);
    cluster.hop();
    let is_sent = late.start(&["DBSIZE"]);
    cluster.poll_rounds();
    cluster.publish(&moved(2));

    cluster.run_until(|| has_run.is_ready() && is_sent.is_ready());
    assert_eq!(early.finish(has_run), ":30|");
    assert_eq!(late.finish(is_sent), format!(":{kept}|"));
}

#[test]
fn unserved_slots_are_reported_not_silently_skipped() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let mut metadata = fixture::metadata(3);
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    // The node has restarted and is not serving the partitions of its previous process yet.
    for partition in metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(1))) {
        partition.primary = None;
    }
    cluster.publish(&metadata);
    let why = "node n2 does not serve all its slots yet";
    assert_eq!(client.call(&["DBSIZE"]), format!("-CLUSTERDOWN Hash slot not served: {why}\r\n"));
    assert_eq!(
        client.call(&["FLUSHALL"]),
        format!("-CLUSTERDOWN {why}: its keys were skipped, but the command ran on all other nodes\r\n")
    );
    assert!(client.call(&["RANDOMKEY"]).starts_with("$-1"), "the other nodes have no keys");
}

#[test]
fn memcached_flush_succeeds_only_when_all_nodes_flush() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    cluster.nodes[0].publish(Arc::new(moved(2)), None);
    assert!(client.memcached("flush_all|").starts_with("SERVER_ERROR TRYAGAIN Hash slot is changing hands"));
    cluster.publish(&moved(2));
    assert_eq!(client.memcached("flush_all|"), "OK|");
    let Step::Forward(pending_reply) = client.session.advance(&client.node, b"flush_all\r\n", &mut Vec::new()).step
    else {
        panic!("other nodes have keys too")
    };
    assert!(pending_reply.barrier, "later writes must not overtake the flush");
}

#[test]
fn flush_is_refused_after_losing_a_partition() {
    for requests in [&["FLUSHALL"][..], &["MULTI", "FLUSHALL", "EXEC"]] {
        let cluster = Cluster::new(3);
        let mut client = gateway(&cluster);

        // Only the old owner knows of the move, so neither node would flush the moved partitions.
        let metadata = moved(0);
        cluster.nodes[1].publish(Arc::new(metadata.clone()), None);
        let replies: Vec<String> = requests.iter().map(|request| client.call(&[request])).collect();
        let reply = replies.last().expect("a reply");
        assert!(reply.contains("-TRYAGAIN"), "{replies:?}");

        cluster.publish(&metadata);
        assert_eq!(client.call(&["FLUSHALL"]), "+OK\r\n");
    }
}

#[test]
fn count_is_refused_after_gaining_a_partition() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);

    // Only the new owner knows of the move, so two nodes would count the moved partitions.
    cluster.nodes[2].publish(Arc::new(moved(2)), None);
    assert!(client.call(&["DBSIZE"]).starts_with("-TRYAGAIN"));

    cluster.publish(&moved(2));
    assert_eq!(client.call(&["DBSIZE"]), ":0\r\n");
}

#[test]
fn later_epoch_with_the_same_partitions_is_accepted() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);

    let mut metadata = fixture::metadata(3);
    metadata.epoch.0 += 1;
    cluster.nodes[2].publish(Arc::new(metadata), None);

    assert_eq!(client.call(&["FLUSHALL"]), "+OK\r\n");
}

#[test]
fn failed_write_reports_that_its_local_part_ran() {
    let [mine, there] = [0, 1].map(|n| key_of(n, 2, 0));
    let cluster = Cluster::new(2);
    let mut client = gateway(&cluster);
    cluster.lease();
    client.call(&["SET", &mine, "v"]);
    cluster.broken.borrow_mut().insert(id(1), ForwardError::Unreachable);

    let reply = client.call(&["FLUSHDB"]);
    assert_eq!(cluster.nodes[0].items(), 1, "a flush runs everywhere or nowhere");
    assert!(reply.ends_with("did not run the request\r\n"), "{reply}");

    let reply = client.call(&["INVALIDATE", "KEY", &mine, &there]);
    assert_eq!(cluster.nodes[0].items(), 0);
    assert!(reply.ends_with("; the command may have run on other nodes\r\n"), "{reply}");
}

#[test]
fn refused_flush_reports_that_other_nodes_flushed() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    take_down(&cluster, 2);
    let pending_reply = open(&mut client, &["FLUSHDB"]);

    let mut out = Vec::new();
    pending_reply.finish(&client.node, vec![Ok(b"-CLUSTERDOWN no lease\r\n".to_vec())], &mut out);

    let reply = String::from_utf8_lossy(&out);
    assert!(reply.starts_with("-CLUSTERDOWN node n3 is down: its keys were skipped"), "{reply}");
}

#[test]
fn failed_deletion_reports_that_its_local_part_ran() {
    let [mine, there] = [0, 1].map(|n| key_of(n, 3, 0));
    let cases = [
        (Ok(b"-NOREPLICAS too few\r\n".to_vec()), "-NOREPLICAS too few"),
        (Err(ForwardError::NotOwner), "-CLUSTERDOWN Hash slot not served: node n2 is down"),
    ];

    for (reply, error) in cases {
        let cluster = Cluster::new(3);
        let mut client = gateway(&cluster);
        cluster.lease();
        let pending_reply = open(&mut client, &["INVALIDATE", "KEY", &mine, &there]);
        take_down(&cluster, 1);

        let mut out = Vec::new();
        pending_reply.finish(&client.node, vec![reply], &mut out);

        assert_eq!(String::from_utf8_lossy(&out), format!("{error}; the command may have run on other nodes\r\n"));
    }
}

#[test]
fn flush_that_no_node_ran_keeps_its_error() {
    let cluster = Cluster::new(3);

    assert_eq!(gateway(&cluster).call(&["FLUSHDB", "SOON"]), "-ERR syntax error\r\n");
}

#[test]
fn memcached_reports_partial_run_only_for_several_keys() {
    const SUFFIX: &str = "; the command may have run on other nodes|";
    let [mine, there] = [0, 1].map(|n| key_of(n, 2, 0));
    let cluster = Cluster::new(2);
    let mut client = cluster.client(0, ListenerKind::Memcached);

    // An error about one key leaves the rest of the response intact.
    gateway(&cluster).call(&["LPUSH", &mine, "element"]);
    let reply = client.memcached(&format!("gat 0 {mine} {there}|"));
    assert!(reply.starts_with("SERVER_ERROR ") && reply.ends_with("|END|"), "{reply}");

    cluster.broken.borrow_mut().insert(id(1), ForwardError::Unreachable);
    let error = client.memcached(&format!("touch {there} 0|"));
    assert!(error.ends_with("did not run the request|"), "{error}");
    assert_eq!(client.memcached(&format!("gat 0 {mine} {there}|")), error.replace('|', SUFFIX));
}
