//! Tests that commands have their documented effect, refused commands change nothing, and all nodes reach the same
//! state.

use super::libraries::{Function, LIBRARIES_BYTES_MAX, LIBRARIES_MAX, LIBRARY_BYTES_MAX, Library, Restore, find};
use super::users::UserRules;
use super::*;
use crate::failover::Member;
use crate::placement::{self, Assignment, Candidate};
use dcache_protocol::operation::OperationKind;
use dcache_protocol::{Eviction, Incarnation, Match, NodeState, Persist, Placement};
use proptest::prelude::*;
use std::collections::BTreeSet;

pub(crate) fn node(id: u64, incarnation: u64) -> NodeRecord {
    NodeRecord {
        zone: "a".into(),
        addresses: Addresses { peers: format!("10.0.0.{id}:7400"), ..Addresses::default() },
        memory_bytes: 1 << 30,
        ..NodeRecord::new(NodeId(id), Incarnation(incarnation), format!("n{id}"))
    }
}

fn namespace(name: &str, prefix: &str) -> NamespaceSpec {
    NamespaceSpec {
        name: name.into(),
        matches: Some(Match::Prefix(prefix.into())),
        ..NamespaceSpec::default_namespace()
    }
}

fn spec(partitions: u16) -> ClusterSpec {
    ClusterSpec {
        name: "test".into(),
        partitions,
        replicas: 1,
        rebuild_after_ms: 60_000,
        failure_timeout: FailureTimeout::DEFAULT,
        auto_rebalance: false,
        nodes: Vec::new(),
        namespaces: Vec::new(),
    }
}

fn form(partitions: u16, nodes: u64, namespaces: Vec<NamespaceSpec>) -> Command {
    let nodes: Vec<NodeRecord> = (1..=nodes).map(|id| node(id, 1)).collect();
    let candidates: Vec<Candidate> =
        nodes.iter().map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() }).collect();
    let table = placement::place(partitions, &candidates, &[]);
    Command::Form {
        cluster_id: NodeId(99),
        spec: spec(partitions),
        nodes,
        table,
        namespaces,
        users: Users::new(),
        pin_rules: PinRules::new(),
        authority: None,
    }
}

/// Returns a formed cluster with 128 partitions, each with one replica.
pub(crate) fn cluster(nodes: u64) -> Metadata {
    let Command::Form { cluster_id, spec, nodes, table, namespaces, users, pin_rules, authority } =
        form(128, nodes, Vec::new())
    else {
        unreachable!()
    };
    let candidates: Vec<Candidate> =
        nodes.iter().map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() }).collect();
    let table = placement::place_replicas(&table, &candidates, 2, &[]);
    let mut metadata = Metadata::empty();
    metadata
        .apply(&Command::Form { cluster_id, spec, nodes, table, namespaces, users, pin_rules, authority }, 0)
        .expect("forms");
    metadata
}

fn formed() -> Metadata {
    let mut metadata = Metadata::empty();
    metadata.apply(&form(16, 3, vec![namespace("sessions", "session:")]), 0).expect("forms");
    metadata
}

/// Applies `command`, asserts that it is refused without changing anything, and returns the reason.
fn refused(metadata: &Metadata, command: Command) -> ChangeRefused {
    let mut after = metadata.clone();
    let refusal = after.apply(&command, 0).expect_err("is refused");
    assert_eq!(&after, metadata, "a refusal changes nothing");
    refusal
}

#[test]
fn forming_assigns_every_slot_at_epoch_one() {
    let metadata = formed();
    assert!(metadata.is_formed());
    assert_eq!(metadata.epoch, Epoch(1));
    assert!(Slot::all().all(|slot| metadata.holder_of(slot).is_some()));
    let partitions: usize = (1..=3).map(|id| metadata.partitions_of(NodeId(id)).count()).sum();
    assert_eq!(partitions, 16);
    assert_eq!(metadata.namespaces.keys().collect::<Vec<_>>(), ["default", "sessions"]);
    assert_eq!(metadata.peers_besides(NodeId(1)).map(|(id, _)| id).collect::<Vec<_>>(), [NodeId(2), NodeId(3)]);
    assert_eq!(metadata.check(), Ok(()));
}

