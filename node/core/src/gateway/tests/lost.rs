//! Tests of gateway failures and retries: down nodes, moving slots and malformed replies.

use super::*;
use dcache_replication::commit::message::{Status, put_bytes};
use dcache_replication::commit_wait::NOT_CONFIRMED;

/// Like [`open`], but splits a multi-key command into fragments, as zone reads and `INVALIDATE KEY` do.
fn open_split(client: &mut Caller<'_>, args: &[&str]) -> PendingReply {
    let pending_reply = open(client, args);
    let command::Routing::Split(merge) = pending_reply.origin.command.routing else { return pending_reply };

    let mut request = Vec::new();
    encode_request(args, &mut request);
    let plan = |args: Args<'_>| split(&client.node, &client.node.view(), pending_reply.origin, merge, args);
    crate::transaction::with_args(&request, plan).expect("one request").expect("all owners are up")
}

/// Runs a started request to its end, with 10 ms between hops, and returns its reply with `|` for each CRLF.
///
/// A round retries at once after a timeout, and a broken node reports one without any time passing. Under
/// [`Cluster::run_until`], the retry window would therefore never end.
fn finish_in_steps(client: &mut Caller<'_>, pending_reply: PendingReply) -> String {
    let cluster = client.cluster;
    let deadline = client.node.now() + 2 * client.node.failure_timeout().gateway_retry();

    while !pending_reply.is_ready() {
        assert!(client.node.now() < deadline, "the request has outlived its retry window");

        fixture::pass(std::time::Duration::from_millis(10));
        for node in &cluster.nodes {
            node.maintain_rounds(0);
        }
        cluster.hop();
    }

    client.finish(pending_reply)
}

#[test]
fn owner_errors_are_passed_to_client() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let [here, there] = [0, 2].map(|n| key_of(n, 3, 0));
    client.call(&["SET", &there, "text"]);
    assert_eq!(client.call(&["INCR", &there]), "-ERR value is not an integer or out of range\r\n");
    let too_big = "x".repeat(65 << 20);
    assert_eq!(
        client.call(&["MSET", &here, "1", &there, &too_big]),
        "-OOM command not allowed when used memory > 'maxmemory'.\r\n"
    );
    assert_eq!(client.node.stats().errors().get("OOM"), Some(&1));
}

#[test]
fn down_owner_fails_fast_and_is_named() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let [mine, lost, served] = [0, 1, 2].map(|n| key_of(n, 3, 0));
    client.call(&["MSET", &mine, "1", &served, "3"]);
    cluster.carried.set(0);
    take_down(&cluster, 1);
    let down = "-CLUSTERDOWN Hash slot not served: node n2 is down\r\n";
    assert_eq!(client.call(&["GET", &lost]), down);
    assert_eq!(client.call(&["SET", &lost, "2"]), down);
    assert_eq!(client.call(&["MGET", &mine, &lost, &served]), down);
    assert_eq!(client.call(&["MSET", &mine, "x", &lost, "x", &served, "x"]), down);
    assert_eq!(client.call(&["DEL", &mine, &lost]), down);
    assert_eq!(cluster.carried.get(), 0, "nothing was forwarded");
    assert_eq!(client.call(&["MGET", &mine, &served]), "*2\r\n$1\r\n1\r\n$1\r\n3\r\n", "no key was changed");
    assert_eq!(cluster.client(2, ListenerKind::Cluster).call(&["GET", &lost]), down);
}

#[test]
fn cluster_wide_commands_name_the_down_node() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    for n in 0..30 {
        client.call(&["SET", &format!("k{n}"), "v"]);
    }
    take_down(&cluster, 1);
    let expected = "-CLUSTERDOWN Hash slot not served: node n2 is down\r\n";
    assert_eq!(client.call(&["DBSIZE"]), expected);
    assert_eq!(client.call(&["KEYS", "*"]), expected);
    assert!(client.call(&["RANDOMKEY"]).starts_with('$'), "any key will do");

    let (mut cursor, mut seen, mut errors) = (0u64, BTreeSet::new(), Vec::new());
    loop {
        let reply = client.call(&["SCAN", &cursor.to_string(), "COUNT", "1000"]);
        cursor = match reply.strip_prefix("-CLUSTERDOWN node n2 is down: its keys cannot be scanned; ") {
            Some(advice) => {
                errors.push(advice.to_string());
                match advice.split(' ').nth(4).and_then(|cursor| cursor.parse().ok()) {
                    Some(next) => next,
                    None => break,
                }
            }
            None => {
                let (next, keys) = page_of(&reply);
                seen.extend(keys);
                next
            }
        };
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(errors.len(), 1);
    let held: u64 = [0, 2].iter().map(|n| cluster.nodes[*n].items()).sum();
    assert_eq!(seen.len() as u64, held);

    assert_eq!(
        client.call(&["FLUSHDB"]),
        "-CLUSTERDOWN node n2 is down: its keys were skipped, but the command ran on all other nodes\r\n"
    );
    assert_eq!([0, 2].map(|n: usize| cluster.nodes[n].items()), [0, 0]);
    assert_eq!(client.call(&["RANDOMKEY"]), expected, "the missing node may have keys");
}

