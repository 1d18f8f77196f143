//! Tests of `stop-writes-on-bgsave-error`.

use super::fixture::{Cluster, metadata, node, saving};
use dcache_state::clients::listener_kind::ListenerKind;

#[test]
fn failed_save_does_not_split_a_request() {
    let mut metadata = saving(metadata(1));
    let node = node(0, &metadata);
    let cluster = Cluster::of(vec![node.clone()]);
    metadata.epoch.0 += 1;
    cluster.publish(&metadata);
    node.maintain(0, 1);

    let mut client = cluster.client(0, ListenerKind::Gateway);
    let log = &node.replication().write_log;

    log.as_mini_transaction(|| {
        assert_eq!(client.run("SUNIONSTORE {a}1 {a}2").trim(), ":0");
        log.set_failed_save(true);
        assert_eq!(client.run("SUNIONSTORE {a}1 {a}2").trim(), ":0");
    });

    let refused = client.run("SUNIONSTORE {a}1 {a}2");
    assert!(refused.starts_with("-MISCONF"), "{refused}");
}