#[test]
fn form_is_accepted_once_and_only_if_valid() {
    assert_eq!(refused(&formed(), form(16, 3, Vec::new())), ChangeRefused::AlreadyFormed);
    let empty = Metadata::empty();
    let Command::Form { cluster_id, spec, nodes, table, namespaces, .. } = form(16, 3, Vec::new()) else {
        unreachable!()
    };
    let form_with = |nodes: &[NodeRecord], table: &[Assignment], spec: &ClusterSpec, namespaces: Vec<NamespaceSpec>| {
        let (nodes, table, spec) = (nodes.to_vec(), table.to_vec(), spec.clone());
        refused(
            &empty,
            Command::Form {
                cluster_id,
                spec,
                nodes,
                table,
                namespaces,
                users: Users::new(),
                pin_rules: PinRules::new(),
                authority: None,
            },
        )
    };
    let invalid = |refusal: ChangeRefused| assert!(matches!(refusal, ChangeRefused::Invalid(_)), "{refusal}");
    invalid(form_with(&nodes[..2], &table, &spec, namespaces.clone()));
    invalid(form_with(&nodes, &table[1..], &spec, namespaces.clone()));
    invalid(form_with(&nodes, &vec![Assignment::default(); 16], &spec, namespaces.clone()));
    for partitions in [0, 12, 32768] {
        let table = vec![table[0].clone(); usize::from(partitions)];
        invalid(form_with(&nodes, &table, &ClusterSpec { partitions, ..spec.clone() }, namespaces.clone()));
    }
    invalid(form_with(&nodes, &table, &spec, vec![namespace("a", "x:"), namespace("b", "x:")]));
    let twins = [nodes[0].clone(), nodes[1].clone(), NodeRecord { name: "n1".into(), ..nodes[2].clone() }];
    assert_eq!(form_with(&twins, &table, &spec, namespaces), ChangeRefused::NameInUse("n1".into()));
}

#[test]
fn node_registers_expires_and_returns() {
    let mut metadata = formed();
    assert_eq!(refused(&metadata, Command::Register { node: node(2, 1) }), ChangeRefused::NoChange);
    let stale = Command::Expire { node: NodeId(2), incarnation: Incarnation(7) };
    assert_eq!(refused(&metadata, stale), ChangeRefused::NoChange, "an expiry applies to one process");

    let expire = Command::Expire { node: NodeId(2), incarnation: Incarnation(1) };
    assert_eq!(metadata.apply(&expire, 0), Ok(Epoch(2)));
    assert_eq!(metadata.nodes[&NodeId(2)].state, NodeState::Down);
    assert_eq!(metadata.partitions_of(NodeId(2)).count(), formed().partitions_of(NodeId(2)).count());
    assert_eq!(refused(&metadata, expire), ChangeRefused::NoChange);

    let returned = NodeRecord { weight: 500, zone: "b".into(), state: NodeState::Down, ..node(2, 8) };
    assert_eq!(metadata.apply(&Command::Register { node: returned }, 0), Ok(Epoch(3)));
    assert_eq!(metadata.nodes[&NodeId(2)], node(2, 8), "the node is up and keeps its original weight and zone");

    let thief = NodeRecord { name: "n1".into(), ..node(4, 1) };
    assert_eq!(refused(&metadata, Command::Register { node: thief }), ChangeRefused::NameInUse("n1".into()));
    assert_eq!(metadata.apply(&Command::Register { node: node(4, 1) }, 0), Ok(Epoch(4)));
    assert_eq!(metadata.partitions_of(NodeId(4)).count(), 0, "joining alone moves no partitions");
}

#[test]
fn namesake_cannot_displace_the_only_disk() {
    let namesake = || Command::Register { node: NodeRecord { name: "n2".into(), ..node(4, 1) } };
    let without_n2 = |persist| {
        let mut metadata = formed();
        metadata.namespaces.values_mut().for_each(|spec| spec.persist = Some(persist));
        metadata.apply(&Command::Expire { node: NodeId(2), incarnation: Incarnation(1) }, 0).expect("it was up");
        metadata
    };

    assert!(refused(&without_n2(Persist::Stop), namesake()).to_string().contains("dcache cluster forget n2"));
    without_n2(Persist::Off).apply(&namesake(), 0).expect("no disk has its keys");
}