#[test]
fn forwarding_errors_state_whether_request_ran() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let [mine, there, other] = [0, 1, 2].map(|n| key_of(n, 3, 0));
    let down = "-CLUSTERDOWN Hash slot not served: ";
    let others = "; the command may have run on other nodes\r\n";
    cluster.lease();

    for (error, text) in [
        (ForwardError::Unreachable, format!("{down}node n2 cannot be reached and did not run the request")),
        (ForwardError::LinkLost, format!("{down}the connection to node n2 was lost, outcome unknown")),
        (ForwardError::TimedOut, format!("{down}node n2 did not reply in time, outcome unknown")),
        (
            ForwardError::Overloaded,
            "-TRYAGAIN too many requests are queued for node n2: it did not run this one".into(),
        ),
        (ForwardError::NotOwner, "-TRYAGAIN Hash slot is changing hands: node n2 did not run the request".into()),
    ] {
        cluster.broken.borrow_mut().insert(id(1), error);
        let of_write = match error {
            ForwardError::LinkLost => {
                "-TIMEOUT the write is not confirmed: the connection to node n2 was lost before it replied"
            }
            ForwardError::TimedOut => "-TIMEOUT the write is not confirmed: node n2 did not reply in time",
            _ => &text,
        };

        let errors_before = client.node.traffic().forward_errors;
        assert_eq!(client.call(&["SET", &there, "v"]), format!("{of_write}\r\n"));
        assert_eq!(client.call(&["GET", &there]), format!("{text}\r\n"));
        assert_eq!(client.call(&["INVALIDATE", "KEY", &mine, &there, &other]), format!("{of_write}{others}"));
        assert_eq!(client.call(&["SCRIPT", "EXISTS", "0"]), format!("{text}\r\n"));
        assert_eq!(client.node.traffic().forward_errors - errors_before, 4);

        // A round that one node has not run takes effect on no other node.
        if matches!(error, ForwardError::LinkLost | ForwardError::TimedOut) {
            // With two other nodes, a write commits only after both have replied, so its outcome is known.
            for args in [
                vec!["MGET", &mine, &there],
                vec!["MGET", &mine, &there, &other],
                vec!["EXISTS", &mine, &there, &other],
                vec!["DBSIZE"],
                vec!["MSET", &mine, "v", &there, "v", &other, "v"],
            ] {
                let pending_reply = client.start(&args);
                let reply = finish_in_steps(&mut client, pending_reply);

                assert!(reply.starts_with(down) && reply.contains("node n2"), "{error:?} {args:?}: {reply}");
                assert_eq!(reply.matches('|').count(), 1, "{error:?} {args:?}: only the error is sent: {reply}");
                assert!(!reply.contains("may have run"), "{error:?} {args:?}: {reply}");
            }
        } else {
            assert_eq!(client.call(&["MGET", &mine, &there, &other]), format!("{text}\r\n"));
            assert_eq!(client.call(&["MSET", &mine, "v", &there, "v", &other, "v"]), format!("{text}\r\n"));
        }
        assert_eq!(client.call(&["EXISTS", &mine, &other]), ":0\r\n", "{error:?}");
    }

    cluster.broken.borrow_mut().clear();
    assert_eq!(client.call(&["MGET", &mine, &there]), "*2\r\n$-1\r\n$-1\r\n");
}

