//! Cluster operations through the CLI: add, drain, remove, rebalance, maintenance and upgrade, with their dry runs,
//! prompts, watching, cancellation and stale plans.
//!
//! These tests check the output that an operator sees. `tests/moves` checks that no write is lost while partitions
//! move.

use crate::cli::completion::offers;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, Outcome, Process, read_all, run_with_input, send, status, wait_until};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// Forms a cluster of three nodes with 32 partitions. `spec` holds additional lines for `cluster.yaml`.
fn three(home: &Home, spec: &str) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &[])).collect();
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let file = home.file("cluster.yaml", format!("name: trio\npartitions: 32\n{spec}nodes:\n{list}"));
    nodes[0].ok(home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
    wait_until("every replica is in sync", || is_green(home, &nodes[0]));
    nodes
}

fn is_green(home: &Home, node: &Node) -> Option<()> {
    (node.run(home, &["cluster", "status", "--check", "-q"]).code == 0).then_some(())
}

/// Starts another node and waits until the cluster lists it as joined, reachable and up.
fn join(home: &Home, nodes: &[Node], name: &str) -> Node {
    let node = Node::start(home, name, &["--join", &nodes[0].peers]);
    wait_until("the node has joined", || {
        let listed = of(&status(home, &nodes[0]), name)?;
        (listed["share"] == "joined" && listed["reachable"] == true && listed["state"] == "up").then_some(())
    });
    node
}

fn of(status: &Value, name: &str) -> Option<Value> {
    status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).cloned()
}

/// Returns the `STATE` column of `node list` for the node `name`.
fn state_of(home: &Home, node: &Node, name: &str) -> String {
    let listed = node.ok(home, &["node", "list", "--columns", "NODE,STATE", "--no-headers"]);
    let row = listed.text().lines().find(|row| row.starts_with(name)).unwrap().to_string();
    row.split_whitespace().nth(1).unwrap().trim_end_matches('*').to_string()
}

fn checks(status: &Value) -> Vec<&str> {
    status["findings"].as_array().unwrap().iter().map(|finding| finding["check"].as_str().unwrap()).collect()
}

fn fill(node: &Node, keys: usize, bytes: usize) {
    let (mut client, value) = (RespClient::connect(&node.gateway), "x".repeat(bytes));
    for n in 0..keys {
        assert_eq!(client.request(&["SET", &format!("key:{n}"), &value]), "+OK\r\n");
    }
}

fn count(node: &Node) -> String {
    RespClient::connect(&node.gateway).request(&["DBSIZE"])
}

/// Runs `dcache ARGS` on a terminal provided by `script`, with `typed` as keyboard input.
fn at_a_terminal(home: &Home, node: &Node, args: &str, typed: &str) -> Outcome {
    let line = format!("{} {args}", dcache_harness::binary());
    let mut command = home.program("script");
    command.args(["-qec", &line, "/dev/null"]).env("DCACHE_ENDPOINTS", &node.control);
    run_with_input(&mut command, typed.as_bytes())
}

