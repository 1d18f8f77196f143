//! Network partitions. A node's packets to or from its peers or its clients are dropped, in one direction or both.

use crate::lab::{Lab, Path, cut_while, pass};
use crate::net::{Way, With};
use dcache_harness::history::*;
use dcache_harness::loss::lose_no_more_than_was_shown;
use dcache_harness::*;
use std::time::{Duration, Instant};

/// Three lease periods.
const LONG: Duration = Duration::from_millis(4500);

/// A duration that is always shorter than the remainder of a lease.
const WITHIN_LEASE: Duration = Duration::from_millis(1000);

const FROM_PEERS: [(With, Way); 2] = [(With::Peers, Way::In), (With::Peers, Way::Out)];
const FROM_CLIENTS: [(With, Way); 2] = [(With::Clients, Way::In), (With::Clients, Way::Out)];

#[test]
fn strong_writes_survive_nodes_cut_from_their_peers() {
    let lab = Lab::new(3);
    survive_with("cut", &lab.home, lab.cluster(Path::Direct, 1), |_, victim, time| {
        cut_while(lab.net(victim), &FROM_PEERS, || {
            let began = Instant::now();
            time();
            pass(LONG.saturating_sub(began.elapsed()), "three leases");
        });
    });
}

#[test]
fn strong_writes_survive_nodes_cut_from_their_clients() {
    let lab = Lab::new(3);
    let mut nodes = lab.cluster(Path::Direct, 1);
    let times = survive_rounds("cut from clients", &lab.home, &mut nodes, |_, nodes| {
        let before = status(&lab.home, &nodes[0]);
        let place = busiest(&before, nodes, |_| true);
        let (victim, witness) = (&nodes[place], &nodes[(place + 1) % 3]);
        let key = key_of(&before, &victim.name, "s:probe:");
        cut_while(lab.net(victim), &FROM_CLIENTS, || {
            pass(LONG, "three leases");
            // Clients of the other nodes can still use this node's keys.
            wait_until("the others see it up", || {
                let status = status(&lab.home, witness);
                let mut listed = status["nodes"].as_array().unwrap().iter();
                listed.any(|node| node["name"] == *victim.name && node["reachable"] == true).then_some(())
            });
            time_to_write(&witness.gateway, &key)
        })
    });
    print_times("cut from clients, time to write its keys through another node", times);
}

#[test]
fn strong_writes_survive_one_way_partitions() {
    for way in [Way::In, Way::Out] {
        let lab = Lab::new(3);
        survive_with(&format!("cut one way, {way:?}"), &lab.home, lab.cluster(Path::Direct, 1), |_, victim, time| {
            cut_while(lab.net(victim), &[(With::Peers, way)], || {
                let began = Instant::now();
                time();
                pass(LONG.saturating_sub(began.elapsed()), "three leases");
            });
        });
    }
}

#[test]
fn eventual_loss_is_bounded_when_cut_from_their_peers() {
    let lab = Lab::new(3);
    lose_no_more_than_was_shown(
        "eventual, cut",
        &lab.home,
        lab.cluster(Path::Direct, 1),
        |victim, watch| {
            FROM_PEERS.iter().for_each(|(with, way)| lab.net(victim).cut(*with, *way));
            // Keep writing only while the lease is certain to be valid. The clients then stop, so the reported lag
            // covers all of their writes.
            let until = Instant::now() + WITHIN_LEASE;
            wait_until("writes that no replica receives", || {
                assert!(watch.poll(), "clients and operators reach it");
                (Instant::now() > until).then_some(())
            });
        },
        |victim| FROM_PEERS.iter().for_each(|(with, way)| lab.net(victim).heal(*with, *way)),
    );
}