/// The only other node of a round commits in the first step, so the gateway cannot tell a lost request from a lost reply.
#[test]
fn unanswered_commit_is_reported_as_unconfirmed() {
    let [mine, there] = [0, 1].map(|n| key_of(n, 3, 0));
    let unconfirmed = "-TIMEOUT the write is not confirmed: node n2 did not reply, \
                       and its part of the transaction may be missing or be the only one|";

    for error in [ForwardError::LinkLost, ForwardError::TimedOut] {
        for (has_arrived, values) in [(false, "*2|$-1|$-1|"), (true, "*2|$1|v|$1|v|")] {
            let cluster = Cluster::new(3);
            let mut client = gateway(&cluster);
            cluster.lease();

            let pending_reply = client.start(&["MSET", &mine, "v", &there, "v"]);
            let calls = client.node.poll_rounds(0);
            let [call] = &calls[..] else { panic!("expected one call: {calls:?}") };
            if has_arrived {
                cluster.carry(&call.sub_request).expect("the owner replies");
            }
            call.settle(Err(error));
            cluster.broken.borrow_mut().insert(id(1), error);

            assert_eq!(finish_in_steps(&mut client, pending_reply), unconfirmed, "{error:?}");
            assert_eq!(cluster.nodes[1].items(), u64::from(has_arrived), "{error:?}");

            // Once the owner answers again, the gateway's part follows the owner's.
            cluster.broken.borrow_mut().clear();
            cluster.run_until(|| !client.node.has_open_rounds(0));
            assert_eq!(client.request(&format!("MGET {mine} {there}")), values, "{error:?}");
        }
    }
}

#[test]
fn request_follows_moved_slot() {
    for to in [0, 2] {
        let cluster = Cluster::new(3);
        let mut client = gateway(&cluster);
        let key = key_of(1, 3, 0);
        let pending_reply = open(&mut client, &["SET", &key, "v"]);
        assert!(!pending_reply.barrier);
        cluster.publish(&moved(to));
        let replies: Vec<_> = pending_reply.sub_requests.iter().map(|sub_request| cluster.carry(sub_request)).collect();
        assert_eq!(replies, [Err(ForwardError::NotOwner)]);
        let mut out = Vec::new();
        match pending_reply.finish(&client.node, replies, &mut out) {
            ReplyOutcome::Done(..) => assert_eq!(to, 0, "the request runs locally if this node now owns the slot"),
            ReplyOutcome::Again(again) => {
                assert!(again.barrier);
                assert_eq!(again.sub_requests[0].to, id(2));
                cluster.finish(&client.node, again, &mut out);
            }
            ReplyOutcome::Wait(_) | ReplyOutcome::HangUp => panic!("SET neither blocks nor closes the connection"),
        }
        assert_eq!(out, b"+OK\r\n");
        assert_eq!(client.call(&["GET", &key]), "$1\r\nv\r\n");
    }
}

#[test]
fn rejected_request_is_retried_until_window_ends() {
    let cluster = Cluster::new(3);
    let client = gateway(&cluster);
    let key = key_of(1, 3, 0);
    let text = |out: &[u8]| String::from_utf8_lossy(out).into_owned();
    let mut out = Vec::new();
    let again = |pending_reply: PendingReply, error: ForwardError, out: &mut Vec<u8>| match pending_reply.finish(
        &client.node,
        vec![Err(error)],
        out,
    ) {
        ReplyOutcome::Again(again) => Some(again),
        ReplyOutcome::Done(..) | ReplyOutcome::Wait(_) | ReplyOutcome::HangUp => None,
    };
    let pending_reply = open(&mut cluster.client(0, ListenerKind::Gateway), &["SET", &key, "v"]);
    let pending_reply =
        again(pending_reply, ForwardError::NotOwner, &mut out).expect("a request that did not run is retried");
    assert_eq!((pending_reply.delay, pending_reply.barrier), (RETRY_INTERVAL, true));
    cluster.publish(&moved(2));
    let pending_reply = again(pending_reply, ForwardError::NotOwner, &mut out).expect("a second retry");
    assert_eq!(
        (pending_reply.delay, pending_reply.sub_requests[0].to),
        (std::time::Duration::ZERO, id(2)),
        "a newer view skips the retry delay"
    );
    fixture::pass(dcache_protocol::FailureTimeout::DEFAULT.gateway_retry());
    assert!(again(pending_reply, ForwardError::NotOwner, &mut out).is_none());
    assert_eq!(text(&out), "-TRYAGAIN Hash slot is changing hands: node n3 did not run the request\r\n");
}

/// Moves node 1's partitions to node 0, which cannot serve them yet because it has no lease.
fn promised_to_me(cluster: &Cluster) {
    let mut metadata = moved(0);
    let all = NamespaceSpec { consistency: Consistency::Strong, ..NamespaceSpec::default_namespace() };
    metadata.namespaces.insert(all.name.clone(), all);
    for partition in metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(0))) {
        *partition = fixture::copied(0, 2);
    }
    cluster.publish(&metadata);
}