#[test]
fn add_drain_and_remove_are_idempotent() {
    let home = Home::new();
    let mut nodes = three(&home, "");
    fill(&nodes[0], 300, 1000);
    nodes.push(join(&home, &nodes, "n4"));
    let [first, second, _, fourth] = &nodes[..] else { panic!("four nodes") };
    assert_eq!(state_of(&home, first, "n4"), "joined");

    // A dry run changes nothing, and repeating it yields the same plan id. Only the measured sizes may differ.
    let inspect = || first.ok(&home, &["cluster", "add", "n4", "--dry-run", "-o", "json"]).json();
    let plan = inspect();
    assert_eq!((&plan["kind"], &plan["operation"]), (&"Plan".into(), &"add".into()));
    assert!(!plan["moves"].as_array().unwrap().is_empty());
    assert_eq!(inspect()["id"], plan["id"]);
    let shown = first.ok(&home, &["cluster", "add", "--dry-run"]);
    assert!(shown.text().contains("would add n4") && shown.stderr.contains("no changes made"), "{shown:?}");

    // Without a terminal, `--yes` is required.
    let output = first.run(&home, &["cluster", "add", "n4"]);
    assert!(output.code == 2 && output.stderr.contains("--yes"), "{output:?}");
    assert_eq!(first.ok(&home, &["op", "list", "-o", "name"]).text(), "");
    let unknown = first.run(&home, &["cluster", "add", "127.0.0.1:1", "--yes"]);
    assert!(unknown.code == 3 && unknown.stderr.contains("--join"), "{unknown:?}");

    let added = first.ok(&home, &["cluster", "add", &fourth.cluster, "--yes", "-o", "json"]);
    assert_eq!((&added.json()["state"], &added.json()["nodes"]), (&"done".into(), &serde_json::json!(["n4"])));
    let lines: Vec<&str> = added.stderr.lines().filter(|line| line.contains(" add 0001 of n4 ")).collect();
    let is_timed = |line: &&str| line.len() > 20 && line.as_bytes()[19] == b'Z' && line.as_bytes()[10] == b'T';
    assert!(lines.iter().all(is_timed), "RFC 3339: {added:?}");
    assert!(lines[0].contains("started: ") && lines[lines.len() - 1].contains("done: "), "{added:?}");
    let after = status(&home, first);
    assert!(of(&after, "n4").unwrap()["partitions"].as_u64().unwrap() >= 7, "{after}");
    assert_eq!(state_of(&home, first, "n4"), "up");
    let again = first.ok(&home, &["cluster", "add", "n4", "--yes"]);
    assert!(again.stderr.contains("n4 has already been added"), "{again:?}");
    let unreachable = first.ok(&home, &["cluster", "add", "--yes"]);
    assert!(unreachable.stderr.contains("no running node is waiting to be added"), "{unreachable:?}");

    assert_eq!(first.run(&home, &["cluster", "drain", "n2"]).code, 2, "confirmation is required");
    let drained = first.ok(&home, &["cluster", "drain", "n2", "--yes", "-q"]);
    assert!(drained.stdout.is_empty() && drained.stderr.is_empty(), "quiet: {drained:?}");
    assert_eq!(state_of(&home, first, "n2"), "drained");
    let again = first.ok(&home, &["cluster", "drain", "n2"]);
    assert!(again.stderr.contains("n2 is already drained"), "{again:?}");
    assert_eq!(count(second), ":300\r\n", "a drained node still serves clients");

    let removed = first.ok(&home, &["cluster", "remove", "n2"]);
    assert!(
        removed.stderr.contains("remove 0003 of n2 done"),
        "removing a drained node needs no confirmation: {removed:?}"
    );
    let again = first.ok(&home, &["cluster", "remove", "n2"]);
    assert!(again.stderr.contains("n2 is not in the cluster"), "{again:?}");
    let near = first.run(&home, &["cluster", "remove", "n33", "--drain"]);
    assert!(near.code == 3 && near.stderr.contains("did you mean"), "{near:?}");
    assert_eq!(first.ok(&home, &["cluster", "status", "-o", "name"]).text(), "n1\nn3\nn4\n");
    assert_eq!(count(first), ":300\r\n");

    assert_eq!(first.ok(&home, &["op", "ls", "-o", "name"]).text(), "0003\n0002\n0001\n");
    let shown = first.ok(&home, &["op", "show", "0002"]);
    assert!(shown.text().contains("drain 0002") && shown.text().contains("done"), "{shown:?}");
    assert_eq!(first.ok(&home, &["op", "watch", "0001"]).code, 0, "the operation has succeeded");
    let unknown = first.run(&home, &["op", "show", "0009"]);
    assert!(unknown.code == 3 && unknown.stderr.contains("did you mean 000"), "{unknown:?}");
    let nothing = first.run(&home, &["op", "watch"]);
    assert!(nothing.code == 3 && nothing.stderr.contains("no operation is in progress"), "{nothing:?}");
    wait_until("the cluster is healthy", || is_green(&home, first));
}

