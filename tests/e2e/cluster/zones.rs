//! Availability zones: the placement of voters, and changing a member's zone.

use dcache_harness::admin::Admin;
use dcache_harness::history::formed;
use dcache_harness::*;
use std::collections::BTreeSet;

/// Returns the zones that have a voter.
fn voting_zones(admin: &Admin) -> BTreeSet<String> {
    admin.status().nodes.into_iter().filter(|node| node.voter).map(|node| node.zone).collect()
}

fn start_in_zones(home: &Home, zones: &[&str]) -> Vec<Node> {
    (1..).zip(zones).map(|(n, zone)| Node::start(home, &format!("n{n}"), &["--zone", zone])).collect()
}

#[test]
fn init_spreads_voters_across_zones() {
    let home = Home::new();
    let nodes = formed(&home, start_in_zones(&home, &["a", "a", "b", "c"]), 1);
    assert_eq!(voting_zones(&Admin::of(&nodes[..1])).len(), 3);
}

#[test]
fn changed_zone_takes_effect_and_moves_a_vote() {
    let home = Home::new();
    let mut nodes = formed(&home, start_in_zones(&home, &["a"; 4]), 1);
    let mut moved = nodes.remove(3);
    send("TERM", moved.process.id());
    moved.process.wait();
    let _moved = Node::start(&home, "n4", &["--zone", "b"]);
    let admin = Admin::of(&nodes[..1]);
    wait_until("zone b has a voter", || voting_zones(&admin).contains("b").then_some(()));
    let doctor = nodes[0].run(&home, &["doctor", "ZONE"]);
    assert!(doctor.text().contains("ZONE-02") && doctor.text().contains("ZONE-03"), "{doctor:?}");
}

#[test]
fn assigned_zone_spreads_replicas_and_survives_restart() {
    let home = Home::new();
    let mut nodes = formed(&home, start_in_zones(&home, &["a"; 3]), 1);
    let admin = Admin::of(&nodes[..1]);
    assert_eq!(nodes[0].run(&home, &["cluster", "zone", "n3", "b c", "--yes"]).code, 2);
    nodes[0].ok(&home, &["cluster", "zone", "n3", "b", "--yes"]);
    wait_until("the only node in zone b holds every partition", || {
        (admin.held()["n3"].1 == partitions()).then_some(())
    });
    let mut moved = nodes.remove(2);
    send("TERM", moved.process.id());
    moved.process.wait();
    let moved = Node::start(&home, "n3", &["--zone", "a"]);
    moved.wait_until_ready();
    wait_until("the node warns", || moved.log().contains("`dcache cluster zone` overrides it").then_some(()));
    assert!(admin.status().nodes.iter().any(|node| node.name == "n3" && node.zone == "b"));
}
