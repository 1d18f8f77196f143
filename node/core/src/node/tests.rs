//! Tests for view changes, background work and node statistics.

use super::*;
use crate::session::{Session, Step};
use crate::tests::fixture::{self, Cluster, id, key_of, pass};
use dcache_protocol::{Epoch, Eviction, Match, NamespaceSpec, NodeState, Persist, slot_of};
use dcache_replication::saving::SavingStep;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_test_size::sized;

const WHILE: Duration = Duration::from_millis(250);

/// Runs maintenance until no background work is left.
fn settle(node: &Node) {
    pass(WHILE);
    for _ in 0..10_000 {
        node.maintain(0, 1);
        if node.upkeep.is_idle() {
            return;
        }
    }
    panic!("background work did not finish");
}

fn namespace(name: &str, matches: Match) -> NamespaceSpec {
    NamespaceSpec { name: name.into(), matches: Some(matches), ..NamespaceSpec::default_namespace() }
}

#[test]
fn node_drops_lost_slots_and_keeps_the_rest() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for n in 0..300 {
        client.call(&["SET", &format!("k{n}"), "v"]);
    }
    node.publish(Arc::new(fixture::metadata(3)), Some(id(2)));
    let kept = (0..300).filter(|n| node.view().is_mine(slot_of(format!("k{n}").as_bytes()))).count() as u64;
    assert!(0 < kept && kept < 300);
    assert_eq!(
        node.partition_stats().items.iter().sum::<u64>(),
        kept,
        "lost entries are not counted, even before they are dropped"
    );
    settle(node);
    assert_eq!(node.items(), kept);
    assert_eq!(client.call(&["GET", &key_of(0, 3, 0)]), "$-1\r\n");
    assert_eq!(node.view().leader, Some(id(2)));
}

#[test]
fn regained_slot_starts_empty() {
    let cluster = Cluster::new(2);
    let node = &cluster.nodes[0];
    let key = key_of(0, 2, 0);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.call(&["SET", &key, "stale"]);
    let mut given_away = fixture::metadata(2);
    given_away.table.iter_mut().for_each(|partition| *partition = crate::tests::fixture::held_by(1));
    node.publish(Arc::new(given_away), None);
    assert_eq!(node.items(), 1, "not dropped yet");
    node.publish(Arc::new(fixture::metadata(2)), None);
    assert_eq!(client.call(&["GET", &key]), "$-1\r\n");
    client.call(&["SET", &key, "fresh"]);
    settle(node);
    assert_eq!(client.call(&["GET", &key]), "$5\r\nfresh\r\n");
}

#[test]
fn stray_entries_in_lost_slots_are_dropped() {
    let cluster = Cluster::new(2);
    let node = &cluster.nodes[0];
    let other = key_of(1, 2, 0);
    let slot = slot_of(other.as_bytes()).number();
    let value = dcache_engine::ValueRef::String(b"v");
    let reserve = node.engine().reserve_and_lock(slot, dcache_engine::NamespaceId(0), 500, fixture::UNIX_MS);
    let namespace = dcache_engine::NamespaceId(0);
    reserve.expect("room").set(0, other.as_bytes(), value, None, namespace, fixture::UNIX_MS).expect("room");
    settle(node);
    assert_eq!(node.items(), 1);
    node.sample();
    settle(node);
    assert_eq!(node.items(), 0);
}

#[test]
fn saves_follow_a_namespace_change_before_reclassification() {
    for (before, after) in [(Persist::Off, Persist::Stop), (Persist::Stop, Persist::Off)] {
        let cluster = Cluster::new(1);
        let node = &cluster.nodes[0];
        cluster.client(0, ListenerKind::Gateway).call(&["SET", "session:1", "v"]);

        let default = NamespaceSpec { persist: Some(before), ..NamespaceSpec::default_namespace() };
        let sessions =
            NamespaceSpec { persist: Some(after), ..namespace("sessions", Match::Prefix("session:".into())) };
        let mut metadata = fixture::metadata(1);
        for spec in [default, sessions] {
            metadata.namespaces.insert(spec.name.clone(), spec);
        }
        node.publish(Arc::new(metadata), None);

        let held = node.replicator().savable().into_iter().find(|held| held.items > 0).expect("one key is stored");
        let mut saving = node.replicator().begin_saving(held.partition, true).expect("the node has all data");
        let mut file = Vec::new();
        while node.replicator().save_on(&mut saving, &mut file) == SavingStep::More {}

        assert_eq!(file.is_empty(), after == Persist::Off, "from {before:?} to {after:?}");
    }
}