#[test]
fn retry_waits_until_local_node_serves_slot() {
    let (mine, theirs) = (key_of(1, 3, 0), key_of(2, 3, 0));
    let lines = [
        (vec!["SET", &mine, "v"], "+OK\r\n"),
        (vec!["GET", &mine], "$-1\r\n"),
        (vec!["MSET", &mine, "v", &theirs, "w"], "+OK\r\n"),
        (vec!["MGET", &theirs, &mine], "*2\r\n$-1\r\n$-1\r\n"),
    ];
    for (line, reply) in lines {
        let cluster = Cluster::new(3);
        let client = gateway(&cluster);
        let mut out = Vec::new();
        let mut pending_reply = open_split(&mut cluster.client(0, ListenerKind::Gateway), &line);
        promised_to_me(&cluster);
        for attempt in 0..3 {
            let replies: Vec<_> =
                pending_reply.sub_requests.iter().map(|sub_request| cluster.carry(sub_request)).collect();
            pending_reply = match pending_reply.finish(&client.node, replies, &mut out) {
                ReplyOutcome::Again(again) => again,
                _ => panic!("{line:?}, attempt {attempt}: {}", String::from_utf8_lossy(&out)),
            };
            assert!(pending_reply.barrier, "{line:?}");
            assert!(attempt == 0 || pending_reply.delay == RETRY_INTERVAL, "{line:?}: the view has not changed");
        }
        fixture::lease(&client.node);
        client.node.replicator().tick_replicas(0, 1, &|| false, &|| false);
        assert!(cluster.finish(&client.node, pending_reply, &mut out).is_none());
        assert_eq!(String::from_utf8_lossy(&out), reply, "{line:?}");
    }
}

#[test]
fn round_waits_until_local_node_serves_slot() {
    let [mine, theirs] = [1, 2].map(|n| key_of(n, 3, 0));
    for (line, reply) in
        [(vec!["MSET", &mine, "v", &theirs, "w"], "+OK|"), (vec!["MGET", &theirs, &mine], "*2|$-1|$-1|")]
    {
        let cluster = Cluster::new(3);
        let mut client = gateway(&cluster);
        let pending_reply = client.start(&line);
        let job = Arc::clone(pending_reply.job().expect("a job"));
        promised_to_me(&cluster);

        let until = client.node.now() + 3 * RETRY_INTERVAL;
        cluster.run_until(|| client.node.now() >= until);
        assert!(!job.reply.is_settled(), "{line:?}");

        cluster.lease();
        cluster.run_until(|| {
            cluster.replicate();
            job.reply.is_settled()
        });
        assert_eq!(client.finish(pending_reply), reply, "{line:?}");
    }
}

#[test]
fn memcached_retry_waits_until_local_node_serves_slot() {
    let (mine, theirs) = (key_of(1, 3, 0), key_of(2, 3, 0));
    let lines = [
        (format!("set {mine} 0 0 1\r\nv\r\n"), "STORED\r\n"),
        (format!("get {mine} {theirs}\r\n"), "END\r\n"),
        (format!("get {theirs} {mine}\r\n"), "END\r\n"),
    ];
    for (line, reply) in lines {
        // Plan the request both before and after the slot moves to this node.
        for is_before in [true, false] {
            let cluster = Cluster::new(3);
            let mut client = cluster.client(0, ListenerKind::Memcached);
            if !is_before {
                promised_to_me(&cluster);
            }
            let mut out = Vec::new();
            let pending_reply = match client.session.advance(&client.node, line.as_bytes(), &mut out).step {
                Step::Forward(pending_reply) => Some(pending_reply),
                // Nothing ran, so the same input is sent again below.
                Step::Pause if !is_before => None,
                other => panic!("{line:?}: {other:?} {}", String::from_utf8_lossy(&out)),
            };
            if is_before {
                promised_to_me(&cluster);
            }
            let pending_reply = pending_reply.map(|pending_reply| {
                let replies: Vec<_> =
                    pending_reply.sub_requests.iter().map(|sub_request| cluster.carry(sub_request)).collect();
                match pending_reply.finish(&client.node, replies, &mut out) {
                    ReplyOutcome::Again(again) => again,
                    _ => panic!("{line:?}: {}", String::from_utf8_lossy(&out)),
                }
            });
            fixture::lease(&client.node);
            client.node.replicator().tick_replicas(0, 1, &|| false, &|| false);
            match pending_reply {
                Some(pending_reply) => assert!(cluster.finish(&client.node, pending_reply, &mut out).is_none()),
                None => out = client.send(line.as_bytes()),
            }
            assert_eq!(String::from_utf8_lossy(&out), reply, "{line:?}");
        }
    }
}

