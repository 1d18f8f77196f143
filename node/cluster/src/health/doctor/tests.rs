//! Tests that each doctor check can be triggered, and that none fires on a healthy cluster.

use super::*;
use dcache_protocol::checks::CHECKS;
use dcache_protocol::control::{DiskStats, HostStats, JobStatus, Latency, LinkLag, ReplicationStats, Window};
use dcache_protocol::misses::Fraction;
use dcache_protocol::usage::{StoredKey, UsageBy, UsageRow};
use dcache_protocol::{Epoch, NodeId};

fn report(name: &str) -> NodeReport {
    let window = Window { name: "1m".into(), ops_per_second: 5000.0, errors_per_second: 3.0, ..Window::default() };
    NodeReport {
        name: name.into(),
        memory_limit_bytes: 100 << 20,
        buffer_bytes: 1 << 20,
        resident_bytes: 110 << 20,
        latency: Latency { count: 1000, p99_us: 400.0, ..Latency::default() },
        windows: vec![window],
        disk: Some(DiskStats::default()),
        host: HostStats {
            swapped_bytes: Some(1 << 20),
            stolen_share: Some(0.03),
            disk_free_bytes: Some(9 << 30),
            disk_reserve_bytes: Some(1 << 30),
        },
        replication: ReplicationStats {
            links: vec![LinkLag { node: "n9".into(), in_sync: 3, building: 0, entries: 5, lag_ms: 20 }],
            ..ReplicationStats::default()
        },
        ..NodeReport::default()
    }
}

fn status(reports: Vec<NodeReport>) -> ClusterStatus {
    let nodes = (1..).zip(reports).map(|(id, report)| NodeStatus {
        id: NodeId(id),
        name: report.name.clone(),
        reachable: true,
        report: Some(report),
        ..crate::health::tests::node("", dcache_protocol::NodeState::Up, true, 100)
    });
    let empty = serde_json::json!({
        "name": "c", "id": "", "formed": true, "epoch": 1, "leader": null, "quorum": true, "health": "healthy", "findings": [],
        "partitions": 64, "partitionsServed": 64, "slotsUnserved": [], "nodes": [], "answeredBy": "n1", "atUnixMs": 0, "collectedInMs": 1
    });
    ClusterStatus { nodes: nodes.collect(), ..serde_json::from_value(empty).expect("a status") }
}

fn row(name: &str, share: f64) -> UsageRow {
    let row = serde_json::json!({
        "name": name, "requestsASecond": share * 10_000.0, "share": share, "shareError": 0.01, "hitRatio": 1.0,
        "errorsASecond": 0.0, "bytesInASecond": 0.0, "bytesOutASecond": 0.0, "node": "n2"
    });
    serde_json::from_value(row).expect("a row")
}

/// Applies `change` to a healthy cluster and returns the IDs of the checks that fire.
fn found(change: impl FnOnce(&mut Vec<NodeReport>, &mut PartitionTable, &mut Usage, &mut LargestKeys)) -> Vec<String> {
    let mut reports = ["n1", "n2", "n3"].map(report).to_vec();
    let mut table = PartitionTable { epoch: Epoch(1), ops_a_second: vec![100; 64], ..PartitionTable::default() };
    let mut hot = Usage {
        by: UsageBy::Keys,
        window_ms: 60_000,
        requests: 600_000,
        sampled: 30_000,
        items: vec![row("a", 0.1), row("b", 0.05)],
        missing: Vec::new(),
    };
    let mut largest = LargestKeys::default();
    change(&mut reports, &mut table, &mut hot, &mut largest);
    let status = status(reports);
    let misses = Misses::default();
    let metadata = &Metadata::empty();
    let evidence =
        Evidence { status: &status, metadata, partitions: &table, hot: &hot, largest: &largest, misses: &misses };
    let findings = diagnose(evidence);
    findings.into_iter().map(|finding| finding.check).collect()
}

#[test]
fn each_check_detects_its_condition() {
    assert!(found(|_, _, _, _| {}).is_empty());
    assert_eq!(found(|reports, _, _, _| reports[0].replication.links[0].lag_ms = 1500), ["COPY-03"]);
    assert_eq!(found(|reports, _, _, _| reports[1].resident_bytes = 190 << 20), ["MEM-04"]);
    assert_eq!(found(|reports, _, _, _| reports[1].disk.as_mut().expect("disk stats are set").errors = 2), ["DISK-02"]);
    assert_eq!(found(|reports, _, _, _| reports[2].latency.p99_us = 9000.0), ["LAT-01"]);
    assert_eq!(found(|reports, _, _, _| reports[2].windows[0].errors_per_second = 80.0), ["ERR-01"]);
    assert_eq!(found(|reports, _, _, _| reports[0].connections_rejected = 4), ["CLNT-01"]);
    assert_eq!(found(|reports, _, _, _| reports[0].connections_cut = 1), ["CLNT-02"]);
    assert_eq!(found(|reports, _, _, _| reports[1].host.swapped_bytes = Some(30 << 20)), ["OS-01"]);
    assert_eq!(found(|reports, _, _, _| reports[1].host.stolen_share = Some(0.3)), ["OS-02"]);
    assert_eq!(found(|reports, _, _, _| reports[2].host.disk_free_bytes = Some(200 << 20)), ["DISK-01"]);
    assert_eq!(found(|reports, _, _, _| reports[0].insecure = true), ["SEC-01"]);
    assert_eq!(found(|_, table, _, _| table.ops_a_second[7] = 3000), ["HOT-01"]);
    assert_eq!(found(|_, _, hot, _| hot.items[0].share = 0.3), ["HOT-02"]);
    let scripts = |calls| dcache_protocol::control::RemoteScripts { prefix: "bull:".into(), runs: 100, calls };
    assert_eq!(found(|reports, _, _, _| reports[1].remote_scripts.push(scripts(900))), ["LUA-01"]);
    assert!(found(|reports, _, _, _| reports[1].remote_scripts.push(scripts(800))).is_empty());
    let key = StoredKey {
        name: "b".into(),
        namespace: "default".into(),
        kind: "hash".into(),
        bytes: 17 << 20,
        ttl_ms: None,
        node: None,
    };
    assert_eq!(found(|_, _, _, largest| largest.items.push(key)), ["BIG-01"]);
}

