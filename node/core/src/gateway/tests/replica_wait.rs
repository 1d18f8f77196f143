//! Tests of `WAIT` across changes of primary. The gateway holds no partition, and the tests play the primaries.

use super::*;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_protocol::level::COUNTED_SWITCHOVERS;

/// The term of every partition at the start of a test.
const TERM: u64 = 2;

/// Returns a cluster in which node 1 is the primary of every partition, and node 2 its replica.
fn replicated() -> (Cluster, Metadata) {
    let mut metadata = fixture::metadata(3);
    for partition in metadata.table.iter_mut() {
        *partition = fixture::copied(1, 2);
    }

    let cluster = Cluster::of((0..3).map(|number| fixture::node(number, &metadata)).collect());
    (cluster, metadata)
}

/// Shows the gateway the result of several changes of the primary of `key` in a single version of the metadata.
fn change_primary(cluster: &Cluster, metadata: &mut Metadata, key: &str, switchovers: u64, failovers: u64) {
    let number = PartitionId::of(dcache_protocol::slot_of(key.as_bytes()), metadata.partitions);
    let partition = &mut metadata.table[number.index()];
    partition.primary = Some(fixture::member(2));
    partition.term += switchovers + failovers;
    partition.switchovers += switchovers;
    partition.version += 1;

    metadata.epoch.0 += 1;
    cluster.nodes[0].publish(Arc::new(metadata.clone()), None);
}

/// Sends a write, which every node acknowledges.
fn write(client: &mut Caller<'_>, args: &[&str]) {
    let pending_reply = open(client, args);
    let replies = pending_reply.sub_requests.iter().map(|_| Ok(b"+OK\r\n".to_vec())).collect();
    assert!(matches!(pending_reply.finish(&client.node, replies, &mut Vec::new()), ReplyOutcome::Done(..)), "{args:?}");
}

/// Returns the number of partitions that a poll asks about.
fn polled(sub_request: &SubRequest) -> usize {
    crate::transaction::with_args(&sub_request.request, |args| args.len() / 3).expect("one request")
}

/// Answers a poll with one replica in `term` for each partition. Returns the reply to `WAIT`, unless it polls again.
fn answer(client: &Caller<'_>, wait: PendingReply, term: u64) -> Option<String> {
    let reply_to = |sub_request: &SubRequest| {
        let count = polled(sub_request);
        let counts = format!(":{term}\r\n:7\r\n:1\r\n").repeat(count);
        format!("*{}\r\n{counts}", 3 * count).into_bytes()
    };
    let replies = wait.sub_requests.iter().map(reply_to).map(Ok).collect();

    let mut out = Vec::new();
    let is_done = matches!(wait.finish(&client.node, replies, &mut out), ReplyOutcome::Done(..));
    is_done.then(|| String::from_utf8_lossy(&out).trim_end().to_string())
}

fn wait(client: &mut Caller<'_>, term: u64) -> Option<String> {
    let mut out = Vec::new();

    match client.session.advance(&client.node, b"WAIT 1 0\r\n", &mut out).step {
        Step::Forward(pending_reply) => answer(client, *pending_reply, term),
        _ => Some(String::from_utf8_lossy(&out).trim_end().to_string()),
    }
}

#[test]
fn only_a_failover_voids_earlier_writes() {
    for (switchovers, failovers, reply) in [(1, 0, ":1"), (3, 0, ":1"), (0, 1, ":0"), (2, 1, ":0")] {
        let (cluster, mut metadata) = replicated();
        let mut client = gateway(&cluster);
        write(&mut client, &["SET", "a", "v"]);

        change_primary(&cluster, &mut metadata, "a", switchovers, failovers);
        write(&mut client, &["SET", "a", "w"]);

        assert_eq!(wait(&mut client, TERM + switchovers + failovers).as_deref(), Some(reply));
        assert_eq!(client.session.is_ending(), failovers > 0);
    }
}