/// Returns metadata in which every partition has a replica on the next node.
fn replicated() -> dcache_cluster::metadata::Metadata {
    let mut metadata = fixture::metadata(3);
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    for partition in metadata.table.iter_mut() {
        let next = (0..3).find(|number| partition.holder() == Some(id(*number))).map(|number| id((number + 1) % 3));
        partition.replicas.extend(next);
    }
    metadata
}

#[test]
fn failover_repeats_only_ordinary_reads() {
    for replicas in [false, true] {
        let cluster = Cluster::new(3);
        let mut metadata = if replicas { replicated() } else { fixture::metadata(3) };
        let strong = NamespaceSpec {
            name: "strong".into(),
            matches: Some(Match::Prefix("s:".into())),
            consistency: Consistency::Strong,
            ..NamespaceSpec::default_namespace()
        };
        metadata.namespaces.insert("strong".into(), strong);
        metadata.epoch = Epoch(metadata.epoch.0 + 10);
        cluster.publish(&metadata);
        let client = gateway(&cluster);
        let key = key_of(1, 3, 0);
        // The hash tag puts this key in the same slot as `key`.
        let strong = format!("s:{{{key}}}");
        let retries = |args: &str, error: ForwardError| {
            let args: Vec<&str> = args.split(' ').collect();
            let pending_reply = open(&mut cluster.client(0, ListenerKind::Gateway), &args);
            matches!(pending_reply.finish(&client.node, vec![Err(error)], &mut Vec::new()), ReplyOutcome::Again(_))
        };
        for (request, may_run_twice) in [
            (format!("GET {key}"), true),
            (format!("GET {strong}"), true),
            (format!("HGETALL {key}"), true),
            (format!("HMGET {key} a b"), true),
            (format!("SRANDMEMBER {key} 10"), true),
            (format!("SRANDMEMBER {key} -10"), false),
            (format!("HRANDFIELD {key} -10 WITHVALUES"), false),
            (format!("HMGET {key} a a"), false),
            (format!("MGET {key} {key}"), false),
            (format!("SORT_RO {key}"), false),
            (format!("SET {key} v"), false),
            (format!("SET {key} v PX 1000"), false),
            (format!("SETEX {key} 10 v"), false),
            (format!("SET {strong} v"), false),
            (format!("SET {key} v NX"), false),
            (format!("SET {key} v GET"), false),
            (format!("SET {key} v EX 10 NX"), false),
            (format!("INCR {key}"), false),
            (format!("APPEND {key} v"), false),
            (format!("DEL {key}"), false),
            (format!("EVAL return(1) 1 {key}"), false),
            (format!("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 {key}"), false),
            (format!("FCALL name 1 {key}"), false),
            (format!("EVAL_RO return(1) 1 {key}"), false),
        ] {
            assert_eq!(retries(&request, ForwardError::Unreachable), replicas, "{request}");
            assert!(!retries(&request, ForwardError::Overloaded), "{request}");
            for error in [ForwardError::LinkLost, ForwardError::TimedOut] {
                assert_eq!(retries(&request, error), replicas && may_run_twice, "{request}");
            }
        }
    }
}

#[test]
fn failed_repeat_does_not_deny_the_first_attempt() {
    for last in [ForwardError::Unreachable, ForwardError::NotOwner, ForwardError::Overloaded] {
        let cluster = Cluster::new(3);
        cluster.publish(&replicated());
        let mut client = gateway(&cluster);
        let mut out = Vec::new();

        let first = open(&mut client, &["GET", &key_of(1, 3, 0)]);
        let outcome = first.finish(&client.node, vec![Err(ForwardError::LinkLost)], &mut out);
        let ReplyOutcome::Again(repeat) = outcome else { panic!("{outcome:?}") };
        fixture::pass(client.node.failure_timeout().gateway_retry());
        repeat.finish(&client.node, vec![Err(last)], &mut out);

        assert_eq!(out, format!("-{}\r\n", failed_repeat()).as_bytes(), "{last:?}");
    }
}

#[test]
fn repeated_read_never_follows_a_write_to_its_key() {
    let key = key_of(1, 3, 0);
    let other = key_of(1, 3, 1);
    for (later, is_repeated) in [
        (vec!["GET", &key], true),
        (vec!["SET", &other, "later"], true),
        (vec!["SET", &key, "later"], false),
        (vec!["DEL", &other, &key], false),
        (vec!["EVAL", "return 1", "1", &other], false),
    ] {
        let cluster = Cluster::new(3);
        cluster.publish(&replicated());
        let mut client = gateway(&cluster);

        let read = open(&mut client, &["GET", &key]);
        let _later = open(&mut client, &later);
        let outcome = read.finish(&client.node, vec![Err(ForwardError::LinkLost)], &mut Vec::new());
        assert_eq!(matches!(outcome, ReplyOutcome::Again(_)), is_repeated, "{later:?}");
    }
}

