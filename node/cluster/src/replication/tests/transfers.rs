//! Tests how data reaches a peer: full syncs, resends and flow control. Each test plays one side itself.

use super::*;

const MANY: u64 = 1 << 30;

#[test]
fn chunk_window_is_bounded_and_tolerates_slow_reads() {
    let mut primary = Primary::new(&[1], &[2]);
    primary.write(1);
    assert_eq!(reads(&primary.receive(0, 2, behind(3))), [None]);
    assert_eq!(reads(&primary.receive(0, 2, behind(3))), [], "a duplicate request");
    assert!(
        primary.tick(5000).iter().all(|output| matches!(output, ReplicaOutput::Send(..))),
        "no chunk has been read yet"
    );
    assert!(primary.replica.wants_chunk(member(2), 3) && !primary.replica.wants_chunk(member(2), 2));
    for index in 0..3 {
        assert_eq!(reads(&primary.chunk(5000, 2, 3, Some(index + 10))), [Some(index + 10)]);
    }
    assert_eq!(reads(&primary.chunk(5000, 2, 3, Some(13))), [], "four chunks are in flight");
    assert!(primary.chunk(5000, 2, 3, Some(14)).is_empty(), "the chunk was not requested");
    assert_eq!(reads(&primary.receive(5100, 2, Body::Loaded { attempt: 3, index: 1 })), [Some(13)]);
    let lag = primary.replica.lag(member(2)).expect("a learner");
    assert_eq!((lag.sync_state, lag.unacknowledged), (SyncState::Syncing { chunks: 2 }, 0));
    // The sync times out, and the learner requests a new one.
    assert!(!bodies(&primary.tick(5399)).contains(&&Body::GivenUp { attempt: 3 }));
    assert!(bodies(&primary.tick(5400)).contains(&&Body::GivenUp { attempt: 3 }));
    assert_eq!(bodies(&primary.receive(5401, 2, behind(3))), [&Body::GivenUp { attempt: 3 }]);
    assert_eq!(bodies(&primary.receive(5402, 2, ack(1, 3, false))), [&Body::GivenUp { attempt: 3 }]);
    assert_eq!(reads(&primary.receive(5403, 2, behind(4))), [None]);
}

#[test]
fn slow_learner_eventually_completes_its_sync() {
    const TAKES: u64 = 2000;
    let mut primary = Primary::new(&[1], &[2]);
    primary.write(1);
    let (mut now, mut attempts, mut loaded) = (0, 0, 0);
    while loaded < 5 {
        if loaded == 0 {
            attempts += 1;
            assert!(attempts < 9, "the sync keeps restarting");
            assert_eq!(reads(&primary.receive(now, 2, behind(attempts))), [None]);
        }
        primary.chunk(now, 2, attempts, (loaded < 4).then_some(loaded + 1));
        let until = now + TAKES;
        let mut is_given_up = false;
        while now < until {
            now += 100;
            is_given_up |= bodies(&primary.tick(now)).contains(&&Body::GivenUp { attempt: attempts });
        }
        primary.receive(now, 2, Body::Loaded { attempt: attempts, index: loaded });
        loaded = if is_given_up { 0 } else { loaded + 1 };
    }
}

#[test]
fn learner_is_probed_until_it_reports_complete_data() {
    for writes in [0, 1] {
        let mut primary = Primary::new(&[1], &[2]);
        for _ in 0..writes {
            primary.write(1);
        }

        primary.tick(0);
        primary.receive(0, 2, behind(3));
        primary.chunk(0, 2, 3, Some(10));
        primary.receive(1, 2, Body::Loaded { attempt: 3, index: 0 });
        primary.receive(2, 2, ack(writes, 3, false));

        // The learner acknowledges its data once that is on disk, and this acknowledgement is lost.
        primary.chunk(3, 2, 3, None);
        primary.receive(4, 2, Body::Loaded { attempt: 3, index: 1 });
        for now in [100, 200] {
            assert_eq!(appended(&primary.tick(now)), [Vec::<u64>::new()], "{writes} writes");
        }

        assert_eq!(proposals(&primary.receive(201, 2, ack(writes, 4, true))), [Change::Expand(member(2))]);
    }
}