#[test]
fn level_follows_lowest_node_and_excludes_older_builds() {
    let at = |id: u64, incarnation: u64, level: u16| Command::Register {
        node: NodeRecord { level, version: format!("0.{level}.0"), ..node(id, incarnation) },
    };
    let mut metadata = Metadata { level: 1, ..formed() };
    metadata.nodes.values_mut().for_each(|node| node.level = 1);
    let pinned = NamespaceSpec {
        name: "queues".into(),
        matches: Some(Match::Database(1)),
        placement: Placement::Pinned,
        ..NamespaceSpec::default_namespace()
    };
    let pinned = Command::SetNamespace { spec: Box::new(pinned) };
    refused(&metadata, pinned.clone());
    for (id, level) in [(1, 1), (2, 1), (3, 2)] {
        metadata.apply(&at(id, 2, 2), 0).expect("a new process");
        assert_eq!(metadata.level, level, "after {id}");
        if id == 2 {
            metadata.apply(&at(1, 3, 1), 0).expect("a downgrade is still allowed");
            metadata.apply(&at(1, 4, 2), 0).expect("the node is upgraded again");
        }
    }
    let late = refused(&metadata, at(1, 5, 1));
    assert!(late.to_string().contains("protocol level 1, but the cluster is at level 2"), "{late}");
    // An old build cannot even replace a node of the same name that is down.
    let gone = Command::Expire { node: NodeId(2), incarnation: Incarnation(2) };
    metadata.apply(&gone, 0).expect("it was up");
    let Command::Register { node: mut heir } = at(9, 1, 1) else { unreachable!() };
    heir.name = "n2".into();
    refused(&metadata, Command::Register { node: heir });
    assert_eq!(metadata.level, 2);
    metadata.apply(&pinned, 0).expect("all nodes support pinned namespaces");
}

#[test]
fn upgrade_tracks_replaced_and_joined_nodes() {
    let mut metadata = formed();
    let start = Start {
        kind: OperationKind::Upgrade,
        nodes: vec![NodeId(1), NodeId(2), NodeId(3)],
        plan: "0badcafe".into(),
        topology: metadata.topology,
        pace: Default::default(),
        moves: Vec::new(),
        to: Some("0.2.0".into()),
    };
    metadata.apply(&Command::StartOperation { start }, 0).expect("no operation is in progress");
    let step = |metadata: &mut Metadata, step| {
        let operation = metadata.operation().expect("in progress").id;
        metadata.apply(&Command::StepOperation { operation, step }, 0).map(drop)
    };
    let upgrade = |metadata: &Metadata| metadata.operation().expect("in progress").upgrade.clone().expect("an upgrade");
    step(&mut metadata, OperationStep::BeginNodeUpgrade(NodeId(1))).expect("upgrade starts");
    step(&mut metadata, OperationStep::EndNodeUpgrade(NodeId(1))).expect("done");
    step(&mut metadata, OperationStep::BeginNodeUpgrade(NodeId(2))).expect("upgrade starts");
    // The node lost its data directory and returns with a new ID.
    let gone = Command::Expire { node: NodeId(2), incarnation: Incarnation(1) };
    metadata.apply(&gone, 0).expect("it was up");
    let heir = NodeRecord { name: "n2".into(), ..node(9, 1) };
    metadata.apply(&Command::Register { node: heir }, 0).expect("replaces the old node");
    assert_eq!((upgrade(&metadata).current, upgrade(&metadata).done), (Some(NodeId(9)), vec![NodeId(1)]));
    step(&mut metadata, OperationStep::EndNodeUpgrade(NodeId(9))).expect("done");
    // One node reverts to its old build, and a new node joins.
    step(&mut metadata, OperationStep::BeginNodeUpgrade(NodeId(1))).expect("upgrade starts again");
    assert_eq!(upgrade(&metadata).done, [NodeId(9)]);
    metadata.apply(&Command::Register { node: node(4, 1) }, 0).expect("it joins");
    step(&mut metadata, OperationStep::BeginNodeUpgrade(NodeId(4))).expect("upgrade starts");
    let operation = metadata.operation().expect("in progress");
    assert_eq!(operation.nodes, [1, 9, 3, 4].map(NodeId));
    assert_eq!(operation.names, ["n1", "n2", "n3", "n4"]);
}