#[test]
fn lost_pipeline_repeats_only_its_trailing_reads() {
    let cluster = Cluster::new(3);
    cluster.publish(&replicated());
    let mut client = gateway(&cluster);
    let key = key_of(1, 3, 0);
    let input = format!("GET {key}\r\nSET {key} 1\r\nSET {key} 2\r\nGET {key}\r\n");

    let step = client.session.advance(&client.node, input.as_bytes(), &mut Vec::new()).step;
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    cluster.broken.borrow_mut().insert(id(1), ForwardError::LinkLost);
    assert_eq!(client.finish(*pending_reply), "");
    cluster.broken.borrow_mut().clear();

    let replies = String::from_utf8(client.send(input.as_bytes())).expect("text");
    let codes: Vec<&str> = replies.lines().filter_map(|reply| reply.split(' ').next()).collect();
    assert_eq!(codes, ["-CLUSTERDOWN", "-TIMEOUT", "-TIMEOUT", "$-1"]);
}

#[test]
fn round_does_not_repeat_an_amplified_read() {
    let cluster = Cluster::new(3);
    cluster.publish(&replicated());
    let mut client = gateway(&cluster);
    let [there, other] = [1, 2].map(|node| key_of(node, 3, 0));

    cluster.broken.borrow_mut().insert(id(1), ForwardError::LinkLost);
    let pending_reply = client.start(&["MGET", &there, &there, &other]);
    let reply = finish_in_steps(&mut client, pending_reply);
    assert_eq!(reply, format!("-{}|", crate::round::retry::not_repeated()));
}

#[test]
fn unanswered_flush_is_not_repeated() {
    let cluster = Cluster::new(3);
    let mut metadata = fixture::metadata(3);
    for partition in metadata.table.iter_mut() {
        *partition = fixture::copied(1, 2);
    }
    cluster.publish(&metadata);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let mut out = Vec::new();

    let step = client.session.advance(&client.node, b"flush_all\r\n", &mut out).step;
    let Step::Forward(first) = step else { panic!("{step:?}") };
    let outcome = first.finish(&client.node, vec![Err(ForwardError::LinkLost)], &mut out);

    assert!(matches!(outcome, ReplyOutcome::Done(..)), "{outcome:?}");
    assert!(out.starts_with(b"SERVER_ERROR TIMEOUT "), "{}", String::from_utf8_lossy(&out));
}

#[test]
fn unknown_outcome_of_script_or_transaction_hangs_up() {
    let cluster = Cluster::new(3);
    let key = key_of(1, 3, 0);
    let hangs_up = |queued: &[&str], args: &[&str], reply: Result<Vec<u8>, ForwardError>| {
        let mut client = gateway(&cluster);
        for line in queued {
            client.run(line);
        }

        let mut out = Vec::new();
        let outcome = open(&mut client, args).finish(&client.node, vec![reply], &mut out);
        let hangs_up = matches!(outcome, ReplyOutcome::HangUp);
        assert_eq!(out.is_empty(), hangs_up, "{args:?}");
        hangs_up
    };

    let incr = format!("INCR {key}");
    let eval = ["EVAL", "return 1", "1", &key];
    for reply in [Err(ForwardError::LinkLost), Err(ForwardError::TimedOut), Ok(NOT_CONFIRMED.to_vec())] {
        assert!(hangs_up(&[], &eval, reply.clone()));
        assert!(hangs_up(&[], &["FCALL", "name", "1", &key], reply.clone()));
        assert!(hangs_up(&["MULTI", &incr], &["EXEC"], reply.clone()));
        assert!(hangs_up(&["MULTI", &incr, "PING"], &["EXEC"], reply.clone()));
        assert!(!hangs_up(&[], &["INCR", &key], reply));
    }

    assert!(!hangs_up(&[], &eval, Err(ForwardError::Unreachable)));
    assert!(!hangs_up(&[], &eval, Ok(b"-TIMEOUT of the script's own\r\n".to_vec())));
}

#[test]
fn own_session_gets_error_for_unknown_outcome() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    client.session = crate::session::Session::of_node(&client.node, 0, Arc::new(|| {}));
    cluster.broken.borrow_mut().insert(id(1), ForwardError::LinkLost);

    let reply = client.call(&["EVAL", "return 1", "1", &key_of(1, 3, 0)]);
    assert!(reply.starts_with("-TIMEOUT the write is not confirmed"), "{reply}");
}