#[test]
fn failover_during_wait_counts_no_replica() {
    let (cluster, mut metadata) = replicated();
    let mut client = gateway(&cluster);
    write(&mut client, &["SET", "a", "v"]);

    let pending_reply = open(&mut client, &["WAIT", "1", "0"]);
    change_primary(&cluster, &mut metadata, "a", 0, 1);
    assert_eq!(answer(&client, pending_reply, TERM + 1).as_deref(), Some(":0"));
}

#[test]
fn failover_before_a_write_is_harmless() {
    let (cluster, mut metadata) = replicated();
    let mut client = gateway(&cluster);
    write(&mut client, &["SET", "a", "v"]);
    assert_eq!(wait(&mut client, TERM).as_deref(), Some(":1"));

    change_primary(&cluster, &mut metadata, "a", 0, 1);
    write(&mut client, &["SET", "a", "w"]);
    assert_eq!(wait(&mut client, TERM + 1).as_deref(), Some(":1"), "the first write was confirmed");
}

#[test]
fn failover_of_another_partition_is_harmless() {
    let (cluster, mut metadata) = replicated();
    let mut client = gateway(&cluster);
    write(&mut client, &["SET", "a", "v"]);

    change_primary(&cluster, &mut metadata, "b", 0, 1);
    assert_eq!(wait(&mut client, TERM).as_deref(), Some(":1"));
}

#[test]
fn count_from_an_unknown_term_is_ignored() {
    let (cluster, _) = replicated();
    let mut client = gateway(&cluster);
    write(&mut client, &["SET", "a", "v"]);

    assert_eq!(wait(&mut client, TERM + 2), None);
}

#[test]
fn uncounted_switchover_of_older_level_is_harmless() {
    let (cluster, mut metadata) = replicated();
    metadata.level = COUNTED_SWITCHOVERS - 1;
    cluster.nodes[0].publish(Arc::new(metadata.clone()), None);
    let mut client = gateway(&cluster);
    write(&mut client, &["SET", "a", "v"]);

    change_primary(&cluster, &mut metadata, "a", 0, 1);
    assert_eq!(wait(&mut client, TERM + 1).as_deref(), Some(":1"));
}

#[test]
fn scripts_and_flushes_cover_every_partition() {
    for args in [&["EVAL", "return 1", "1", "a"][..], &["FLUSHALL"]] {
        let (cluster, _) = replicated();
        let mut client = gateway(&cluster);
        write(&mut client, args);

        let pending_reply = open(&mut client, &["WAIT", "1", "0"]);
        assert_eq!(
            pending_reply.sub_requests.iter().map(polled).sum::<usize>(),
            usize::from(fixture::PARTITIONS),
            "{args:?}"
        );
    }
}

#[test]
fn read_only_script_covers_no_partition() {
    let (cluster, _) = replicated();
    let mut client = gateway(&cluster);
    write(&mut client, &["EVAL_RO", "return 1", "1", "a"]);

    assert_eq!(client.send(b"WAIT 1 0\r\n"), b":1\r\n");
}

#[test]
fn pipelined_writes_are_recorded_when_sent() {
    let (cluster, mut metadata) = replicated();
    let mut client = gateway(&cluster);
    let input = b"SET a 1\r\nSET a 2\r\n";
    let step = client.session.advance(&client.node, input, &mut Vec::new()).step;
    assert!(matches!(step, Step::Forward(_)), "{step:?}");

    let calls: Vec<_> = (0..3).flat_map(|_| client.node.poll_rounds(0)).collect();
    let [call] = &calls[..] else { panic!("expected one batch: {calls:?}") };
    let mut response = Vec::new();
    for _ in 0..2 {
        dcache_replication::commit::message::put_bytes(b"+OK\r\n", &mut response);
    }
    dcache_replication::commit::message::Status::Ran(u32::MAX).encode(&mut response);
    call.settle(Ok(response));
    client.node.poll_rounds(0);

    // The gateway learns of the failover before the session takes the replies.
    change_primary(&cluster, &mut metadata, "a", 0, 1);
    drop(step);
    assert_eq!(client.send(input), b"+OK\r\n+OK\r\n");
    assert_eq!(wait(&mut client, TERM + 1).as_deref(), Some(":0"));
}
