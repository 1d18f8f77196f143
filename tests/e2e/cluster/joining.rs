//! Nodes that join or return after the membership has changed, and nodes that must not join.

use dcache_harness::history::formed_of;
use dcache_harness::{Home, Node, send, status, wait_until};

const SPEC: &str = "partitions: 16\nreplicas: 1\n";

fn join_with_token(home: &Home, name: &str, member: &Node) -> Node {
    let token = wait_until("a token is created", || {
        Some(member.run(home, &["cluster", "token", "create"])).filter(|outcome| outcome.code == 0)
    });
    let token = home.file(&format!("{name}.token"), token.stdout);
    Node::start(home, name, &["--join", &member.peers, "--token-file", token.to_str().unwrap()])
}

fn stop(node: &mut Node) {
    send("TERM", node.process.id());
    node.process.wait();
}

fn forget(home: &Home, member: &Node, name: &str) {
    let args = ["cluster", "forget", name, "--confirm", name, "--yes"];
    wait_until("the node is forgotten", || (member.run(home, &args).code == 0).then_some(()));
}

/// Returns the status entry that `observer` has for the node `name`, or null.
fn entry(home: &Home, observer: &Node, name: &str) -> serde_json::Value {
    let status = status(home, observer);
    status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).cloned().unwrap_or_default()
}

#[test]
#[cfg(feature = "slow")]
fn nodes_join_and_return_under_a_later_leader() {
    let home = Home::for_failover();
    let first = formed_of(&home, vec![Node::start(&home, "n1", &[])], SPEC).remove(0);
    first.ok(&home, &["cluster", "secure", "--yes"]);
    let mut replaced = join_with_token(&home, "n3", &first);
    let mut nodes = vec![join_with_token(&home, "n2", &first), first];
    for name in ["n2", "n3"] {
        wait_until("the node votes", || (entry(&home, &nodes[1], name)["voter"] == true).then_some(()));
    }
    let mut absent = join_with_token(&home, "absent", &nodes[1]);
    absent.wait_until_ready();
    stop(&mut absent);
    nodes.push(join_with_token(&home, "later", &nodes[1]));
    stop(&mut replaced);
    forget(&home, &nodes[1], "n3");
    wait_until("the later node votes", || (entry(&home, &nodes[1], "later")["voter"] == true).then_some(()));
    wait_until("the later node leads", || {
        let leader = status(&home, &nodes[2])["leader"].clone();
        let index = nodes.iter().position(|node| leader == *node.name)?;
        if index == 2 {
            return Some(());
        }
        stop(&mut nodes[index]);
        wait_until("the leader changes", || {
            let status = status(&home, &nodes[2]);
            (status["quorum"] == true && status["leader"] != leader).then_some(())
        });
        nodes[index] = nodes[index].again(&home, dcache_harness::binary().as_ref());
        nodes[index].wait_until_ready();
        None
    });
    absent.again(&home, dcache_harness::binary().as_ref()).wait_until_ready();
    join_with_token(&home, "last", &nodes[2]).wait_until_ready();
}

#[test]
#[cfg(feature = "slow")]
fn forgotten_node_joins_again_with_its_old_directory() {
    for is_encrypted in [false, true] {
        let home = Home::for_failover();
        let nodes = formed_of(&home, ["n1", "n2", "n3"].map(|name| Node::start(&home, name, &[])).into(), SPEC);
        if is_encrypted {
            nodes[0].ok(&home, &["cluster", "secure", "--yes"]);
        }
        let join = || match is_encrypted {
            true => join_with_token(&home, "n4", &nodes[0]),
            false => Node::start(&home, "n4", &["--join", &nodes[0].peers]),
        };
        let mut node = join();
        node.wait_until_ready();
        let old_id = entry(&home, &node, "n4")["id"].clone();
        stop(&mut node);
        forget(&home, &nodes[0], "n4");
        let _node = join();
        wait_until("it is a new member", || {
            let entry = entry(&home, &nodes[0], "n4");
            (entry["reachable"] == true && entry["id"] != old_id).then_some(())
        });
    }
}

#[test]
fn duplicate_advertised_addresses_are_rejected() {
    let home = Home::new();
    let first = Node::start(&home, "n1", &[]);
    // The second node listens on another host, but advertises the cluster address of the first.
    let cluster = format!("{}0:{}", home.host(), first.cluster.rsplit_once(':').unwrap().1);
    let start = |name, args: &[&str]| {
        let hosts = [home.host(), &cluster, home.host(), home.host()];
        Node::start_at(&home, name, home.dcache(), hosts, &[&["--announce", home.host()], args].concat())
    };
    let second = start("n2", &[]);
    assert!(second.log().contains(&format!("{} (advertised; listening on {cluster})", first.cluster)));
    let spec = home.file("both.yaml", format!("name: c\nnodes: ['{}', '{}']\n", first.peers, second.peers));
    let refused = first.run(&home, &["cluster", "init", "-f", spec.to_str().unwrap(), "--yes"]);
    assert!(refused.code == 7 && refused.stderr.contains("both advertise the cluster address"), "{refused:?}");
    drop(second);

    let first = formed_of(&home, vec![first], SPEC).remove(0);
    let third = start("n3", &["--join", &first.peers]);
    wait_until("the join is refused", || third.log().contains("both advertise the cluster address").then_some(()));
}