#[test]
fn split_request_retries_only_moved_keys() {
    for to in [0, 2] {
        let cluster = Cluster::new(3);
        cluster.lease();
        let mut client = gateway(&cluster);
        let keys: Vec<String> = (0..6).map(|n| key_of(n % 3, 3, n)).collect();
        let mut request = vec!["INVALIDATE", "KEY"];
        request.extend(keys.iter().map(String::as_str));

        let pending_reply = open(&mut client, &request);
        cluster.publish(&moved(to));
        for key in keys.iter().filter(|key| ![&keys[0], &keys[3]].contains(key)) {
            gateway(&cluster).call(&["SET", key, "v"]);
        }
        let first = pending_reply.sub_requests.clone();
        let replies: Vec<_> = first.iter().map(|sub_request| cluster.carry(sub_request)).collect();
        assert_eq!(replies.iter().filter(|reply| reply.is_err()).count(), 1);

        let mut out = Vec::new();
        let ReplyOutcome::Again(again) = pending_reply.finish(&client.node, replies, &mut out) else {
            panic!("{out:?}")
        };
        for sent in &first {
            let is_resent = again.sub_requests.iter().any(|next| next.request == sent.request);
            assert_eq!(is_resent, sent.to == id(1) && to == 2, "to node {to}: {sent:?}");
        }

        cluster.finish(&client.node, again, &mut out);
        assert_eq!(out, b"+OK\r\n");
        assert!(cluster.nodes.iter().all(|node| node.items() == 0));
    }
}

#[test]
fn round_follows_moved_keys() {
    for to in [0, 2] {
        let cluster = Cluster::new(3);
        let mut client = gateway(&cluster);
        let [a, b, c] = [0, 1, 2].map(|n| key_of(n, 3, 0));

        let pending_reply = client.start(&["MSET", &a, "1", &b, "2", &c, "3"]);
        for call in client.node.poll_rounds(0) {
            cluster.publish(&moved(to));
            call.settle(cluster.carry(&call.sub_request));
        }

        assert_eq!(client.finish(pending_reply), "+OK|");
        assert_eq!(client.request(&format!("MGET {a} {b} {c}")), "*3|$1|1|$1|2|$1|3|");
    }
}

#[test]
fn peer_request_runs_only_if_all_keys_are_local() {
    let cluster = Cluster::new(2);
    let node = &cluster.nodes[0];
    let [mine, other] = [0, 1].map(|n| key_of(n, 2, 0));
    let serve = |args: &[&str]| {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        let mut out = Vec::new();
        let header = DataHeader::default();
        let status = match node.serve_peer(0, header, &request, &mut out, &mut Vec::new()) {
            Served::Now(status) => Some(status),
            Served::Later(_) => None,
        };
        (status, String::from_utf8(out).expect("text"))
    };

    let replied = Some(DataStatus::Replied);

    assert_eq!(serve(&["MSET", &other, "2"]), (Some(DataStatus::NotOwner), String::new()));
    assert_eq!(serve(&["MSET", &mine, "1", &other, "2"]), (None, String::new()), "it needs a round");
    assert_eq!(serve(&["GET", &mine]), (replied, "$-1\r\n".into()), "nothing ran");
    assert_eq!(serve(&["SET", &mine, "1"]), (replied, "+OK\r\n".into()));
    let (status, reply) = serve(&["CLIENT", "SETNAME", "a"]);
    assert_eq!(status, replied);
    assert!(reply.starts_with("-ERR 'client|setname' runs on the node that receives it"), "{reply}");
    assert_eq!(serve(&["NOSUCH"]).0, replied);

    let mut request = Vec::new();
    encode_request(&["MSET", &mine, "1", &other, "2"], &mut request);
    let reply = cluster.carry(&SubRequest::new(id(0), RequestContext::default(), request));
    assert_eq!(reply, Ok(b"+OK\r\n".to_vec()));
    assert!(cluster.nodes.iter().all(|node| node.items() == 1), "the round writes each key on its owner");
}