#[test]
fn plan_file_is_valid_for_one_topology() {
    let home = Home::new();
    let nodes = three(&home, "");
    let first = &nodes[0];
    fill(first, 100, 1000);
    let even = first.ok(&home, &["rebalance", "--plan", "--exit-code"]);
    assert!(even.text().contains("nothing to move"), "{even:?}");
    let nothing = first.ok(&home, &["rebalance"]);
    assert!(nothing.stderr.contains("nothing to move"), "{nothing:?}");

    // Draining and then undraining a node leaves the cluster unbalanced.
    first.ok(&home, &["cluster", "drain", "n2", "--yes", "-q"]);
    assert_eq!(first.run(&home, &["cluster", "undrain", "n9"]).code, 3);
    let undrained = first.ok(&home, &["cluster", "undrain", "n2"]);
    assert!(undrained.stderr.contains("no data has moved yet"), "{undrained:?}");
    let again = first.ok(&home, &["cluster", "undrain", "n2"]);
    assert!(again.stderr.contains("is not drained; nothing to do"), "{again:?}");

    let quiet = first.run(&home, &["rebalance", "--plan", "--exit-code", "-q"]);
    assert!(quiet.code == 10 && quiet.stdout.is_empty() && quiet.stderr.is_empty(), "{quiet:?}");
    let path = home.path().join("plan.yaml");
    let path = path.to_str().unwrap();
    let kept = first.ok(&home, &["rebalance", "--plan", "--out", path, "-o", "json"]);
    let plan = kept.json();
    let again = first.ok(&home, &["rebalance", "--plan", "-o", "json"]).json();
    assert_eq!(again["id"], plan["id"], "the plan id is stable");
    wait_until("moved data is dropped and the sizes are stable", || {
        let [before, after] = [0, 1].map(|_| first.ok(&home, &["rebalance", "--plan", "-o", "json"]).json());
        assert_eq!([&before["id"], &after["id"]], [&plan["id"], &plan["id"]]);
        (before == after).then_some(())
    });
    let shown = first.ok(&home, &["rebalance", "--plan"]);
    assert!(shown.text().contains("MEMORY OF TARGET AFTER") && shown.text().contains("32.0 MiB/s"), "{shown:?}");
    let yaml = std::fs::read_to_string(path).unwrap();
    assert!(yaml.contains("kind: Plan") && yaml.contains(plan["id"].as_str().unwrap()), "{yaml}");

    // A plan with a typo, a missing file and the plan of another operation are all rejected.
    let slip = home.file("slip.yaml", yaml.replace("moves:", "move:"));
    let refused = first.run(&home, &["rebalance", "apply", slip.to_str().unwrap(), "--yes"]);
    assert!(refused.code == 2 && refused.stderr.contains("unknown field `move`"), "{refused:?}");
    assert_eq!(first.run(&home, &["rebalance", "apply", "/nosuch.yaml", "--yes"]).code, 2);
    let drain = first.ok(&home, &["cluster", "drain", "n1", "--dry-run", "-o", "yaml"]);
    let other = home.file("drain.yaml", &drain.stdout);
    let refused = first.run(&home, &["rebalance", "apply", other.to_str().unwrap(), "--yes"]);
    assert!(refused.code == 2 && refused.stderr.contains("is a plan for drain"), "{refused:?}");
    assert_eq!(
        first.run(&home, &["rebalance", "--rate", "1MiB", "apply", path]).code,
        2,
        "flags go after the subcommand"
    );
    assert_eq!(first.run(&home, &["rebalance", "apply", path, "--by", "memory"]).code, 2);
    assert_eq!(first.run(&home, &["rebalance", "apply", "--max-concurrent-moves", "65"]).code, 2);

    let dry = first.ok(&home, &["rebalance", "apply", path, "--dry-run"]);
    assert!(dry.stderr.contains("no changes made"), "{dry:?}");
    assert_eq!(first.run(&home, &["rebalance", "apply", path]).code, 2, "confirmation is required");
    let done = first.ok(&home, &["rebalance", "apply", path, "--rate", "unlimited", "--guard-p99", "off", "--yes"]);
    assert!(done.stderr.contains("rebalance 0002 done"), "{done:?}");
    assert_eq!(of(&status(&home, first), "n2").unwrap()["partitions"], 10, "a third of 32 partitions");
    let stale = first.run(&home, &["rebalance", "apply", path, "--yes"]);
    assert_eq!(stale.code, 7, "{stale:?}");
    assert!(
        stale.stderr.contains("the topology changed at epoch") && stale.stderr.contains("create a new plan"),
        "{stale:?}"
    );
    assert_eq!(first.ok(&home, &["rebalance", "list", "-o", "name"]).text(), "0002\n", "the drain is not listed");
    assert_eq!(count(first), ":100\r\n");
}