#[test]
fn writes_during_chunk_read_are_sent_after_it() {
    let mut primary = Primary::new(&[1], &[2]);
    primary.write(1);
    primary.receive(0, 2, behind(3));
    primary.chunk(0, 2, 3, Some(10));
    primary.receive(1, 2, Body::Loaded { attempt: 3, index: 0 });
    assert!(primary.replica.begin_chunk(member(2), 3) && !primary.replica.begin_chunk(member(2), 2));
    primary.write(1);
    assert_eq!(appended(&primary.tick(100)), Vec::<Vec<u64>>::new(), "the chunk may lack this write");
    let out = primary.chunk(101, 2, 3, None);
    let (chunk, rest) = out.split_first().expect("the chunk");
    let of_chunk = |output: &ReplicaOutput| match output {
        ReplicaOutput::Send(_, Message { body: Body::Chunk { as_of, end, .. }, .. }) => Some((*as_of, *end)),
        _ => None,
    };
    assert_eq!(of_chunk(chunk), Some((1, Some(2))), "the chunk may also contain the write");
    assert_eq!(appended(rest), [[2]]);
    assert!(!primary.replica.begin_chunk(member(2), 3), "no chunks remain");
}

#[test]
fn acks_from_before_a_sync_are_ignored() {
    let mut primary = Primary::new(&[1], &[2]);
    let last = primary.write(1);
    primary.tick(0);
    assert_eq!(reads(&primary.receive(0, 2, behind(3))), [None]);
    primary.chunk(0, 2, 3, None);
    assert_eq!(
        proposals(&primary.receive(1, 2, ack(last, 3, true))),
        [],
        "the learner may have cleared its store since"
    );
    assert_eq!(proposals(&primary.receive(2, 2, Body::Loaded { attempt: 3, index: 0 })), []);
    assert_eq!(proposals(&primary.receive(3, 2, ack(last, 3, false))), []);
    // The old acknowledgement is also ignored after the learner was removed and added again.
    let configuration = primary.replica.configuration().clone();
    primary.commit(&configuration, &[]);
    primary.commit(&configuration, &[2]);
    assert_eq!(proposals(&primary.receive(4, 2, ack(last, 3, true))), []);
    assert_eq!(proposals(&primary.receive(5, 2, ack(last, 4, true))), [Change::Expand(member(2))]);
}

#[test]
fn in_sync_member_never_gets_a_full_sync() {
    let mut primary = Primary::new(&[1, 2], &[]);
    for _ in 0..10 {
        primary.write(1);
    }
    primary.tick(0);
    primary.receive(1, 2, ack(10, 1, true));
    primary.replica.trim(0, MANY);
    assert_eq!(primary.replica.base().seq, 10);
    primary.write(1);
    let known = Some(Position { term: 1, seq: 4 });
    let out = primary.receive(200, 2, Body::Behind { known, attempt: 1 });
    assert_eq!((reads(&out), appended(&out)), (vec![], vec![vec![11]]), "the member has all committed entries");
    let out = primary.receive(201, 2, Body::Behind { known, attempt: 1 });
    assert!(out.is_empty(), "not resent immediately: {out:?}");
    // A member that lacks committed entries is removed from the in-sync set.
    primary.receive(300, 2, Body::Behind { known: None, attempt: 1 });
    assert_eq!(proposals(&primary.tick(600)), [Change::Shrink(member(2))]);
}