#[test]
fn malformed_frame_does_not_affect_next_request() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let serve = |request: &[u8]| {
        let mut out = Vec::new();
        let header = DataHeader::default();
        let served = node.serve_peer(0, header, request, &mut out, &mut Vec::new());
        assert!(matches!(served, Served::Now(DataStatus::Replied)), "{served:?}");
        String::from_utf8(out).expect("text")
    };
    let one = "-ERR Protocol error: a forwarded frame must contain exactly one request\r\n";
    for (frame, reply) in [
        (&b""[..], one),
        (b"*1\r\n$4\r\nDBS", one),
        (b"*1\r\n$6\r\nDBSIZE\r\n*1\r\n$6\r\nDBSIZE\r\n", one),
        (b"*1\r\n:6\r\n", "-ERR Protocol error: expected '$', got ':'\r\n"),
    ] {
        assert_eq!(serve(frame), reply);
        assert_eq!(serve(b"*1\r\n$6\r\nDBSIZE\r\n"), ":0\r\n");
    }
}

#[test]
fn malformed_peer_reply_returns_error() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let [mine, there] = [0, 1].map(|n| key_of(n, 3, 0));
    for expected in [&b""[..], b"*1\r\n", b"*2\r\n$1\r\na", b"$1\r\nx\r\n", b"*99999999\r\n", b"+"] {
        for gather in [dcache_commands::Gather::Sum, dcache_commands::Gather::Concat] {
            let merged =
                merge::gathered(&client.node, gather, &[expected.to_vec()], Default::default(), &mut Vec::new());
            assert_eq!(merged, Err(merge::malformed()), "{gather:?} {expected:?}");
        }

        for args in [vec!["MGET", &mine, &there], vec!["DEL", &mine, &there]] {
            let pending_reply = open_split(&mut client, &args);
            let replies = pending_reply.sub_requests.iter().map(|_| Ok(expected.to_vec())).collect();
            let mut out = Vec::new();
            assert!(matches!(pending_reply.finish(&client.node, replies, &mut out), ReplyOutcome::Done(..)));
            assert!(out.starts_with(b"-ERR malformed reply from another node"), "{args:?} {expected:?}");
        }
    }
    let cursor = Cursor::at(dcache_protocol::slot_of(there.as_bytes()).number()).encode().to_string();
    for expected in [
        &b""[..],
        b"*2\r\n$1\r\n0\r\n",
        b"*2\r\n$13\r\n1099511627776\r\n*0\r\n",
        b"*2\r\n:0\r\n*0\r\n",
        b"*1\r\n*0\r\n",
    ] {
        let pending_reply = open(&mut client, &["SCAN", &cursor]);
        let mut out = Vec::new();
        assert!(matches!(
            pending_reply.finish(&client.node, vec![Ok(expected.to_vec())], &mut out),
            ReplyOutcome::Done(..)
        ));
        assert!(out.starts_with(b"-ERR malformed reply from another node"), "{expected:?}");
    }
    let pending_reply = open_split(&mut client, &["MGET", &mine, &there]);
    let mut out = Vec::new();
    assert!(
        matches!(pending_reply.finish(&client.node, Vec::new(), &mut out), ReplyOutcome::Done(..)),
        "too few replies"
    );
    assert!(out.starts_with(b"-CLUSTERDOWN"));
}

#[test]
fn malformed_batch_reply_repeats_the_read() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let [mine, there] = [0, 1].map(|n| key_of(n, 3, 0));

    for (command, expected) in [("MGET", "*2|$-1|$-1|"), ("EXISTS", ":0|")] {
        for malformed in [&b"*1\r\n"[..], b"*2\r\n$1\r\na", b"$1\r\nx\r\n", b"*99999999\r\n", b"+"] {
            let mut response = Vec::new();
            put_bytes(malformed, &mut response);
            Status::Ran(u32::MAX).encode(&mut response);

            let pending_reply = client.start(&[command, &mine, &there]);
            for call in (0..3).flat_map(|_| client.node.poll_rounds(0)) {
                call.settle(Ok(response.clone()));
            }

            assert_eq!(client.finish(pending_reply), expected, "{command} {malformed:?}");
        }
    }
}

#[test]
fn unassigned_slot_returns_clusterdown() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    node.publish(Arc::new(dcache_cluster::metadata::Metadata::empty()), None);
    let unassigned = "-CLUSTERDOWN Hash slot not served: it has no owner yet\r\n";
    assert_eq!(gateway(&cluster).call(&["GET", "k"]), unassigned);
    assert_eq!(cluster.client(0, ListenerKind::Cluster).call(&["GET", "k"]), unassigned);
    assert_eq!(gateway(&cluster).call(&["DBSIZE"]), ":0\r\n");
    assert_eq!(gateway(&cluster).call(&["SCAN", "0"]), "*2\r\n$1\r\n0\r\n*0\r\n");
    assert!(!node.is_serving());
}