#[test]
fn namespaces_are_set_and_deleted() {
    let mut metadata = formed();
    let lfu = NamespaceSpec { eviction: Eviction::Lfu, ..namespace("sessions", "session:") };
    assert_eq!(metadata.apply(&Command::SetNamespace { spec: Box::new(lfu.clone()) }, 0), Ok(Epoch(2)));
    assert_eq!(refused(&metadata, Command::SetNamespace { spec: Box::new(lfu) }), ChangeRefused::NoChange);
    let clash = refused(&metadata, Command::SetNamespace { spec: Box::new(namespace("other", "session:")) });
    assert_eq!(clash.to_string(), "namespace `sessions` already matches the same keys");
    let wrong = refused(&metadata, Command::SetNamespace { spec: Box::new(namespace("a b", "x")) });
    assert!(matches!(wrong, ChangeRefused::Invalid(_)), "{wrong}");

    assert_eq!(metadata.apply(&Command::DeleteNamespace { name: "sessions".into() }, 0), Ok(Epoch(3)));
    let again = refused(&metadata, Command::DeleteNamespace { name: "sessions".into() });
    assert_eq!(again, ChangeRefused::NoSuchNamespace("sessions".into()));
    let kept = refused(&metadata, Command::DeleteNamespace { name: namespace::DEFAULT.into() });
    assert!(matches!(kept, ChangeRefused::Invalid(_)), "{kept}");
}

#[test]
fn namespace_count_is_limited() {
    let mut metadata = formed();
    for number in metadata.namespaces.len()..namespace::NAMESPACES_MAX {
        let spec = namespace(&format!("n{number}"), &format!("{number}:"));
        metadata.apply(&Command::SetNamespace { spec: Box::new(spec) }, 0).expect("fits");
    }
    let refusal = refused(&metadata, Command::SetNamespace { spec: Box::new(namespace("more", "more:")) });
    assert_eq!(refusal.to_string(), "a cluster can have at most 256 namespaces");
    let known = NamespaceSpec { eviction: Eviction::Fifo, ..namespace("sessions", "session:") };
    metadata
        .apply(&Command::SetNamespace { spec: Box::new(known) }, 0)
        .expect("an existing namespace can still be changed");
}

#[test]
fn standalone_node_owns_every_slot() {
    let metadata = Metadata::standalone(node(7, 1));
    assert!(!metadata.is_formed());
    assert!(Slot::all().all(|slot| metadata.holder_of(slot).is_some_and(|node| node.id == NodeId(7))));
    assert_eq!(metadata.check(), Ok(()));
}

#[test]
fn check_rejects_unknown_format_and_invalid_table() {
    assert!(Metadata { format: FORMAT + 1, ..formed() }.check().is_err_and(|why| why.contains("another version")));
    assert!(Metadata { table: Configurations::default(), ..formed() }.check().is_err());
    assert!(
        Metadata { partitions: 32768, table: (0..32768).map(|_| Configuration::default()).collect(), ..formed() }
            .check()
            .is_err()
    );
    assert!(Metadata { namespaces: BTreeMap::new(), ..formed() }.check().is_err());
}