#[test]
#[cfg(feature = "slow")]
fn irreversible_removal_requires_the_node_name() {
    let home = Home::new();
    let nodes = three(&home, "");
    let first = &nodes[0];
    fill(first, 50, 100);
    let full = first.run(&home, &["cluster", "remove", "n3"]);
    assert_eq!(full.code, 7, "{full:?}");
    assert!(full.stderr.contains("primaries and") && full.stderr.contains("replicas"), "{full:?}");
    assert!(full.stderr.contains("dcache cluster drain n3") && full.stderr.contains("remove n3 --drain"), "{full:?}");
    for flags in [&[][..], &["--yes"], &["--yes", "--confirm", "n1"], &["--confirm", "n3"]] {
        let refused = first.run(&home, &[&["cluster", "remove", "n3", "--drain"], flags].concat());
        assert!(refused.code == 2 && refused.stderr.contains("n3"), "{flags:?}: {refused:?}");
    }
    let declined = at_a_terminal(&home, first, "cluster drain n3", "n\n");
    assert_eq!(declined.code, 11, "{declined:?}");
    assert!(declined.text().contains("[y/N]") && declined.text().contains("nothing was changed"), "{declined:?}");
    let mistyped = at_a_terminal(&home, first, "cluster remove n3 --drain", "y\n");
    assert_eq!(mistyped.code, 11, "{mistyped:?}");
    assert_eq!(first.ok(&home, &["op", "list", "-o", "name"]).text(), "", "no operation was started");

    let typed = at_a_terminal(&home, first, "cluster remove n3 --drain", "n3\n");
    assert_eq!(typed.code, 0, "{typed:?}");
    assert!(typed.text().contains("n3 is removed"), "{typed:?}");
    assert_eq!(first.ok(&home, &["cluster", "status", "-o", "name"]).text(), "n1\nn2\n");
    assert_eq!(count(first), ":50\r\n");
}