#[test]
fn log_follows_a_namespace_change_before_reclassification() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.call(&["SET", "job:1", "v"]);

    let jobs = NamespaceSpec { persist: Some(Persist::Log), ..namespace("jobs", Match::Prefix("job:".into())) };
    let mut metadata = fixture::metadata(1);
    metadata.namespaces.insert(jobs.name.clone(), jobs);
    node.publish(Arc::new(metadata), None);

    let log = &node.replication().write_log;
    log.waive();
    for held in node.replicator().savable() {
        let base = node.replicator().adopt_state(held.partition, Default::default()).expect("the node holds it");
        node.replicator().confirm_base(base);
    }

    let before = log.end();

    assert_eq!(client.call(&["DEL", "job:1"]), ":1\r\n");
    assert!(log.end() > before, "the deletion is not logged");
}

#[test]
fn keys_are_reclassified_when_namespaces_change() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for n in 0..40 {
        client.call(&["SET", &format!("session:{n}"), "v"]);
        client.call(&["SET", &format!("user:{n}"), "v"]);
    }
    let items = || -> Vec<(String, u64)> {
        node.namespace_stats().into_iter().map(|stats| (stats.name, stats.items)).collect()
    };
    assert_eq!(items(), [("default".into(), 80)]);
    let mut metadata = fixture::metadata(1);
    let sessions = namespace("sessions", Match::Prefix("session:".into()));
    metadata.namespaces.insert(sessions.name.clone(), sessions);
    node.publish(Arc::new(metadata.clone()), None);
    settle(node);
    assert_eq!(items(), [("default".into(), 40), ("sessions".into(), 40)]);
    metadata.namespaces.remove("sessions");
    let users = namespace("users", Match::Prefix("user:1".into()));
    metadata.namespaces.insert(users.name.clone(), users);
    node.publish(Arc::new(metadata.clone()), None);
    settle(node);
    assert_eq!(items(), [("default".into(), 69), ("users".into(), 11)]);
    metadata.epoch = Epoch(50);
    node.publish(Arc::new(metadata), None);
    assert!(node.upkeep.is_idle(), "unchanged namespaces need no reclassification");
}

#[test]
fn lowered_memory_limit_is_enforced_without_writes() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for n in 0..100 {
        client.call(&["SET", &format!("k{n}"), &"x".repeat(10_000)]);
    }
    let mut metadata = fixture::metadata(1);
    metadata.namespaces.get_mut("default").expect("the default namespace exists").memory_max_bytes = Some(400_000);
    node.publish(Arc::new(metadata), None);
    for _ in 0..10 {
        node.maintain(0, 1);
    }
    let stats = &node.namespace_stats()[0];
    assert!(stats.memory_used_bytes <= 400_000 && stats.items > 10, "{stats:?}");
    assert_eq!(stats.evictions + stats.items, 100);
}

#[test]
fn auto_policy_reports_choice_and_reason() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let choice = |namespace: &str| {
        let all = node.namespace_stats();
        all.into_iter().find(|stats| stats.name == namespace).expect("the namespace exists").chosen
    };
    let [first] = &choice("default")[..] else { panic!("auto is the default") };
    assert_eq!((&*first.node, first.policy, first.since_ms), ("n1", Eviction::Lru, None));
    assert!(first.candidates.is_empty() && first.reason.contains("too few"), "{first:?}");
    // Small and large values are requested equally often, and eight small values take the space of one large value.
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (small, large) = ("x".repeat(1_000), "x".repeat(8_000));
    let mut state = 1u64;
    for _ in 0..sized(16_000, 60_000) {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let key = format!("k{}", (state >> 33) % 60_000);
        if client.call(&["GET", &key]) == "$-1\r\n" {
            client.call(&["SET", &key, if state >> 40 & 1 == 0 { &small } else { &large }]);
        }
    }
    let [now] = &choice("default")[..] else { panic!("expected one choice from the only node") };
    assert!(now.sampled_entries > 500 && now.sample_rate <= 1.0 && now.candidates.len() == 4, "{now:?}");
    assert!(now.candidates.iter().any(|candidate| candidate.policy == now.policy), "{now:?}");
    let mut metadata = fixture::metadata(1);
    metadata.namespaces.get_mut("default").expect("the default namespace exists").eviction = Eviction::Lfu;
    node.publish(Arc::new(metadata), None);
    assert!(choice("default").is_empty(), "a fixed policy reports no choice");
}

