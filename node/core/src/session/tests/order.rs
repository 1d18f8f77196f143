//! Tests of the order in which one client's requests take effect across nodes, when each is forwarded on its own.
//! `round/tests.rs` covers requests that are forwarded together.

use crate::clients::listener_kind::ListenerKind;
use crate::gateway::{Fanout, FanoutOutcome, RefusedLines, request_id};
use crate::session::Step;
use crate::sub_request::ForwardError;
use crate::tests::fixture::{Caller, Cluster, key_of};
use dcache_protocol::peer::DataStatus;

/// Feeds `lines` to the session until it stops, one at a time so that they are not forwarded together. Returns the
/// fan-outs in progress and the unconsumed input.
fn in_progress(client: &mut Caller<'_>, lines: &[String]) -> (Vec<Fanout>, String) {
    let mut unsent = lines.iter().map(|line| format!("{line}\r\n"));
    let mut input = String::new();
    let mut fanouts = Vec::new();
    loop {
        let advance = client.session.advance(&client.node, input.as_bytes(), &mut Vec::new());
        input.drain(..advance.consumed);
        match advance.step {
            Step::Forward(fanout) => fanouts.push(fanout),
            Step::NeedInput { .. } => match unsent.next() {
                Some(line) => input.push_str(&line),
                None => return (fanouts, input),
            },
            Step::Waiting => {
                input.extend(unsent);
                return (fanouts, input);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn requests_overlap_only_if_reordering_is_unobservable() {
    let cluster = Cluster::new(3);
    let (here, one, two) = (key_of(0, 3, 0), key_of(1, 3, 0), key_of(2, 3, 0));
    let one_more = key_of(1, 3, 1);
    let lines = |requests: &[&str]| -> Vec<String> {
        let named = |request: &&str| {
            request.replace("HERE", &here).replace("ONE+", &one_more).replace("ONE", &one).replace("TWO", &two)
        };
        requests.iter().map(named).collect()
    };
    for (requests, concurrency) in [
        (&["SET ONE 1", "SET ONE+ 1", "GET ONE", "DEL ONE+"][..], 4),
        (&["SET ONE 1", "SET TWO 1", "SET TWO 2"], 1),
        (&["SET ONE 1", "SET HERE 1"], 1),
        (&["SET ONE 1", "GET TWO"], 1),
        (&["SET ONE 1", "PUBLISH c m"], 1),
        (&["SET ONE 1", "DBSIZE"], 1),
        (&["GET ONE", "GET TWO", "GET HERE", "MGET ONE TWO HERE", "GET ONE+"], 5),
        (&["GET ONE", "SET TWO 1"], 1),
        (&["GET ONE", "GET TWO", "SET TWO 1"], 2),
        (&["SET ONE 1", "PING", "ECHO x", "SELECT 0", "GET ONE"], 5),
        (&["SET ONE 1", "MULTI", "SET ONE+ 1", "EXEC"], 4),
        (&["SET ONE 1", "MULTI", "SET TWO 1", "EXEC"], 3),
        (&["MSET ONE 1 TWO 2", "GET ONE"], 1),
        (&["EVAL return(1) 1 HERE", "SET ONE 1"], 1),
        (&["EVAL return(1) 1 HERE", "GET ONE"], 1),
    ] {
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let (fanouts, left) = in_progress(&mut client, &lines(requests));
        assert_eq!(requests.len() - left.lines().count(), concurrency, "{requests:?}");
        let node = client.node.clone();
        for fanout in fanouts {
            cluster.finish(&node, fanout, &mut Vec::new());
        }
        let replies = String::from_utf8(client.send(left.as_bytes())).expect("text");
        assert!(!replies.contains("-ERR"), "{requests:?}: {replies}");
    }
}

#[test]
fn retried_request_is_not_overtaken() {
    let cluster = Cluster::new(2);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let key = key_of(1, 2, 0);
    let (mut fanouts, _) = in_progress(&mut client, &[format!("SET {key} 1")]);
    let (node, fanout) = (client.node.clone(), fanouts.remove(0));
    // Simulate a slot that is briefly unavailable during a move.
    let FanoutOutcome::Again(again) = fanout.finish(&node, vec![Err(ForwardError::NotOwner)], &mut Vec::new()) else {
        panic!("expected a retry")
    };
    let (fanouts, left) = in_progress(&mut client, &[format!("SET {key} 2")]);
    assert!(fanouts.is_empty(), "{fanouts:?}");
    cluster.finish(&node, again, &mut Vec::new());
    client.send(left.as_bytes());
    assert_eq!(client.request(&format!("GET {key}")), "$1|2|");
}

#[test]
fn requests_behind_a_refused_one_run_after_it() {
    for (listener_kind, requests, expected) in [
        (ListenerKind::Gateway, ["SET K 1", "GET K", "SET K 2", "GET K"], "+OK|$1|1|+OK|$1|2|"),
        (
            ListenerKind::Memcached,
            ["set K 0 0 1\r\n1", "mg K v", "set K 0 0 1\r\n2", "mg K v"],
            "STORED|VA 1|1|STORED|VA 1|2|",
        ),
    ] {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, listener_kind);
        let requests = requests.map(|request| request.replace('K', &key_of(1, 2, 0)));
        let (fanouts, _) = in_progress(&mut client, &requests);
        // The owner refuses only the first request, as if its lease were renewed right after that.
        let mut lines = RefusedLines::default();
        let id = |fanout: &Fanout| request_id(fanout.client(), fanout.follows(0), 7);
        assert!(lines.admits(id(&fanouts[0])));
        lines.note_outcome(&cluster.nodes[1], id(&fanouts[0]), DataStatus::NotOwner, b"");
        assert!(fanouts[1..].iter().all(|fanout| !lines.admits(id(fanout))), "{listener_kind:?}");
        assert!(lines.admits(request_id(fanouts[0].client() + 1, true, 7)), "other clients are not affected");
        let mut out = Vec::new();
        for (index, fanout) in fanouts.into_iter().enumerate() {
            let FanoutOutcome::Again(again) = fanout.finish(&client.node, vec![Err(ForwardError::NotOwner)], &mut out)
            else {
                panic!("expected a retry")
            };
            assert!(lines.admits(id(&again)));
            assert_eq!(again.delay.is_zero(), index > 0, "only the first retry waits");
            assert!(in_progress(&mut client, &requests[..1]).0.is_empty(), "new requests wait for the retries");
            cluster.finish(&client.node, again, &mut out);
        }
        assert_eq!(String::from_utf8_lossy(&out).replace("\r\n", "|"), expected);
    }
}
