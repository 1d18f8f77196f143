//! Tests of the order in which one client's requests take effect across nodes, whether they arrive one at a time or as
//! a pipeline. `round/tests.rs` covers the rounds that run pipelines.

use crate::gateway::{PendingReply, RefusedChannels, ReplyOutcome, request_id};
use crate::session::Step;
use crate::tests::fixture::{Caller, Cluster, id, key_of};
use dcache_protocol::peer::DataStatus;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::sub_request::ForwardError;

/// The way in which requests arrive. In neither case does the client wait for replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Feed {
    /// One request per read, so that each is forwarded on its own.
    OneByOne,
    /// All requests in one read, so that they can be forwarded together.
    Pipeline,
}

/// Sequences of requests, each with the number that the session consumes before any node has replied: first with
/// [`Feed::OneByOne`], then with [`Feed::Pipeline`]. Requests that are forwarded together are consumed only afterwards.
const SEQUENCES: &[(&[&str], usize, usize)] = &[
    (&["SET ONE 1", "SET ONE+ 1", "GET ONE", "DEL ONE+"], 4, 0),
    (&["SET ONE 1", "SET TWO 1", "SET TWO 2"], 1, 1),
    (&["SET ONE 1", "SET TWO 1", "SET HERE 1"], 1, 0),
    (&["INCR ONE", "INCR TWO", "GET ONE", "INCR HERE", "SET ONE 5", "GET TWO", "INCR ONE"], 1, 0),
    (&["SET ONE 1", "SET HERE 1"], 1, 1),
    (&["SET ONE 1", "GET TWO"], 1, 1),
    (&["SET ONE 1", "PUBLISH c m"], 1, 1),
    (&["SET ONE 1", "DBSIZE"], 1, 1),
    (&["GET ONE", "GET TWO", "GET HERE", "MGET ONE TWO HERE", "GET ONE+"], 5, 0),
    (&["GET ONE", "SET TWO 1"], 1, 1),
    (&["GET ONE", "GET TWO", "SET TWO 1"], 2, 1),
    (&["SET ONE 1", "PING", "ECHO x", "SELECT 0", "GET ONE"], 5, 5),
    (&["SET ONE 1", "MULTI", "SET ONE+ 1", "EXEC"], 4, 4),
    (&["SET ONE 1", "MULTI", "SET TWO 1", "EXEC"], 3, 3),
    (&["MSET ONE 1 TWO 2", "GET ONE"], 1, 0),
    (&["EVAL return(1) 1 HERE", "SET ONE 1"], 1, 1),
    (&["EVAL return(1) 1 HERE", "GET ONE"], 1, 1),
];

/// Replaces `HERE`, `ONE` and `TWO` with keys of nodes 0, 1 and 2 of three, and `ONE+` with a second key of node 1.
fn with_keys(request: &str) -> String {
    request
        .replace("HERE", &key_of(0, 3, 0))
        .replace("ONE+", &key_of(1, 3, 1))
        .replace("ONE", &key_of(1, 3, 0))
        .replace("TWO", &key_of(2, 3, 0))
}

