//! Kills and pauses of the metadata leader, and of several nodes at once.

use crate::lab::{Lab, Path, pass};
use dcache_harness::history::*;
use dcache_harness::*;
use std::time::Duration;

/// Returns the index of the metadata log's leader.
pub fn leader(lab: &Lab, nodes: &[Node]) -> usize {
    let name = |node: &Node| status(&lab.home, node)["leader"].as_str().map(String::from);
    let leader = wait_until("a leader", || name(&nodes[0]));
    nodes.iter().position(|node| node.name == leader).unwrap()
}

/// Injects `fault`, then returns how long it takes until a key of node `of` can be written through node `through`.
fn written_again(lab: &Lab, nodes: &[Node], of: usize, through: usize, fault: impl FnOnce()) -> Duration {
    let before = status(&lab.home, &nodes[through]);
    let serves = |node: &serde_json::Value| node["name"] == *nodes[of].name && node["partitions"] != 0;
    // A leader that has just restarted may have no partitions. Use a key of `through` in that case.
    let of = if before["nodes"].as_array().unwrap().iter().any(serves) { of } else { through };
    let key = key_of(&before, &nodes[of].name, "s:probe:");
    fault();
    time_to_write(&nodes[through].gateway, &key)
}

#[test]
fn strong_writes_survive_leader_kill() {
    let lab = Lab::new(3);
    let mut nodes = lab.cluster(Path::Direct, 1);
    let times = survive_rounds("leader killed", &lab.home, &mut nodes, |_, nodes| {
        let victim = leader(&lab, nodes);
        let took = written_again(&lab, nodes, victim, (victim + 1) % 3, || send("KILL", nodes[victim].process.id()));
        nodes[victim] = lab.start(victim, Path::Direct);
        took
    });
    print_times("leader killed, time to the next write of its keys", times);
}

#[test]
fn strong_writes_survive_leader_pause() {
    let lab = Lab::new(3);
    let mut nodes = lab.cluster(Path::Direct, 1);
    let times = survive_rounds("leader stopped", &lab.home, &mut nodes, |_, nodes| {
        let victim = leader(&lab, nodes);
        let pid = nodes[victim].process.id();
        let took = written_again(&lab, nodes, victim, (victim + 1) % 3, || send("STOP", pid));
        pass(Duration::from_millis(4500).saturating_sub(took), "three leases");
        send("CONT", pid);
        took
    });
    print_times("leader stopped, time to the next write of its keys", times);
}

/// Uses five nodes and two replicas per partition. The kills leave many partitions with a single holder.
#[test]
fn strong_writes_survive_killing_leader_and_another_node() {
    let lab = Lab::new(5);
    let mut nodes = lab.cluster(Path::Direct, 2);
    let times = survive_rounds("leader and another killed", &lab.home, &mut nodes, |_, nodes| {
        let bystander = busiest(&status(&lab.home, &nodes[0]), nodes, |node| node["voter"] == false);
        let victims = [leader(&lab, nodes), bystander];
        let through = (0..5).find(|place| !victims.contains(place)).unwrap();
        let took = written_again(&lab, nodes, bystander, through, || {
            victims.iter().for_each(|victim| send("KILL", nodes[*victim].process.id()));
        });
        for victim in victims {
            nodes[victim] = lab.start(victim, Path::Direct);
        }
        took
    });
    print_times("leader and another killed, time to the next write of its keys", times);
}

/// Without a quorum, no node serves. The survivor's data is available again once another node returns.
#[test]
fn strong_writes_survive_killing_all_but_one_node() {
    let lab = Lab::new(3);
    let mut nodes = lab.cluster(Path::Direct, 2);
    survive_rounds("all but one killed", &lab.home, &mut nodes, |round, nodes| {
        let victims = [(round + 1) % 3, (round + 2) % 3];
        victims.iter().for_each(|victim| send("KILL", nodes[*victim].process.id()));
        let mut client = resp::RespClient::connect(&nodes[round % 3].gateway);
        wait_until("the remaining node rejects writes", || {
            client.request(&["SET", "s:probe", "v"]).starts_with("-CLUSTERDOWN").then_some(())
        });
        for victim in victims {
            nodes[victim] = lab.start(victim, Path::Direct);
        }
    });
}