#[test]
#[cfg(feature = "slow")]
fn operation_continues_without_watcher_until_cancelled() {
    let home = Home::new();
    let nodes = three(&home, "");
    let first = &nodes[0];
    fill(first, 400, 20_000);
    // These limits are low enough that the drain is in progress for the rest of the test.
    let slow = ["--rate", "16KiB/s", "--max-concurrent-moves", "1", "--guard-p99", "off"];
    let drain = [&["cluster", "drain", "n2", "--yes"], &slow[..]].concat();
    let begun = first.ok(&home, &[&drain[..], &["--no-wait"]].concat());
    assert_eq!(begun.text(), "0001\n");

    // A routine operation does not degrade the cluster, but `--check` fails until it has finished.
    let unfinished = status(&home, first);
    assert_eq!(unfinished["health"], "healthy", "{unfinished}");
    assert!(checks(&unfinished).contains(&"OPER-01"), "{unfinished}");
    let check = first.run(&home, &["cluster", "status", "--check"]);
    assert!(check.code == 8 && check.text().contains("operation 0001   drain of n2   running"), "{check:?}");
    assert_eq!(state_of(&home, first, "n2"), "draining");
    let shown = first.ok(&home, &["node", "show", "n2"]);
    assert!(
        shown.text().contains("the node is draining or drained") && shown.text().contains("operation 0001"),
        "{shown:?}"
    );

    // Only one operation runs at a time. Repeating the same command watches the running operation.
    for other in [&["cluster", "drain", "n3", "--yes"][..], &["cluster", "remove", "n3", "--drain", "--yes"]] {
        let refused = first.run(&home, other);
        assert!(refused.code == 7 && refused.stderr.contains("drain 0001 of n2 is in progress"), "{refused:?}");
    }
    let late = first.run(&home, &[&drain[..], &["--wait-timeout", "300ms"]].concat());
    assert!(late.code == 5 && late.stderr.contains("is already in progress"), "{late:?}");
    assert!(late.stderr.contains("dcache op watch 0001"), "{late:?}");

    let mut command = first.dcache(&home);
    command.args(["op", "watch", "0001"]).stderr(Stdio::piped());
    let mut watcher = Process(command.spawn().unwrap());
    let mut output = BufReader::new(watcher.0.stderr.take().unwrap());
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    assert!(line.contains("drain 0001 of n2"), "the watch has started: {line}");
    send("INT", watcher.id());
    assert_eq!(watcher.wait(), 130);
    let farewell = read_all(output);
    let dcache = dcache_harness::binary();
    let hint = format!(
        "operation 0001 is still running; watch it: {dcache} op watch 0001   cancel it: {dcache} op cancel \
             0001"
    );
    assert!(farewell.contains(&hint), "{farewell}");

    // Other clients can pause, throttle and resume the operation.
    let paused = first.ok(&home, &["op", "pause"]);
    assert!(paused.stderr.contains("drain 0001 of n2 paused"), "{paused:?}");
    assert!(first.ok(&home, &["op", "pause", "0001"]).stderr.contains("is already paused"));
    let waiting = status(&home, first);
    assert!(checks(&waiting).contains(&"OPER-02"), "{waiting}");
    assert_eq!(first.run(&home, &["cluster", "status", "--check", "-q"]).code, 8);
    let not_its = first.run(&home, &["rebalance", "resume"]);
    assert!(not_its.code == 7 && not_its.stderr.contains("is not an operation of kind rebalance"), "{not_its:?}");
    let paced = first.ok(&home, &["op", "throttle", "--rate", "32KiB/s", "-o", "json"]).json();
    assert_eq!((&paced["pace"]["rateBytes"], &paced["pace"]["movesAtOnce"]), (&32768.into(), &1.into()));
    assert_eq!(first.run(&home, &["op", "throttle", "0001"]).code, 2, "throttle needs a limit to change");
    first.ok(&home, &["op", "resume", "0001"]);
    let moves = first.ok(&home, &["op", "show", "--moves", "-o", "json"]).json();
    assert_eq!(moves["moves"].as_array().unwrap().len() as u64, moves["movesTotal"].as_u64().unwrap());
    home.ok(&["context", "use", "trio"]);
    // On a busy machine, the request may take longer than the completion timeout, so retry.
    wait_until("its id is offered", || (offers(&home, "dcache op cancel 00") == ["0001"]).then_some(()));
    assert_eq!(offers(&home, "dcache rebalance thr"), ["throttle"]);

    // A watcher is notified when another client cancels the operation.
    let mut command = first.dcache(&home);
    command.args(["op", "watch", "--progress", "json"]).stderr(Stdio::piped());
    let mut watcher = Process(command.spawn().unwrap());
    let mut output = BufReader::new(watcher.0.stderr.take().unwrap());
    line.clear();
    output.read_line(&mut line).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["id"], "0001");
    let cancelled = first.ok(&home, &["op", "cancel"]);
    assert!(cancelled.stderr.contains("drain 0001 of n2 cancelled"), "{cancelled:?}");
    let rest = read_all(output);
    assert_eq!(watcher.wait(), 1, "{rest}");
    assert!(rest.contains("drain 0001 of n2 was cancelled"), "{rest}");
    assert!(first.ok(&home, &["op", "cancel", "0001"]).stderr.contains("is already cancelled"));
    assert_eq!(first.run(&home, &["op", "pause", "0001"]).code, 7, "the operation has finished");

    // After the cancellation, the node is eligible for partitions again.
    assert_eq!(of(&status(&home, first), "n2").unwrap()["share"], "full");
    wait_until("the cluster is healthy", || is_green(&home, first));
    assert_eq!(count(first), ":400\r\n");
}

/// Kills the node that the watcher polls, which is also the leader. Another node becomes leader, and the watcher
/// switches endpoints.
#[test]
#[cfg(feature = "slow")]
fn watcher_survives_failure_of_its_endpoint() {
    let home = Home::for_failover();
    let mut nodes = three(&home, "");
    fill(&nodes[0], 400, 20_000);
    let slow = ["--rate", "16KiB/s", "--max-concurrent-moves", "1", "--guard-p99", "off", "--no-wait"];
    nodes[1].ok(&home, &[&["cluster", "drain", "n2", "--yes"], &slow[..]].concat());
    let mut command = nodes[0].dcache(&home);
    command.args(["op", "watch", "--progress", "lines"]).stderr(Stdio::piped());
    let mut watcher = Process(command.spawn().unwrap());
    let mut output = BufReader::new(watcher.0.stderr.take().unwrap());
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    assert!(line.contains("drain 0001 of n2"), "the watch has started: {line}");
    nodes.remove(0);
    let cancel = wait_until("another node is the leader", || {
        let outcome = nodes[1].run(&home, &["op", "cancel", "0001"]);
        // Retry, because a request sent during the election may fail even though it was committed.
        (outcome.code == 0).then_some(outcome)
    });
    assert!(cancel.stderr.contains("cancelled"), "{cancel:?}");
    let rest = read_all(output);
    assert_eq!(watcher.wait(), 1, "{rest}");
    assert!(rest.contains("drain 0001 of n2 was cancelled"), "{rest}");
}

