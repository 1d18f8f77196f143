//! Tests of the commit rule, lanes and the message encoding.

use super::message::{Call, Locking, Message, Response, Step, Timing, Work};
use super::*;

const ID: RoundId = RoundId { lane: LaneId { number: 0, node: NodeId(1), incarnation: Incarnation(2) }, seq: 1 };

#[test]
fn inquirers_agree_in_every_order_of_messages() {
    // Each of two deciders gets a commit and the queries of two inquirers. Messages may be lost or repeated.
    for mut schedule in 0..6usize.pow(6) {
        let mut ballots = [Ballot::default(); 2];
        let mut tallies = [(); 2].map(|()| Tally::new(vec![NodeId(0), NodeId(1)]));
        for _ in 0..6 {
            let decider = schedule % 2;
            let sender = schedule / 2 % 3;
            schedule /= 6;
            match tallies.get_mut(sender) {
                Some(tally) => {
                    ballots[decider].promise();
                    tally.record(NodeId(decider as u64), ballots[decider].status());
                }
                None => ballots[decider].commit(Cut::COMMIT),
            }
        }
        let decided = ballots.iter().filter_map(|ballot| ballot.status().outcome());
        let outcomes: Vec<Cut> = tallies.iter().filter_map(Tally::outcome).chain(decided).collect();
        assert!(outcomes.iter().all(|cut| *cut == outcomes[0]), "{ballots:?} {tallies:?}");
    }
}

#[test]
fn lane_is_kept_while_its_outcome_is_needed() {
    let mut lanes = Lanes::default();
    assert_eq!((lanes.open(), lanes.status(ID)), ((0, 1), Status::Open));
    lanes.decide(ID, Cut::COMMIT);
    lanes.close(ID, true, Duration::from_secs(1));
    assert_eq!((lanes.open(), lanes.status(ID)), ((1, 1), Status::Decided(Cut::COMMIT)));
    lanes.forget_before(Duration::from_secs(2));
    assert_eq!(lanes.open(), (0, 2));
}

#[test]
fn messages_round_trip_and_truncations_are_rejected() {
    let mut work = Work::<Vec<u8>>::default();
    let anchor = Anchor { partition: PartitionId(3), term: 4 };
    work.add_slot(7);
    work.add_watched(1, b"key", 99);
    Call { index: 5, database: 1, request: b"*1\r\n$4\r\nPING\r\n" }.encode(&mut work.calls);
    let probe_timeout = Duration::from_millis(50);
    let locking = Locking::Ordered;
    let timing = Timing::Tentative;
    let work = work.borrow();
    let step = |deciders| {
        Message::Step(Step {
            id: ID,
            deciders,
            probe_timeout,
            locking,
            timing,
            is_first: true,
            commits: false,
            work,
            clock: None,
        })
    };
    for message in [
        step(Deciders::Nodes(vec![NodeId(8), NodeId(9)])),
        step(Deciders::Anchor(anchor)),
        Message::Commit(ID, Some(anchor), Cut::COMMIT, None),
        Message::CommitAndRelease(ID, anchor),
        Message::Finish(ID, Cut(6)),
        Message::Query(ID, None),
        Message::Probe(ID),
    ] {
        let bytes = message.encode();
        assert!((0..bytes.len()).all(|length| Message::decode(&bytes[..length]).is_none()), "{message:?}");
        assert_eq!(Message::decode(&bytes), Some(message));
    }
}

#[test]
fn encoding_is_frozen() {
    let round = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0";
    assert_eq!(Message::Finish(ID, Cut(6)).encode(), [&b"\0\x03"[..], round, b"\0\x06\0\0\0"].concat());
    assert_eq!(Response::decode(b"\x06\0\0\0e".to_vec()).map(|it| it.status), Some(Status::Ended(Cut(6))));
    assert_eq!(Response::decode(b"-TIMEOUT not confirmed\r\n".to_vec()), None);
}