#[test]
fn probed_member_gets_entries_from_the_base() {
    let mut primary = Primary::new(&[1, 2], &[]);
    primary.write(1);
    primary.tick(100);
    primary.receive(101, 2, ack(1, 1, true));
    primary.replica.trim(0, MANY);

    // In a new term, the member's commit position is older than the base.
    primary.commit(&configuration(1, 2, 2, Some(1), &[1, 2]), &[]);
    primary.write(1);
    assert_eq!(appended(&primary.tick(200)), [[0; 0]]);

    let known = Some(Position::default());
    assert_eq!(appended(&primary.receive(201, 2, Body::Behind { known, attempt: 1 })), [[2]]);
}

#[test]
fn log_is_retained_for_sync_up_to_limit() {
    let mut primary = Primary::new(&[1], &[2]);
    primary.write(100);
    primary.receive(0, 2, behind(1));
    for _ in 0..20 {
        primary.write(100);
    }
    primary.tick(10);
    let bytes = primary.replica.log_bytes();
    primary.replica.trim(500, MANY);
    assert_eq!(primary.replica.base().seq, 1, "all entries after the sync's start are kept");
    assert!(primary.replica.log_bytes() > bytes * 9 / 10);
    primary.replica.trim(500, 1000);
    assert!(primary.replica.log_bytes() <= 1000 && !primary.replica.wants_chunk(member(2), 1));
    assert_eq!(bodies(&primary.receive(11, 2, behind(1))), [&Body::GivenUp { attempt: 1 }]);
    assert_eq!(reads(&primary.receive(12, 2, behind(2))), [None]);
}

#[test]
fn slow_member_is_removed_when_log_exceeds_limit() {
    let mut primary = Primary::new(&[1, 2, 3], &[]);
    for _ in 0..20 {
        primary.write(100);
    }
    primary.tick(0);
    primary.receive(1, 2, ack(20, 1, true));
    // Node 3 is slow but still responds.
    primary.receive(250, 3, ack(2, 1, true));
    primary.replica.trim(500, 10_000);
    assert_eq!(proposals(&primary.tick(250)), []);
    primary.replica.trim(500, 1000);
    assert_eq!(proposals(&primary.tick(260)), [Change::Shrink(member(3))]);
    primary.commit(&configuration(1, 1, 2, Some(1), &[1, 2]), &[3]);
    primary.replica.trim(500, 1000);
    assert!(primary.replica.log_bytes() <= 1000);
    assert_eq!(proposals(&primary.tick(500)), []);
}

#[test]
fn in_flight_bytes_are_limited_per_peer() {
    let mut primary = Primary::new(&[1, 2], &[]);
    primary.replica.limit_in_flight(1000);
    for _ in 0..5 {
        primary.write(400);
    }
    primary.write(5000);
    primary.write(1);
    primary.tick(0);
    assert_eq!(appended(&primary.receive(1, 2, ack(0, 1, true))), [[1, 2]]);
    assert_eq!(appended(&primary.receive(2, 2, ack(1, 1, true))), [[3]]);
    assert_eq!(appended(&primary.receive(3, 2, ack(3, 1, true))), [[4, 5]]);
    assert_eq!(appended(&primary.receive(4, 2, ack(4, 1, true))), Vec::<Vec<u64>>::new());
    assert_eq!(appended(&primary.receive(5, 2, ack(5, 1, true))), [[6]], "a single entry may exceed the limit");
    assert_eq!(appended(&primary.tick(66)), [[6]], "again");
    assert_eq!(appended(&primary.receive(67, 2, ack(6, 1, true))), [[7]]);
}

#[test]
fn large_backlog_is_split_into_batches() {
    let mut primary = Primary::new(&[1, 2], &[]);
    for _ in 0..1200 {
        primary.write(1);
    }
    let lens: Vec<usize> = appended(&primary.receive(1, 2, ack(0, 1, true))).iter().map(Vec::len).collect();
    assert_eq!(lens, [512, 512, 176]);
}