#[test]
#[cfg(feature = "slow")]
fn check_fails_until_dead_nodes_are_forgotten() {
    let home = Home::for_failover();
    let mut nodes = three(&home, "");
    fill(&nodes[0], 50, 100);
    nodes.push(join(&home, &nodes, "n4"));
    wait_until("the cluster is healthy", || is_green(&home, &nodes[0]));

    // Kill a node that has no partitions.
    nodes.pop();
    let silent = wait_until("the failure is detected", || {
        let status = status(&home, &nodes[0]);
        checks(&status).contains(&"NODE-02").then_some(status)
    });
    assert_ne!(silent["health"], "healthy");
    assert_eq!(nodes[0].run(&home, &["cluster", "status", "--check", "-q"]).code, 8);
    let forget = |flags: &[&str]| nodes[0].run(&home, &[&["cluster", "forget"], flags].concat());
    wait_until("it is down", || (of(&status(&home, &nodes[0]), "n4").unwrap()["state"] == "down").then_some(()));
    let dry = forget(&["n4", "--dry-run"]);
    assert!(dry.code == 0 && dry.stderr.contains("would forget n4"), "{dry:?}");
    assert_eq!(forget(&["n4"]).code, 2, "confirmation is required");
    assert_eq!(forget(&["n4", "--yes"]).code, 0);
    let again = forget(&["n4", "--yes"]);
    assert!(again.code == 0 && again.stderr.contains("not in the cluster"), "{again:?}");
    let up = forget(&["n3", "--yes"]);
    assert!(up.code == 7 && up.stderr.contains("dcache cluster remove n3"), "{up:?}");
    wait_until("the cluster is healthy", || is_green(&home, &nodes[0]));

    // Kill a node that has partitions. All partitions are still served, but some lack a replica.
    nodes.pop();
    let missing = wait_until("its partitions have failed over", || {
        let status = status(&home, &nodes[0]);
        (checks(&status).contains(&"COPY-02") && status["health"] == "degraded").then_some(status)
    });
    assert_eq!(missing["partitionsServed"], 32);
    assert_eq!(nodes[0].run(&home, &["cluster", "status", "--check", "-q"]).code, 8);
    nodes[0].ok(&home, &["cluster", "forget", "n3", "--yes"]);
    wait_until("two nodes hold all partitions in sync", || is_green(&home, &nodes[0]));
    assert_eq!(status(&home, &nodes[0])["partitionsInSync"], 32);
    assert_eq!(count(&nodes[0]), ":50\r\n");
}

#[test]
fn forgetting_last_holder_requires_force_and_confirm() {
    let home = Home::for_failover();
    let mut nodes = three(&home, "replicas: 0\n");
    fill(&nodes[0], 50, 100);
    nodes.pop();
    wait_until("it is down", || (of(&status(&home, &nodes[0]), "n3").unwrap()["state"] == "down").then_some(()));
    let forget = |flags: &[&str]| nodes[0].run(&home, &[&["cluster", "forget", "n3", "--yes"], flags].concat());
    let refused = forget(&[]);
    assert_eq!(refused.code, 7, "{refused:?}");
    assert!(
        refused.stderr.contains("last in-sync holder") && refused.stderr.contains("--force=last-replica"),
        "{refused:?}"
    );
    let unnamed = forget(&["--force=last-replica"]);
    assert!(unnamed.code == 2 && unnamed.stderr.contains("--confirm n3"), "{unnamed:?}");
    let done = forget(&["--force=last-replica", "--confirm", "n3"]);
    assert_eq!(done.code, 0, "{done:?}");
    wait_until("every slot is served", || is_green(&home, &nodes[0]));
}

