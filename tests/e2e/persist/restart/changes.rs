//! A change of persistence is in effect when its command returns.

use super::*;

fn set_persist(home: &Home, node: &Node, persist: &str) -> Outcome {
    node.run(home, &["namespace", "set", "default", "--persist", persist, "--yes"])
}

fn check_changes(home: &Home, nodes: &mut [Node]) {
    fill(&nodes[0].gateway, "k:", "value");

    for (persist, expected) in [("15m", key_count()), ("off", 0)] {
        let outcome = set_persist(home, &nodes[0], persist);
        assert_eq!(outcome.code, 0, "{outcome:?}");
        kill(nodes);
        assert_eq!(files(home, "n1").is_empty(), expected == 0, "{persist}");

        start_all(home, nodes);
        nodes.iter().for_each(Node::wait_until_ready);
        assert_eq!(served(&nodes[0].gateway, "k:"), expected, "{persist}");
    }
}

#[test]
fn change_survives_an_immediate_crash() {
    let home = Home::for_failover();

    check_changes(&home, &mut [Node::start(&home, "n1", &[])]);
}

#[test]
#[cfg(feature = "slow")]
fn change_survives_an_immediate_crash_of_a_cluster() {
    let home = Home::for_failover();
    let nodes = (1..=3).map(|number| Node::start(&home, &format!("n{number}"), &[])).collect();

    check_changes(&home, &mut formed_of(&home, nodes, "partitions: 16\nreplicas: 1\n"));
}

#[test]
fn change_fails_if_the_keys_cannot_be_saved() {
    let home = Home::for_failover();
    let mut nodes = [Node::start(&home, "n1", &[])];
    fill(&nodes[0].gateway, "k:", "value");
    assert_eq!(set_persist(&home, &nodes[0], "15m").code, 0);

    let manifest = files(&home, "n1")[0].with_file_name("manifest.1");
    std::fs::remove_file(&manifest).and_then(|()| std::fs::create_dir(&manifest)).unwrap();

    let outcome = set_persist(&home, &nodes[0], "off");
    assert_eq!(outcome.code, 9, "{outcome:?}");
    assert!(format!("{outcome:?}").contains("n1: the manifest"), "{outcome:?}");

    let file = home.file("off.yaml", "apiVersion: dcache/v1\nkind: Namespace\nname: default\npersist: off\n");
    for _ in 0..2 {
        let outcome = nodes[0].run(&home, &["apply", "-f", file.to_str().unwrap(), "--yes"]);
        assert_eq!(outcome.code, 9, "{outcome:?}");
    }

    std::fs::remove_dir(&manifest).unwrap();
    wait_until("the change takes effect", || (set_persist(&home, &nodes[0], "off").code == 0).then_some(()));
    let report = String::from_utf8(nodes[0].run(&home, &["doctor"]).stdout).unwrap();
    assert!(!report.contains("cannot write to its disk"), "{report}");

    kill(&mut nodes);
    assert!(files(&home, "n1").is_empty());
}