#[test]
fn primary_is_idle_once_peers_are_caught_up() {
    let mut primary = Primary::new(&[1, 2], &[]);
    assert!(!primary.replica.is_idle(), "the peer has not responded yet");
    primary.receive(0, 2, ack(0, 1, true));
    assert!(primary.replica.is_idle());
    primary.write(1);
    primary.receive(0, 2, Body::Ack { seq: 1, applied: 0, attempt: 1, has_data: true, config_version: None });
    assert!(!primary.replica.is_idle(), "the peer has not learned of the commit");
    primary.receive(0, 2, ack(1, 1, true));
    assert!(primary.replica.is_idle());
    let lag = Lag { member: member(2), unacknowledged: 0, unapplied: 0, sync_state: SyncState::InSync };
    assert_eq!(primary.replica.lags().collect::<Vec<Lag>>(), [lag]);
    let configuration = configuration(1, 1, 2, Some(1), &[1, 2]);
    primary.commit(&configuration, &[3]);
    assert!(!primary.replica.is_idle(), "a learner is waiting");
}

#[test]
fn sync_completes_when_log_reaches_last_chunk() {
    let mut learner = Learner::new();
    let attempt = learner.attempt;
    let out = learner.chunk(0, 10, None);
    assert_eq!(out[..2], [ReplicaOutput::Clear, ReplicaOutput::Load(effect(100))]);
    assert_eq!(bodies(&out), [&Body::Loaded { attempt, index: 0 }]);
    let out = learner.append(10, 11..13, 11);
    assert_eq!(out[0], ReplicaOutput::Apply(vec![effect(11)]));
    assert_eq!(bodies(&out), [&Body::Ack { seq: 12, applied: 11, attempt, has_data: false, config_version: Some(1) }]);
    assert_eq!(bodies(&learner.chunk(0, 10, None)), [&Body::Loaded { attempt, index: 0 }], "repeated");
    assert_eq!(learner.chunk(1, 13, Some(13))[0], ReplicaOutput::Load(effect(101)));
    assert!(!learner.replica.has_data(), "13 may be in the chunk and is not known to be committed");
    assert!(!learner.replica.is_idle());
    let out = learner.append(12, 13..14, 13);
    assert_eq!(
        bodies(&out),
        [&Body::Ack { seq: 13, applied: 13, attempt: attempt + 1, has_data: true, config_version: Some(1) }]
    );
    assert!(learner.replica.has_data() && learner.replica.is_idle());
    assert!(learner.chunk(0, 10, None).is_empty(), "a late chunk from the completed sync");
}

#[test]
fn stale_or_missing_chunk_restarts_the_sync() {
    for (index, as_of) in [(1, 11), (2, 12)] {
        let mut learner = Learner::new();
        learner.chunk(0, 10, None);
        learner.append(10, 11..13, 12);
        let out = learner.chunk(index, as_of, None);
        assert_eq!(out[0], ReplicaOutput::Clear);
        let request = Body::Behind { known: None, attempt: learner.attempt + 1 };
        assert_eq!(bodies(&out), [&request]);
        assert!(learner.chunk(index, 13, None).is_empty(), "chunks of the old attempt are ignored");
        assert_eq!(bodies(&learner.append(12, 13..14, 12)), [&request]);
    }
}

#[test]
fn new_term_or_primary_abort_ends_a_sync() {
    let mut learner = Learner::new();
    learner.chunk(0, 10, None);
    let out = learner.receive(Body::GivenUp { attempt: learner.attempt });
    assert_eq!(out[0], ReplicaOutput::Clear);
    assert_eq!(bodies(&out), [&Body::Behind { known: None, attempt: learner.attempt + 1 }]);
    assert!(learner.receive(Body::GivenUp { attempt: learner.attempt }).is_empty(), "once");
    let mut learner = Learner::new();
    learner.chunk(0, 10, Some(11));
    let mut out = Vec::new();
    learner.replica.configure(ms(0), &configuration(1, 2, 2, Some(3), &[3]), vec![member(2)], &mut out);
    assert_eq!(out, [ReplicaOutput::Clear]);
    assert!(!learner.replica.has_data() && learner.replica.last() == Position::default());
}