#[test]
fn maintenance_switches_over_then_fails_back() {
    let home = Home::new();
    let nodes = three(&home, "");
    let first = &nodes[0];
    let dry = first.ok(&home, &["cluster", "maintenance", "on", "n2", "--dry-run"]);
    assert!(dry.stderr.contains("no changes made"), "{dry:?}");
    let on = first.ok(&home, &["cluster", "maintenance", "on", "n2", "--for", "5m"]);
    assert!(on.stderr.contains("n2 is in maintenance until"), "{on:?}");
    let node = of(&status(&home, first), "n2").unwrap();
    assert_eq!((&node["partitions"], &node["share"]), (&0.into(), &"full".into()));
    assert_eq!(state_of(&home, first, "n2"), "maint");
    assert!(first.ok(&home, &["node", "show", "n2"]).text().contains("  maint       until "));
    first.ok(&home, &["cluster", "maintenance", "off", "n2"]);
    let again = first.ok(&home, &["cluster", "maintenance", "off", "n2"]);
    assert!(again.stderr.contains("is not in maintenance"), "{again:?}");
    assert_eq!(first.run(&home, &["cluster", "maintenance", "off", "n2", "--for", "1m"]).code, 2);
    assert_eq!(first.run(&home, &["cluster", "maintenance", "on", "n9"]).code, 3);
    wait_until("it serves a third of the partitions again", || {
        let partitions = of(&status(&home, first), "n2").unwrap()["partitions"].as_u64();
        (10..=11).contains(&partitions.unwrap()).then_some(())
    });
}