/// Feeds `lines` to the session until it stops. Returns the pending replies in progress and the unconsumed input.
fn in_progress(client: &mut Caller<'_>, feed: Feed, lines: &[String]) -> (Vec<PendingReply>, String) {
    let mut unsent = lines.iter().map(|line| format!("{line}\r\n"));
    let mut input = String::new();
    if feed == Feed::Pipeline {
        input.extend(unsent.by_ref());
    }

    let mut pending_replies = Vec::new();
    loop {
        let advance = client.session.advance(&client.node, input.as_bytes(), &mut Vec::new());
        input.drain(..advance.consumed);
        match advance.step {
            Step::Forward(pending_reply) => pending_replies.push(*pending_reply),
            Step::NeedInput { .. } => match unsent.next() {
                Some(line) => input.push_str(&line),
                None => return (pending_replies, input),
            },
            Step::Waiting => {
                input.extend(unsent);
                return (pending_replies, input);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn requests_overlap_only_if_reordering_is_unobservable() {
    let cluster = Cluster::new(3);
    for &(requests, one_by_one, pipelined) in SEQUENCES {
        let lines: Vec<String> = requests.iter().copied().map(with_keys).collect();

        for (feed, consumed) in [(Feed::OneByOne, one_by_one), (Feed::Pipeline, pipelined)] {
            let mut client = cluster.client(0, ListenerKind::Gateway);
            let (pending_replies, left) = in_progress(&mut client, feed, &lines);
            assert_eq!(requests.len() - left.lines().count(), consumed, "{feed:?} {requests:?}");
            if consumed == 0 {
                assert_eq!(pending_replies.len(), 1, "{requests:?}: later requests wait for those forwarded together");
            }

            for pending_reply in pending_replies {
                cluster.finish(&client.node, pending_reply, &mut Vec::new());
            }
            let replies = String::from_utf8(client.send(left.as_bytes())).expect("text");
            assert!(!replies.contains("-ERR"), "{feed:?} {requests:?}: {replies}");
        }
    }
}

#[test]
fn memcached_requests_overlap_only_if_reordering_is_unobservable() {
    let cluster = Cluster::new(3);
    let sequences: &[(&[&str], usize)] = &[
        (&["set ONE 0 0 1\r\n1", "incr ONE+ 1", "get ONE", "mn", "delete ONE+"], 5),
        (&["set ONE 0 0 1\r\n1", "set TWO 0 0 1\r\n1"], 1),
        (&["delete ONE noreply", "delete HERE"], 1),
        (&["delete ONE", "get TWO"], 1),
        (&["delete ONE", "get ONE HERE"], 1),
        (&["delete ONE", "flush_all"], 1),
        (&["get ONE", "mg TWO v", "gets HERE", "get ONE TWO HERE", "delete ONE"], 4),
        (&["get ONE", "gat 5 TWO"], 1),
    ];

    for &(requests, consumed) in sequences {
        let lines: Vec<String> = requests.iter().copied().map(with_keys).collect();
        let expected: String = lines[consumed..].iter().map(|line| format!("{line}\r\n")).collect();

        for feed in [Feed::OneByOne, Feed::Pipeline] {
            let mut client = cluster.client(0, ListenerKind::Memcached);
            assert_eq!(in_progress(&mut client, feed, &lines).1, expected, "{feed:?} {requests:?}");
        }
    }
}

#[test]
fn scattered_memcached_writes_share_a_round() {
    let writes = [
        "set HERE 1 0 1|1|",
        "set ONE 2 0 1 noreply|2|",
        "ms TWO 1 F3 q|3|",
        "add ONE 0 0 1|x|",
        "incr TWO 5|",
        "get ONE|",
        "get ONE+|",
        "mg ONE+ v q|",
        "mg TWO v f|",
        "ma HERE q v|",
        "md ONE+ q|",
        "append ONE 0 0 1|x|",
        "incr ONE 1|",
        "ms TWO 1 ME q O7|x|",
        "touch HERE 100|",
    ];
    let read_all = with_keys("get HERE ONE TWO|");

    for level in [dcache_protocol::level::LEVEL_OLDEST, dcache_protocol::LEVEL] {
        let mut metadata = crate::tests::fixture::metadata(3);
        metadata.level = level;
        let clusters =
            [(); 2].map(|()| Cluster::of((0..3).map(|n| crate::tests::fixture::node(n, &metadata)).collect()));
        let mut awaiting = clusters[0].client(0, ListenerKind::Memcached);
        let mut pipelining = clusters[1].client(0, ListenerKind::Memcached);

        let expected: String = writes.iter().map(|line| awaiting.memcached(&with_keys(line))).collect();
        assert_eq!(pipelining.memcached(&with_keys(&writes.concat())), expected);

        // The previous release cannot run them in a round.
        let has_few_messages = clusters[1].carried.get() < clusters[0].carried.get();
        assert_eq!(has_few_messages, level == dcache_protocol::LEVEL);
        assert!(!has_few_messages || clusters[1].carried.get() <= 4, "the reads are part of the round");
        assert_eq!(pipelining.memcached(&read_all), awaiting.memcached(&read_all));
    }
}

#[test]
fn memcached_run_stops_at_a_held_key() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let get = |key: &str| cluster.client(0, ListenerKind::Gateway).request(&with_keys(&format!("GET {key}")));
    let held = crate::tests::fixture::hold(&cluster.nodes[2], &with_keys("TWO"));

    let mut input = with_keys("set ONE 0 0 1|1|set TWO 0 0 1|2|set HERE 0 0 1|3|").replace('|', "\r\n");
    let mut out = Vec::new();
    let Step::Forward(run) = client.session.advance(&client.node, input.as_bytes(), &mut out).step else {
        panic!("expected a run")
    };
    cluster.finish(&client.node, *run, &mut out);

    let advance = client.session.advance(&client.node, input.as_bytes(), &mut out);
    let Step::Forward(second) = advance.step else { panic!("expected the request at the cut") };
    assert_eq!(out, b"STORED\r\n");
    assert_eq!([get("ONE"), get("HERE")], ["$1|1|", "$-1|"]);

    drop(held);
    cluster.finish(&client.node, *second, &mut out);
    out.extend(client.send(input.split_off(advance.consumed).as_bytes()));
    assert_eq!(out, b"STORED\r\n".repeat(3));
}

#[test]
fn pipeline_agrees_with_awaiting_each_reply() {
    let read_all = with_keys("MGET HERE ONE ONE+ TWO");
    for &(requests, ..) in SEQUENCES {
        let lines: Vec<String> = requests.iter().copied().map(with_keys).collect();
        let clusters = [Cluster::new(3), Cluster::new(3)];
        let mut awaiting = clusters[0].client(0, ListenerKind::Gateway);
        let mut pipelining = clusters[1].client(0, ListenerKind::Gateway);

        let expected: String = lines.iter().map(|line| awaiting.request(line)).collect();

        assert_eq!(pipelining.request(&lines.join("\r\n")), expected, "{requests:?}");
        assert_eq!(pipelining.request(&read_all), awaiting.request(&read_all), "{requests:?}");
    }
}

#[test]
fn pipelined_write_does_not_overtake_a_stalled_one() {
    for owners in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for stalled in [1, 2] {
            let cluster = Cluster::new(3);
            let mut client = cluster.client(0, ListenerKind::Gateway);
            let lines = owners.map(|owner| format!("INCR {}", key_of(owner, 3, 0)));
            cluster.set_stopped(stalled, true);

            let (pending_replies, left) = in_progress(&mut client, Feed::Pipeline, &lines);
            while cluster.hop() {}

            let applied = owners.map(|owner| cluster.nodes[owner].items());
            assert!(applied.is_sorted_by(|earlier, later| earlier >= later), "{owners:?}, {stalled}: {applied:?}");
            assert_eq!(cluster.nodes[stalled].items(), 0, "{owners:?}, {stalled}");

            cluster.set_stopped(stalled, false);
            let mut replies = Vec::new();
            for pending_reply in pending_replies {
                cluster.finish(&client.node, pending_reply, &mut replies);
            }
            replies.extend(client.send(left.as_bytes()));
            assert_eq!(replies, b":1\r\n:1\r\n:1\r\n", "{owners:?}, {stalled}");
        }
    }
}

#[test]
fn retried_request_is_not_overtaken() {
    for feed in [Feed::OneByOne, Feed::Pipeline] {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let key = key_of(1, 2, 0);
        let (mut pending_replies, _) = in_progress(&mut client, feed, &[format!("SET {key} 1")]);

        // Simulate a slot that is briefly unavailable during a move.
        let outcome =
            pending_replies.remove(0).finish(&client.node, vec![Err(ForwardError::NotOwner)], &mut Vec::new());
        let ReplyOutcome::Again(again) = outcome else { panic!("expected a retry") };

        let (pending_replies, left) =
            in_progress(&mut client, feed, &[format!("APPEND {key} 2"), format!("APPEND {key} 3")]);
        assert!(pending_replies.is_empty(), "{feed:?}: {pending_replies:?}");

        cluster.finish(&client.node, again, &mut Vec::new());
        client.send(left.as_bytes());
        assert_eq!(client.request(&format!("GET {key}")), "$3|123|", "{feed:?}");
    }
}

#[test]
fn requests_behind_a_refused_one_run_after_it() {
    let resp = (["SET K 1", "GET K", "SET K 2", "GET K"], "+OK|$1|1|+OK|$1|2|");
    let memcached = (["set K 0 0 1\r\n1", "mg K v", "set K 0 0 1\r\n2", "mg K v"], "STORED|VA 1|1|STORED|VA 1|2|");

    // A RESP pipeline is refused as a whole, which `refused_pipeline_is_retried_in_order` covers.
    for (listener_kind, feed, (requests, expected)) in [
        (ListenerKind::Gateway, Feed::OneByOne, resp),
        (ListenerKind::Memcached, Feed::OneByOne, memcached),
        (ListenerKind::Memcached, Feed::Pipeline, memcached),
    ] {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, listener_kind);
        let requests = requests.map(|request| request.replace('K', &key_of(1, 2, 0)));
        let (pending_replies, _) = in_progress(&mut client, feed, &requests);
        // The owner refuses only the first request, as if its lease were renewed right after that.
        let mut channels = RefusedChannels::default();
        let id = |pending_reply: &PendingReply| request_id(pending_reply.client(), pending_reply.follows(0), 7);
        assert!(channels.admits(id(&pending_replies[0])));
        channels.note_outcome(&cluster.nodes[1], id(&pending_replies[0]), DataStatus::NotOwner, b"");
        assert!(
            pending_replies[1..].iter().all(|pending_reply| !channels.admits(id(pending_reply))),
            "{listener_kind:?}"
        );
        assert!(
            channels.admits(request_id(pending_replies[0].client() + 1, true, 7)),
            "other clients are not affected"
        );
        let mut out = Vec::new();
        for (index, pending_reply) in pending_replies.into_iter().enumerate() {
            let ReplyOutcome::Again(again) =
                pending_reply.finish(&client.node, vec![Err(ForwardError::NotOwner)], &mut out)
            else {
                panic!("expected a retry")
            };
            assert!(channels.admits(id(&again)));
            assert_eq!(again.delay.is_zero(), index > 0, "only the first retry waits");
            assert!(in_progress(&mut client, feed, &requests[..1]).0.is_empty(), "new requests wait for the retries");
            cluster.finish(&client.node, again, &mut out);
        }
        assert_eq!(String::from_utf8_lossy(&out).replace("\r\n", "|"), expected);
    }
}

#[test]
fn refused_pipeline_is_retried_in_order() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let lines = ["SET ONE 1", "GET ONE", "SET ONE 2", "GET ONE"].map(with_keys);

    cluster.broken.borrow_mut().insert(id(1), ForwardError::NotOwner);
    let (mut pending_replies, left) = in_progress(&mut client, Feed::Pipeline, &lines);
    assert_eq!((pending_replies.len(), left.lines().count()), (1, 4), "the requests are forwarded together");
    assert_eq!(client.finish(pending_replies.remove(0)), "");
    cluster.broken.borrow_mut().clear();

    // Nothing was consumed, so the session sees the same input again.
    let (mut pending_replies, left) = in_progress(&mut client, Feed::Pipeline, &lines);
    assert_eq!((pending_replies.len(), left.lines().count()), (1, 3), "the others wait for the first request");
    assert_eq!(client.finish(pending_replies.remove(0)), "+OK|");
    assert_eq!(client.send(left.as_bytes()), b"$1\r\n1\r\n+OK\r\n$1\r\n2\r\n");
}