#[test]
fn lost_keys_are_reported_for_a_day() {
    let after = |hours: u64| {
        found(|reports, _, _, _| {
            reports[0].lost_keys.no_memory = 7;
            (reports[0].last_loss_unix_ms, reports[0].at_unix_ms) = (Some(1), hours * 3_600_000);
        })
    };
    assert_eq!(after(23), ["DATA-01"]);
    assert!(after(25).is_empty());
}

#[test]
fn lost_partitions_are_reported_for_a_day() {
    let mut metadata = Metadata::empty();
    metadata.lost_partitions = Some(crate::metadata::LostPartitions { count: 3, last_unix_ms: 0 });
    let level = |metadata: &Metadata, hours: u64| lost_partitions(metadata, hours * 3_600_000).map(|found| found.level);
    assert_eq!([level(&metadata, 23), level(&metadata, 25)], [Some(Severity::Info), None]);
    metadata.namespaces.values_mut().for_each(|spec| spec.persist = Some(dcache_protocol::Persist::Stop));
    assert_eq!(level(&metadata, 23), Some(Severity::Warning));
}

#[test]
fn failing_background_job_is_reported() {
    let (name, error) = (Job::PeerCertificate.name().into(), Some("read-only file system".into()));
    let job = JobStatus { name, last_success_unix_ms: None, error };
    assert_eq!(found(|reports, _, _, _| reports[0].jobs.push(job)), ["JOB-01"]);
}

#[test]
fn premature_evictions_are_reported() {
    let of = |share, error| Some(Fraction { share, error });
    let well = NamespaceMisses {
        misses_a_second: 50.0,
        sampled: 2000,
        evicted: Fraction { share: 0.6, error: 0.01 },
        evicted_soon: of(0.08, 0.01),
        ..NamespaceMisses::default()
    };
    assert_eq!(evicted_too_soon(&well), None);
    let found = evicted_too_soon(&NamespaceMisses { evicted_soon: of(0.4, 0.02), ..well.clone() });
    assert_eq!(found.expect("a finding").check, "MEM-03");
    assert_eq!(
        evicted_too_soon(&NamespaceMisses { evicted_soon: of(0.4, 0.35), ..well }),
        None,
        "within the sampling error"
    );
}

#[test]
fn quiet_clusters_have_no_hot_keys() {
    let quiet = |_: &mut Vec<NodeReport>, table: &mut PartitionTable, hot: &mut Usage, _: &mut LargestKeys| {
        table.ops_a_second = vec![0; 64];
        table.ops_a_second[0] = 500;
        (hot.requests, hot.items[0].share) = (20_000, 0.9);
    };
    assert!(found(quiet).is_empty());
}

#[test]
fn check_ids_are_unique() {
    let mut ids: Vec<&str> = CHECKS.iter().map(|check| check.id).collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), CHECKS.len());
}

#[test]
fn idle_node_is_reported_after_failback_period() {
    let found = |served: [u16; 3], uptime_ms| {
        let mut status = status(["n1", "n2", "n3"].map(|name| NodeReport { uptime_ms, ..report(name) }).to_vec());
        for (node, partitions) in status.nodes.iter_mut().zip(served) {
            (node.partitions, node.weight) = (partitions, 100);
        }
        status.idle_nodes().into_iter().map(|(node, share)| (node.name.clone(), share)).collect::<Vec<_>>()
    };
    assert_eq!(found([0, 390, 634], 61_000), [("n1".to_string(), 341)]);
    assert_eq!(found([0, 390, 634], 5_000), []);
    assert_eq!(found([200, 390, 434], 61_000), []);
}

#[test]
fn disk_error_warns_only_while_saves_fail() {
    let level = |error: Option<&str>| {
        let error = error.map(str::to_owned);
        let job = JobStatus { name: Job::Persist.name().into(), last_success_unix_ms: None, error };
        let disk = Some(DiskStats { errors: 3, ..DiskStats::default() });

        unwritten(&NodeReport { disk, jobs: vec![job], ..report("n1") }).map(|finding| finding.level)
    };

    assert_eq!(level(Some("no space left")), Some(Severity::Warning));
    assert_eq!(level(None), Some(Severity::Info));
}