/// Checks the operator's view of an upgrade with a single build. `tests/upgrade` runs a real upgrade with two builds.
#[test]
fn upgrade_plans_order_waits_and_can_be_cancelled() {
    let home = Home::new();
    let nodes = three(&home, "");
    let first = &nodes[0];
    let upgrade = |args: &[&str]| first.run(&home, &[&["cluster", "upgrade"], args].concat());

    // If all nodes already run the target version, this is reported and no operation starts.
    let version = env!("CARGO_PKG_VERSION");
    let so = upgrade(&["plan", "--to", version, "--exit-code"]);
    assert!(so.code == 0 && so.text().contains(&format!("all 3 nodes already run {version}")), "{so:?}");
    let so = upgrade(&["start", "--to", version]);
    assert!(so.code == 0 && so.stderr.contains(&format!("all 3 nodes already run {version}")), "{so:?}");
    let slip = upgrade(&["start", "--to", "99"]);
    assert!(slip.code == 2 && slip.stderr.contains("expected three numbers"), "{slip:?}");
    let none = upgrade(&["status"]);
    assert!(none.code == 3 && none.stderr.contains("no recent upgrade found"), "{none:?}");
    assert_eq!(upgrade(&["watch"]).code, 3);

    // The leader is upgraded last.
    let leader = status(&home, first)["leader"].as_str().unwrap().to_string();
    let plan = upgrade(&["plan", "--to", "99.0.0", "--exit-code", "-o", "json"]);
    assert_eq!((plan.code, &plan.json()["to"]), (10, &"99.0.0".into()), "{plan:?}");
    let order: Vec<String> =
        plan.json()["nodes"].as_array().unwrap().iter().map(|name| name.as_str().unwrap().into()).collect();
    assert_eq!((order.len(), &order[2]), (3, &leader));
    let shown = upgrade(&["plan", "--to", "99.0.0"]);
    assert!(shown.text().contains("TURN") && shown.text().contains("up, leads"), "{shown:?}");
    let quiet = upgrade(&["plan", "--to", "99.0.0", "--exit-code", "-q"]);
    assert!(quiet.code == 10 && quiet.stdout.is_empty() && quiet.stderr.is_empty(), "{quiet:?}");
    let dry = upgrade(&["start", "--to", "99.0.0", "--dry-run"]);
    assert!(dry.code == 0 && dry.stderr.contains("no changes made") && dry.text().contains("VERSION"), "{dry:?}");
    let output = upgrade(&["start", "--to", "99.0.0"]);
    assert!(output.code == 2 && output.stderr.contains("--yes"), "{output:?}");
    let declined = at_a_terminal(&home, first, "cluster upgrade start --to 99.0.0", "n\n");
    assert!(declined.code == 11 && declined.text().contains("Switch the partitions of 3 nodes over"), "{declined:?}");
    assert_eq!(first.ok(&home, &["op", "list", "-o", "name"]).text(), "", "no operation was started");

    // The upgrade waits for the operator to restart the first node.
    let begun = upgrade(&["start", "--to", "99.0.0", "--yes", "--no-wait"]);
    assert_eq!((begun.code, begun.text()), (0, "0001\n"), "{begun:?}");
    let now = format!("now: restart {} with 99.0.0; it has switched its partitions over", order[0]);
    let shown = wait_until("the first one's turn", || {
        let shown = upgrade(&["status"]);
        shown.text().contains(&now).then_some(shown)
    });
    let level = format!("level {}", dcache_protocol::LEVEL);
    assert!(shown.text().contains("0 of 3 nodes run 99.0.0") && shown.text().contains(&level), "{shown:?}");
    let state = upgrade(&["status", "-o", "json"]).json();
    assert_eq!((&state["doing"], &state["current"]), (&"restarts".into(), &order[0].as_str().into()));
    let turns: Vec<&str> =
        state["nodes"].as_array().unwrap().iter().map(|node| node["turn"].as_str().unwrap()).collect();
    assert_eq!(turns, ["now", "waits", "waits"]);
    assert_eq!(of(&status(&home, first), &order[0]).unwrap()["partitions"], 0, "its partitions have switched over");
    let check = first.run(&home, &["cluster", "status", "--check"]);
    assert!(check.code == 8 && check.text().contains("0 of 3 nodes are done"), "{check:?}");
    let shown = first.ok(&home, &["op", "show"]);
    assert!(shown.text().contains(&now[5..]) && !shown.text().contains("moves"), "{shown:?}");
    let listed = first.ok(&home, &["op", "list"]);
    assert!(listed.text().contains("upgrade") && listed.text().contains("0/3"), "{listed:?}");

    // Repeating the command watches the running upgrade. Other target versions and other operations are rejected.
    let late = upgrade(&["start", "--to", "99.0.0", "--wait-timeout", "300ms"]);
    assert!(late.code == 5 && late.stderr.contains("it is still running: 0 of 3 nodes run 99.0.0"), "{late:?}");
    assert_eq!(upgrade(&["start", "--to", "98.0.0", "--yes"]).code, 7);
    assert_eq!(first.run(&home, &["cluster", "drain", "n2", "--yes"]).code, 7);
    let paced = first.run(&home, &["op", "throttle", "--rate", "1MiB"]);
    assert!(paced.code == 7 && paced.stderr.contains("it does not move data"), "{paced:?}");
    let other = first.run(&home, &["rebalance", "watch"]);
    assert!(other.code == 7 && other.stderr.contains("is not an operation of kind rebalance"), "{other:?}");

    // Interrupting a watcher leaves the upgrade running. Another client can pause, resume and cancel it.
    let mut command = first.dcache(&home);
    command.args(["cluster", "upgrade", "watch"]).stderr(Stdio::piped());
    let mut watcher = Process(command.spawn().unwrap());
    let mut text = BufReader::new(watcher.0.stderr.take().unwrap());
    let mut line = String::new();
    text.read_line(&mut line).unwrap();
    assert!(line.contains("started: 0 of 3 nodes run 99.0.0"), "{line}");
    send("INT", watcher.id());
    assert_eq!(watcher.wait(), 130);
    assert!(read_all(text).contains("operation 0001 is still running"));
    assert_eq!(upgrade(&["pause"]).code, 0);
    assert!(upgrade(&["status"]).text().contains("now: paused"));
    assert_eq!(upgrade(&["resume"]).code, 0);
    let cancelled = upgrade(&["cancel"]);
    assert!(cancelled.code == 0 && cancelled.stderr.contains("cancelled"), "{cancelled:?}");
    let over = upgrade(&["status"]);
    assert!(over.code == 0 && over.text().contains("cancelled") && !over.text().contains("now:"), "{over:?}");
    wait_until("the cluster is healthy", || is_green(&home, first));
}