#[test]
fn namespace_applies_default_and_maximum_ttl() {
    let cluster = Cluster::new(1);
    let mut metadata = fixture::metadata(1);
    let short = NamespaceSpec {
        default_ttl_ms: Some(60_000),
        max_ttl_ms: Some(90_000),
        ..namespace("short", Match::Database(2))
    };
    metadata.namespaces.insert(short.name.clone(), short);
    cluster.publish(&metadata);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("SELECT 2");
    client.run("SET a v");
    client.run("SET b v EX 10");
    client.run("SET c v EX 1000");
    assert_eq!(client.run("PTTL a"), ":60000\r\n");
    assert_eq!(client.run("PTTL b"), ":10000\r\n");
    assert_eq!(client.run("PTTL c"), ":90000\r\n");
    client.run("SELECT 0");
    client.run("SET a v");
    assert_eq!(client.run("PTTL a"), ":-1\r\n");
}

#[test]
fn expired_entries_are_removed_in_background() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for n in 0..500 {
        client.call(&["SET", &format!("k{n}"), "v", "PX", "100"]);
    }
    client.run("SET stays v");
    assert_eq!(client.run("GET k1"), "$1\r\nv\r\n");
    pass(Duration::from_millis(101));
    assert_eq!(client.run("GET k1"), "$-1\r\n", "each batch reads the clock again");
    for worker in 0..3 {
        (0..50).for_each(|_| _ = node.maintain(worker, 3));
    }
    assert_eq!(node.items(), 1);
    assert_eq!(node.traffic().expirations, 500);
}

#[test]
fn node_becomes_idle_and_checks_clocks_on_wakeup() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let woken = Arc::new(AtomicU64::new(0));
    let counter = woken.clone();
    node.on_activity(Arc::new(move || _ = counter.fetch_add(1, Relaxed)));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let turns = |count: usize| {
        for _ in 0..count {
            pass(Duration::from_millis(10));
            node.maintain(0, 1);
        }
    };
    for _ in 0..30 {
        client.run("SET k v");
        turns(10);
        assert!(!node.is_idle());
    }
    fixture::lease(node);
    turns(150);
    assert!(node.is_idle());
    assert_eq!(woken.load(Relaxed), 0);
    // Simulate a machine pause, during which a failover may have happened.
    fixture::set_clock_ahead(60_000);
    client.run("PING");
    assert!(!node.is_idle() && !node.has_lease(node.now()));
    assert_eq!(woken.load(Relaxed), 1);
    // A blocked client depends on timely maintenance, so the node stays active.
    fixture::lease(node);
    let mut waiting = cluster.client(0, ListenerKind::Gateway);
    waiting.send(b"BLPOP list 0\r\n");
    turns(500);
    assert!(!node.is_idle());
}

#[test]
fn report_reflects_traffic() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for second in 0..8 {
        client.call(&["SET", "k", "v"]);
        client.call(&["GET", "k"]);
        client.call(&["GET", &format!("none{second}")]);
        pass(Duration::from_secs(1));
        node.sample();
    }
    let report = node.report(1000, 10);
    assert_eq!((report.id, report.name.as_str(), report.epoch), (id(0), "n1", Epoch(5)));
    assert_eq!((report.uptime_ms, report.at_unix_ms), (8000, fixture::UNIX_MS + 8000));
    assert_eq!((report.items, report.connections, report.connections_total), (1, 1, 1));
    assert_eq!((report.resident_bytes, report.buffer_bytes), (1000, 10));
    assert_eq!(report.memory_limit_bytes, 64 << 20);
    let traffic = &report.traffic;
    assert_eq!((traffic.commands, traffic.gets, traffic.sets, traffic.hits, traffic.misses), (24, 16, 8, 8, 8));
    assert_eq!(report.latency.count, 24);
    let names: Vec<&str> = report.commands.iter().map(|command| command.name.as_str()).collect();
    assert_eq!(names, ["get", "set"]);
    assert_eq!(report.windows.len(), 1);
    assert_eq!((report.windows[0].seconds, report.windows[0].ops_per_second), (5.0, 3.0));
    assert_eq!((report.windows[0].hits_per_second, report.windows[0].hit_ratio()), (1.0, Some(0.5)));
    assert_eq!(node.latencies_by_command().len(), 2);
}