#[test]
fn older_serialised_forms_remain_readable() {
    let command: Command =
        serde_json::from_str(r#"{"expire":{"node":"0000000000000002","incarnation":"0000000000000001"}}"#)
            .expect("reads");
    assert_eq!(command, Command::Expire { node: NodeId(2), incarnation: Incarnation(1) });
    let assignment: Assignment = serde_json::from_str(r#"{"primary":"0000000000000001"}"#).expect("reads");
    assert_eq!(assignment, Assignment { primary: Some(NodeId(1)), backups: Vec::new() });
}

fn commands() -> impl Strategy<Value = Command> {
    let id = 1u64..6;
    let name = || prop_oneof![Just("default"), Just("a"), Just("b"), Just("c"), Just("not a name")];
    prop_oneof![
        1 => (0u16..6, 1u64..4).prop_map(|(power, nodes)| form(1 << power, nodes, Vec::new())),
        4 => (id.clone(), 0u64..3, 1u64..6).prop_map(|(id, incarnation, name)| {
            Command::Register { node: NodeRecord { name: format!("n{name}"), ..node(id, incarnation) } }
        }),
        4 => (id.clone(), 0u64..3).prop_map(|(id, incarnation)| {
            Command::Expire { node: NodeId(id), incarnation: Incarnation(incarnation) }
        }),
        2 => prop::collection::vec((id, 0u64..3), 0..4).prop_map(|members| {
            let member = |(id, incarnation)| Member { node: NodeId(id), incarnation: Incarnation(incarnation) };
            Command::ExpireAll { members: members.into_iter().map(member).collect() }
        }),
        4 => (name(), 0u16..4, prop::sample::select(&Eviction::ALL[..])).prop_map(|(name, number, eviction)| {
            let matches = (name != namespace::DEFAULT).then_some(Match::Database(number));
            let spec = NamespaceSpec { name: name.into(), matches, eviction, ..NamespaceSpec::default_namespace() };
            Command::SetNamespace { spec: Box::new(spec) }
        }),
        2 => name().prop_map(|name| Command::DeleteNamespace { name: name.into() }),
    ]
}

proptest! {
    #[test]
    fn all_nodes_reach_the_same_valid_state(commands in prop::collection::vec(commands(), 0..40)) {
        let (mut here, mut there) = (Metadata::empty(), Metadata::empty());
        for command in &commands {
            let before = here.clone();
            let result = here.apply(command, 0);
            // The other node reads the command from the log, and restores its state from a snapshot.
            let command: Command = serde_json::from_str(&serde_json::to_string(command).expect("writes")).expect("reads");
            prop_assert_eq!(&there.apply(&command, 0), &result);
            there = serde_json::from_str(&serde_json::to_string(&there).expect("writes")).expect("reads");
            prop_assert_eq!(&there, &here);
            match result {
                Ok(epoch) => {
                    prop_assert_eq!(epoch, Epoch(before.epoch.0 + 1));
                    prop_assert_eq!(here.epoch, epoch);
                }
                Err(_) => prop_assert_eq!(&here, &before, "a refusal changes nothing"),
            }
            prop_assert_eq!(here.check(), Ok(()));
            let names: BTreeSet<&str> = here.nodes.values().map(|node| node.name.as_str()).collect();
            prop_assert_eq!(names.len(), here.nodes.len(), "names are unique");
            let matches: Vec<_> = here.namespaces.values().map(|namespace| &namespace.matches).collect();
            prop_assert!((1..matches.len()).all(|i| !matches[..i].contains(&matches[i])), "matches are unique");
        }
    }
}

fn library(code: &str, functions: &[&str]) -> Arc<Library> {
    let functions = functions.iter().map(|name| (name.to_string(), Function::default())).collect();
    Arc::new(Library { code: code.into(), functions })
}

fn set_library(name: &str, functions: &[&str]) -> Command {
    Command::SetLibrary { name: name.into(), library: library(name, functions), replaces: false }
}

#[test]
fn library_and_function_names_are_unique() {
    let mut metadata = formed();
    metadata.apply(&set_library("a", &["f", "g"]), 0).expect("the first one");
    let topology = metadata.topology;
    assert_eq!(
        refused(&metadata, set_library("a", &["h"])),
        ChangeRefused::Invalid("Library 'a' already exists".into())
    );
    let twice = ChangeRefused::Invalid("Function F already exists".into());
    assert_eq!(refused(&metadata, set_library("b", &["F"])), twice);
    assert!(matches!(refused(&metadata, set_library("b-", &["h"])), ChangeRefused::Invalid(_)));
    let replaced = Command::SetLibrary { name: "a".into(), library: library("new", &["f"]), replaces: true };
    metadata.apply(&replaced, 0).expect("it may be replaced");
    assert_eq!(refused(&metadata, replaced), ChangeRefused::NoChange);
    metadata.apply(&set_library("b", &["g"]), 0).expect("g is no longer registered");
    assert_eq!(find(&metadata.libraries, "G").map(|found| (found.0, found.2)), Some(("b", "g")));
    metadata.apply(&Command::DeleteLibrary { name: "a".into() }, 0).expect("it is there");
    let gone = ChangeRefused::Invalid("Library not found".into());
    assert_eq!(refused(&metadata, Command::DeleteLibrary { name: "a".into() }), gone);
    assert_eq!(metadata.topology, topology, "libraries do not affect the topology");

    let text = serde_json::to_string(&metadata).expect("it can be written");
    assert_eq!(serde_json::from_str::<Metadata>(&text).expect("and read"), metadata);
    let without = serde_json::to_string(&formed()).expect("it can be written");
    assert!(!without.contains("libraries"), "the field is omitted for older builds");
    assert_eq!(
        serde_json::from_str::<Metadata>(&without).expect("the older form is readable").libraries,
        Libraries::new()
    );
}

#[test]
fn restoring_libraries_is_atomic() {
    let mut metadata = formed();
    metadata.apply(&set_library("a", &["f"]), 0).expect("the first one");
    let of = |policy, all: &[(&str, &str)]| {
        let libraries = all.iter().map(|(name, function)| (name.to_string(), library(name, &[function]))).collect();
        Command::RestoreLibraries { libraries, policy }
    };
    let exists = ChangeRefused::Invalid("Library a already exists".into());
    assert_eq!(refused(&metadata, of(Restore::Append, &[("b", "g"), ("a", "f")])), exists);
    let clash = ChangeRefused::Invalid("Function f already exists".into());
    assert_eq!(refused(&metadata, of(Restore::Replace, &[("b", "f")])), clash);
    metadata.apply(&of(Restore::Replace, &[("a", "h"), ("b", "f")]), 0).expect("a no longer registers f");
    metadata.apply(&of(Restore::Append, &[("c", "g")]), 0).expect("it is new");
    assert_eq!(metadata.libraries.len(), 3);
    metadata.apply(&of(Restore::Flush, &[("d", "f")]), 0).expect("the other libraries are deleted");
    assert_eq!(metadata.libraries.keys().collect::<Vec<_>>(), ["d"]);
    metadata.apply(&of(Restore::Flush, &[]), 0).expect("all libraries are deleted");
    assert_eq!(refused(&metadata, of(Restore::Flush, &[])), ChangeRefused::NoChange);
}

#[test]
fn libraries_have_limits_and_require_protocol_level() {
    let mut metadata = formed();
    for number in 0..LIBRARIES_MAX {
        metadata.apply(&set_library(&format!("l{number}"), &[&format!("f{number}")]), 0).expect("it fits");
    }
    let refusal = refused(&metadata, set_library("more", &["more"]));
    assert!(refusal.to_string().contains("at most 64 libraries"), "{refusal}");

    let large = |name: &str, bytes: usize| {
        let library = library(&"x".repeat(bytes), &[name]);
        Command::SetLibrary { name: name.into(), library, replaces: false }
    };
    let mut metadata = formed();
    let refusal = refused(&metadata, large("a", LIBRARY_BYTES_MAX + 1));
    assert!(refusal.to_string().contains("longer than"), "{refusal}");
    let most = LIBRARIES_BYTES_MAX / LIBRARY_BYTES_MAX;
    for number in 0..most {
        metadata.apply(&large(&format!("l{number}"), LIBRARY_BYTES_MAX - 2), 0).expect("it fits");
    }
    let refusal = refused(&metadata, large("more", LIBRARY_BYTES_MAX / 2));
    assert!(refusal.to_string().contains("total size of all libraries"), "{refusal}");

    let mut metadata = Metadata { level: 1, ..formed() };
    metadata.nodes.values_mut().for_each(|node| node.level = 1);
    assert!(matches!(refused(&metadata, set_library("a", &["f"])), ChangeRefused::TooEarly(_)));
}

#[test]
fn users_store_hashes_and_require_protocol_level() {
    let mut metadata = formed();
    let set = |name: &str, rules: &[&str]| {
        let rules = rules.iter().map(|rule| rule.to_string()).collect();
        Command::SetUsers { rules: UserRules::from([(name.into(), rules)]), roles: BTreeMap::new() }
    };
    metadata.apply(&set("ana", &["on", ">secret", "~a:*", "+@all"]), 0).expect("a user");
    assert_eq!(refused(&metadata, set("ana", &["+@all"])), ChangeRefused::NoChange);
    let wrong = refused(&metadata, set("ana", &["nosuch"])).to_string();
    assert_eq!(wrong, "Error in ACL SETUSER modifier 'nosuch': Syntax error");
    let text = serde_json::to_string(&metadata).expect("it can be written");
    assert!(text.contains("#2bb80d53") && !text.contains("secret"), "{text}");
    assert_eq!(serde_json::from_str::<Metadata>(&text).expect("and read"), metadata);
    assert!(
        !serde_json::to_string(&formed()).expect("written").contains("users"),
        "the field is omitted for older builds"
    );

    // A new cluster inherits the users of the node that formed it.
    let Command::Form { cluster_id, spec, mut nodes, table, namespaces, .. } = form(16, 3, Vec::new()) else {
        unreachable!()
    };
    let form = |nodes| Command::Form {
        cluster_id,
        spec: spec.clone(),
        nodes,
        table: table.clone(),
        namespaces: namespaces.clone(),
        users: metadata.users.clone(),
        pin_rules: PinRules::new(),
        authority: None,
    };
    let mut other = Metadata::empty();
    other.apply(&form(nodes.clone()), 0).expect("forms");
    assert_eq!(other.users, metadata.users);
    nodes[1].level = 2;
    assert!(matches!(refused(&Metadata::empty(), form(nodes)), ChangeRefused::TooEarly(_)));

    let delete = |name: &str| Command::DeleteUsers { names: vec![name.into()] };
    metadata.apply(&delete("ana"), 0).expect("it is there");
    assert_eq!(refused(&metadata, delete("ana")), ChangeRefused::NoChange);
    assert!(refused(&metadata, delete("default")).to_string().contains("cannot be removed"));

    let mut metadata = Metadata { level: 2, ..formed() };
    metadata.nodes.values_mut().for_each(|node| node.level = 2);
    assert!(matches!(refused(&metadata, set("ana", &["on"])), ChangeRefused::TooEarly(_)));
}

#[test]
fn stale_window_and_persistence_require_protocol_level() {
    let default = NamespaceSpec::default_namespace();
    let graced = NamespaceSpec { grace_ms: Some(60_000), ..default.clone() };
    for spec in [graced, NamespaceSpec { persist: Some(Persist::Every(60_000)), ..default }] {
        let set = Command::SetNamespace { spec: Box::new(spec) };
        let mut metadata = Metadata { level: 2, ..formed() };
        metadata.nodes.values_mut().for_each(|node| node.level = 2);
        let refusal = refused(&metadata, set.clone());
        assert!(refusal.to_string().contains("until all nodes are upgraded"), "{refusal}");
        formed().apply(&set, 0).expect("all nodes run this release");
    }
}

#[test]
fn raised_failure_timeout_requires_level_four() {
    let form_with = |failure_timeout, level| {
        let mut command = form(16, 3, Vec::new());
        if let Command::Form { spec, nodes, .. } = &mut command {
            (spec.failure_timeout, nodes[2].level) = (failure_timeout, level);
        }
        command
    };
    let mut metadata = Metadata::empty();
    assert_eq!(metadata.check_level(&form_with(FailureTimeout::DEFAULT, 3)), Ok(()));
    assert!(matches!(metadata.apply(&form_with(FailureTimeout::MAX, 3), 0), Err(ChangeRefused::TooEarly(_))));

    metadata.apply(&form_with(FailureTimeout::MAX, 4), 0).expect("forms");
    assert_eq!(metadata.failure_timeout(), FailureTimeout::MAX);
    let old = Command::Register { node: NodeRecord { level: 3, ..node(4, 1) } };
    assert!(matches!(metadata.apply(&old, 0), Err(ChangeRefused::Invalid(_))));
}

#[test]
fn default_failure_timeout_is_not_serialised() {
    assert!(!serde_json::to_string(&cluster(3)).expect("serialises").contains("failure-timeout"));
}
