//! Loading a partition from the chunks that a save has produced.

use crate::node::Node;
use crate::tests::fixture::{Cluster, PARTITIONS, held_by, key_of, lease, member, metadata, node, pass};
use dcache_cluster::failover::{Configuration, DiskRecovery};
use dcache_cluster::metadata::Metadata;
use dcache_engine::{NamespaceId, ValueRef};
use dcache_protocol::PartitionId;
use dcache_protocol::Persist;
use dcache_replication::SavedAs;
use dcache_replication::saving::Omissions;
use dcache_replication::saving::SavingStep;
use dcache_replication::write_log::Renewals;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use std::sync::Arc;
use std::time::Duration;

const FIRST: PartitionId = PartitionId(0);

/// Returns metadata in which node 0 recovers the first partition.
fn recovering() -> Metadata {
    let disk_recovery = Some(DiskRecovery { member: member(0), is_complete: true });
    let mut metadata = metadata(1);
    *metadata.table.get_mut(0).expect("a partition") = Configuration { primary: None, disk_recovery, ..held_by(0) };
    metadata
}

/// Returns a node that has begun to load the first partition, and has loaded one key.
fn loading_node() -> Arc<Node> {
    let node = node(0, &recovering());
    node.publish(Arc::new(recovering()), None);
    lease(&node);
    assert_eq!(node.replicator().pending_disk_recoveries().len(), 1);

    assert!(node.replicator().begin_disk_recovery(FIRST));
    node.engine()
        .lock(0)
        .set(0, b"key", ValueRef::String(b"value"), None, NamespaceId::DEFAULT, node.unix_ms())
        .expect("the key fits");
    node
}

/// Returns the chunks of a file of the first partition. The requests `during` run after the keys have been read.
fn save(before: &[String], during: &[String]) -> [Vec<u8>; 2] {
    let cluster = Cluster::new(1);
    cluster.publish(&crate::tests::fixture::saving(metadata(1)));

    let replicator = cluster.nodes[0].replicator();
    let run = |requests: &[String]| {
        for request in requests {
            let reply = cluster.client(0, Gateway).request(request);
            assert!(!reply.starts_with('-'), "{request}: {reply}");
        }
    };

    run(before);
    let mut saving = replicator.begin_saving(FIRST, false).expect("the node has all data");
    let mut entries = Vec::new();
    assert!(matches!(replicator.save_on(&mut saving, &mut entries), SavingStep::More));

    run(during);
    let mut changes = Vec::new();
    assert!(matches!(replicator.save_on(&mut saving, &mut changes), SavingStep::All(_)));

    [entries, changes]
}

/// Returns a node that serves the first partition from `chunks`. Background expiry runs after each chunk.
fn recover(chunks: &[Vec<u8>]) -> Cluster {
    let mut persisting = recovering();
    persisting.namespaces.get_mut("default").expect("always present").persist = Some(Persist::Stop);
    let cluster = Cluster::of(vec![node(0, &persisting)]);
    cluster.publish(&persisting);
    cluster.lease();

    let node = &cluster.nodes[0];
    assert!(node.replicator().begin_disk_recovery(FIRST));

    let mut renewals = Renewals::default();
    for chunk in chunks {
        node.replicator().survey_chunk(&mut renewals, chunk);
    }

    let is_renewed = &|hash| renewals.contains(hash);
    let saved_as = SavedAs {
        logical_time: 0,
        is_complete: true,
        complete_log: None,
        is_of_earlier_release: false,
        unlogged: &[],
        is_renewed,
    };
    for chunk in chunks {
        assert_eq!(node.replicator().load_recovered_chunk(FIRST, saved_as, chunk), Omissions::None);

        for stripe in 0..node.engine().stripes() {
            node.engine().expire_step(stripe, node.unix_ms(), 1000);
        }
    }
    node.replicator().end_disk_recovery(FIRST, true);

    cluster.publish(&metadata(1));
    cluster
}

#[test]
fn recovery_keeps_ttl_changes_made_during_the_save() {
    let key = key_of(0, usize::from(PARTITIONS), 0);
    let cases: [(&[&str], &str, &str, &str); 5] = [
        (&["SET KEY v PX 1000"], "PERSIST KEY", "STRLEN KEY", ":1|"),
        (&["SET KEY v PX 1000"], "EXPIRE KEY 100", "TTL KEY", ":95|"),
        (&["HSET KEY f v", "HEXPIRE KEY 1 FIELDS 1 f"], "HPERSIST KEY FIELDS 1 f", "HLEN KEY", ":1|"),
        (&["SET KEY v PX 1000"], "APPEND KEY w", "EXISTS KEY", ":0|"),
        (&["SADD KEY a", "EXPIRE KEY 1"], "SADD KEY b", "EXISTS KEY", ":0|"),
    ];

    for (before, during, query, expected) in cases {
        let with_key = |request: &str| request.replace("KEY", &key);
        let before: Vec<String> = before.iter().copied().map(with_key).collect();
        let chunks = save(&before, &[with_key(during)]);

        pass(Duration::from_secs(5));
        let cluster = recover(&chunks);

        assert_eq!(cluster.client(0, Gateway).request(&with_key(query)), expected, "{during}");
    }
}

#[test]
fn expired_keys_take_no_memory_while_loading() {
    let [expired, live] = [0, 1].map(|number| key_of(0, usize::from(PARTITIONS), number));
    let chunks = save(&[format!("SET {expired} v PX 1000"), format!("SET {live} v")], &[]);

    pass(Duration::from_secs(5));
    let cluster = recover(&chunks);

    assert_eq!(cluster.nodes[0].engine().count(0), 1);
}

#[test]
fn served_partition_is_not_loaded_again() {
    let node = loading_node();
    node.replicator().end_disk_recovery(FIRST, true);

    // Publishing configures the partitions before it replaces the view.
    let served = self::node(0, &metadata(1)).view();
    node.replicator().configure_replication(&served);

    assert!(node.replicator().pending_disk_recoveries().is_empty());
    assert!(!node.replicator().begin_disk_recovery(FIRST));
    assert!(node.replicator().has_entries(FIRST));
}

#[test]
fn interrupted_recovery_starts_from_scratch() {
    let node = loading_node();
    let mut withdrawn = recovering();
    withdrawn.table.get_mut(0).expect("a partition").disk_recovery = None;

    node.publish(Arc::new(withdrawn), None);
    node.publish(Arc::new(recovering()), None);
    node.replicator().end_disk_recovery(FIRST, true);

    assert!(!node.replicator().has_recovered(FIRST));
    assert_eq!(node.replicator().pending_disk_recoveries().len(), 1);
}