#[test]
fn latency_is_measured_by_node_clock() {
    let cluster = Cluster::new(3);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.call(&["SET", &key_of(1, 3, 0), "v"]);
    node.sample();
    assert_eq!(node.report(0, 0).latency.max_us, 0.004, "a stopped clock gives the midpoint of the first bucket");
    let mut request = Vec::new();
    let key = key_of(1, 3, 0);
    dcache_protocol::resp::value::encode_request(&["GET", &key], &mut request);
    let mut out = Vec::new();
    let Step::Forward(pending_reply) = client.session.advance(node, &request, &mut out).step else { panic!("{out:?}") };
    pass(Duration::from_millis(3));
    cluster.finish(node, *pending_reply, &mut out);
    node.sample();
    let get = node.command_stats().into_iter().find(|stats| stats.name == "get").expect("called");
    assert!(
        (get.latency.max_us - 3000.0).abs() < 150.0,
        "a forwarded request is timed until its reply arrives: {}",
        get.latency.max_us
    );
}

#[test]
fn partition_ops_reset_when_partition_count_changes() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    cluster.client(0, ListenerKind::Gateway).call(&["SET", "k", "v"]);
    let stats = node.partition_stats();
    assert_eq!((stats.ops.len(), stats.ops.iter().sum::<u64>(), stats.items.iter().sum::<u64>()), (16, 1, 1));
    assert!(stats.memory_bytes.iter().sum::<u64>() > 0);
    node.publish(Arc::new(Metadata::standalone(fixture::record(0))), None);
    let stats = node.partition_stats();
    assert_eq!((stats.ops.len(), stats.ops.iter().sum::<u64>(), stats.items.iter().sum::<u64>()), (1024, 0, 1));
}

#[test]
fn node_marked_down_still_serves_own_slots() {
    let cluster = Cluster::new(2);
    let mut metadata = fixture::metadata(2);
    metadata.nodes.get_mut(&id(0)).expect("a member").state = NodeState::Down;
    cluster.publish(&metadata);
    let key = key_of(0, 2, 0);
    assert_eq!(cluster.client(0, ListenerKind::Gateway).call(&["SET", &key, "v"]), "+OK\r\n");
    assert!(cluster.client(1, ListenerKind::Gateway).call(&["GET", &key]).starts_with("-CLUSTERDOWN"));
    assert_eq!(cluster.client(0, ListenerKind::Gateway).call(&["DBSIZE"]), ":1\r\n");
}

#[test]
fn clients_beyond_limit_are_rejected() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let open = |n: usize| {
        Session::new(node, ListenerKind::Gateway, 0, format!("192.0.2.1:{n}"), String::new(), Arc::new(|| {}))
    };
    let sessions: Vec<Session> = (0..100).take_while(|_| node.clients().admits()).map(open).collect();
    assert_eq!(sessions.len(), 100);
    assert!(!node.clients().admits());
    assert_eq!(node.report(0, 0).connections_rejected, 1);
    drop(sessions);
    assert!(cluster.client(0, ListenerKind::Gateway).request("INFO stats").contains("|rejected_connections:1|"));
}

#[test]
fn random_numbers_are_determined_by_seed() {
    let node = |seed: u64| Node::new(Config { seed, ..fixture::config(0) }, Arc::new(fixture::metadata(1)));
    let three = |node: Arc<Node>| [node.random(), node.random(), node.random()];
    assert_eq!(three(node(7)), three(node(7)));
    assert_ne!(three(node(7)), three(node(8)));
}
