//! Creating, restarting and destroying clusters with the CLI, both local ones and those formed from running nodes.

use dcache_harness::{Home, Local, LocalNode, Node, Process, is_alive, nodes_of, read_all, run, send, wait_until};
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::Stdio;

#[test]
fn local_cluster_from_init_to_destroy() {
    let home = Home::new();
    let local = Local::start_with(&home, "whole", 3, &[]);
    assert_eq!(home.ok(&["context", "show", "-o", "name"]).text(), "whole\n");
    home.ok(&["set", "hello", "world"]);
    assert_eq!(home.ok(&["get", "hello"]).stdout, b"world");
    let status = home.ok(&["cluster", "status", "-o", "json"]).json();
    assert_eq!((&status["name"], &status["partitionsServed"]), (&"whole".into(), &64.into()));
    let slots: Vec<u64> = status["nodes"].as_array().unwrap().iter().map(|n| n["slots"].as_u64().unwrap()).collect();
    assert_eq!(slots.iter().sum::<u64>(), 16384);
    assert!(slots.iter().all(|slots| (5376..=5632).contains(slots)), "{slots:?}");
    assert_eq!(home.ok(&["cluster", "status", "-o", "name"]).text(), "n1\nn2\nn3\n");

    let again = home.ok(&["cluster", "init", "--local", "3", "--name", "whole"]);
    assert!(again.stderr.contains("already running; nothing to do"), "{again:?}");
    let differs = home.run(&["cluster", "init", "--local", "2", "--name", "whole"]);
    assert!(differs.code == 7 && differs.stderr.contains("nodes: 3 -> 2"), "{differs:?}");
    let differs = home.run(&["cluster", "init", "--local", "3", "--name", "whole", "--memory", "1GiB"]);
    assert!(differs.code == 7 && differs.stderr.contains("memory"), "{differs:?}");

    assert_eq!(home.run(&["cluster", "destroy", "whole"]).code, 2, "confirmation is required");
    let near = home.run(&["cluster", "destroy", "whoel", "--yes"]);
    assert!(near.code == 3 && near.stderr.contains("did you mean whole?"), "{near:?}");
    home.ok(&["cluster", "destroy", "whole", "--dry-run"]);
    assert!(local.nodes.iter().all(|node| is_alive(node.pid)));
    home.ok(&["cluster", "destroy", "whole", "--yes"]);
    assert!(local.nodes.iter().all(|node| !is_alive(node.pid)));
    assert_eq!(home.ok(&["context", "list", "-o", "name"]).text(), "");
    assert!(!home.path().join("data/dcache/local/whole").exists());
}

#[test]
#[cfg(feature = "slow")]
fn init_restarts_dead_node_whose_port_is_taken() {
    let home = Home::for_failover();
    let mut local = Local::start(&home, "mended", 3);
    let lost = local.nodes[2].clone();
    send("KILL", lost.pid);
    let _squatter = wait_until("its gateway port is free", || TcpListener::bind(("127.0.0.1", lost.gateway)).ok());
    let outcome = local.init_again();
    assert_eq!(outcome.json()["outcome"], "restarted");
    assert!(outcome.stderr.contains("n3 of \"mended\" is not running"), "{outcome:?}");
    assert_ne!(local.nodes[2].gateway, lost.gateway);
    wait_until("every slot is served", || (home.run(&["cluster", "status", "--check", "-q"]).code == 0).then_some(()));
    for number in 0..50 {
        home.ok(&["set", &format!("key:{number}"), "v"]);
    }
    let status = home.ok(&["cluster", "status", "-o", "json"]).json();
    let address = status["nodes"][2]["addresses"]["gateway"].as_str().unwrap().to_string();
    assert!(address.ends_with(&format!(":{}", local.nodes[2].gateway)), "the cluster knows the new port: {address}");
}

#[test]
#[cfg(feature = "slow")]
fn node_without_data_directory_rejoins_its_cluster() {
    let home = Home::for_failover();
    let mut local = Local::start(&home, "robbed", 3);
    send("KILL", local.nodes[2].pid);
    std::fs::remove_dir_all(home.path().join("data/dcache/local/robbed/n3")).unwrap();
    local.init_again();
    let cluster_of = |node: &LocalNode| {
        let address = format!("127.0.0.1:{}", node.control);
        home.ok(&["cluster", "status", "--endpoint", &address, "-o", "json"]).json()["id"].clone()
    };
    let ids: Vec<serde_json::Value> = local.nodes.iter().map(cluster_of).collect();
    assert!(ids[0].as_str().is_some_and(|id| !id.is_empty()) && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    // A write through the restarted node is visible to the rest of the cluster.
    let gateway = format!("127.0.0.1:{}", local.nodes[2].control);
    home.ok(&["set", "greeting", "hello", "--endpoint", &gateway]);
    assert_eq!(home.ok(&["get", "greeting"]).stdout, b"hello");
}

#[test]
fn status_works_while_one_node_hangs() {
    let home = Home::for_failover();
    let local = Local::start(&home, "hanging", 3);
    send("STOP", local.nodes[0].pid);
    let status = wait_until("another node responds", || {
        let outcome = home.run(&["cluster", "status", "--timeout", "3s", "-o", "json"]);
        (outcome.code == 0).then(|| outcome.json())
    });
    send("CONT", local.nodes[0].pid);
    assert_ne!(status["answeredBy"], "n1");
}

#[test]
#[cfg(feature = "slow")]
fn concurrent_inits_get_distinct_ports() {
    let homes: Vec<Home> = (0..10).map(|_| Home::new().with_default_ports()).collect();
    let locals: Vec<Local> = std::thread::scope(|scope| {
        let inits: Vec<_> = homes.iter().map(|home| scope.spawn(move || Local::start(home, "racing", 1))).collect();
        inits.into_iter().map(|init| init.join().unwrap()).collect()
    });
    let gateways: std::collections::BTreeSet<u16> = locals.iter().map(|local| local.nodes[0].gateway).collect();
    assert_eq!(gateways.len(), homes.len());
}

#[test]
fn stopped_cluster_keeps_its_control_port() {
    let home = Home::new();
    let stopped = Local::start_with(&home, "stopped", 1, &["--partitions", "1"]);
    home.ok(&["cluster", "stop"]);

    let other = Local::start_with(&home, "other", 1, &["--partitions", "1"]);
    assert_ne!(other.nodes[0].control, stopped.nodes[0].control);
    assert_eq!(other.nodes[0].gateway, stopped.nodes[0].gateway);
    assert_eq!(home.run(&["--context", "stopped", "set", "k", "v"]).code, 4);

    let restarted = home.ok(&["cluster", "start", "stopped", "--node", "n1", "-o", "json"]);
    assert!(restarted.stderr.contains("is in use, so the gateway of n1 is now on"), "{restarted:?}");
    assert_eq!(nodes_of(&restarted)[0].control, stopped.nodes[0].control);
    assert_eq!(home.ok(&["context", "show", "-o", "name"]).text(), "other\n");
}

#[test]
fn first_local_port_is_configurable() {
    let home = Home::new();
    let plan = |port: &str| {
        let args = ["cluster", "init", "--local", "1", "--dry-run", "-o", "json"];
        run(home.dcache().args(args).env("DCACHE_LOCAL_PORT", port))
    };

    let ports = &plan("23000").json()["nodes"][0]["ports"];
    for listener in ["gateway", "cluster", "control", "peers"] {
        assert!((23_000..24_000).contains(&ports[listener].as_u64().unwrap()), "{ports}");
    }

    let too_high = plan("65534");
    assert!(too_high.code == 1 && too_high.stderr.contains("DCACHE_LOCAL_PORT"), "{too_high:?}");

    for invalid in ["0", "65536", "http"] {
        let refused = plan(invalid);
        assert!(refused.code == 2 && refused.stderr.contains("DCACHE_LOCAL_PORT"), "{refused:?}");
    }
}

#[test]
fn init_names_the_owner_of_the_default_port() {
    // Another test's local cluster could hold the port at first and then release it.
    let home = Home::exclusive().with_default_ports();
    // If the bind fails, another process has the port. It is taken either way.
    let _redis = TcpListener::bind(("127.0.0.1", 6379));
    let output = home.ok(&["cluster", "init", "--local", "1", "--name", "beside", "--detach", "--memory", "64MiB"]);
    assert!(output.stderr.contains("6379 is in use by"), "{output:?}");
    assert!(output.stderr.contains("redis-cli -p 6"), "{output:?}");
    home.ok(&["cluster", "destroy", "beside", "--yes"]);
}

#[test]
fn foreground_relays_logs_and_cleans_up_on_sigint() {
    let home = Home::for_failover();
    home.ok(&["context", "add", "before", "x:1"]);
    let mut command = home.dcache();
    command.args(["cluster", "init", "--local", "2", "--name", "front", "--memory", "64MiB", "-o", "json"]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut process = Process(child);
    let mut lines = BufReader::new(process.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let output: Vec<String> = lines.by_ref().take_while(|line| !line.starts_with("Running in this terminal")).collect();
    assert!(output.iter().any(|line| line.contains("created, 64/64")), "{output:?}");
    let mut response = String::new();
    BufReader::new(process.0.stdout.take().unwrap()).read_line(&mut response).unwrap();
    let outcome = dcache_harness::Outcome { code: 0, stdout: response.into_bytes(), stderr: String::new() };
    let nodes = nodes_of(&outcome);
    home.ok(&["set", "k", "v"]);

    // If one node dies, its exit is reported and the other node keeps running.
    send("KILL", nodes[1].pid);
    let text = lines.by_ref().find(|line| line.starts_with("n2 exited")).unwrap();
    assert!(text.contains("log"), "{text}");
    assert!(is_alive(nodes[0].pid));

    send("INT", process.id());
    let rest: Vec<String> = lines.collect();
    assert_eq!(process.wait(), 0, "{rest:?}");
    assert!(rest.iter().any(|line| line.starts_with("n1 ") && line.contains("stopping")), "relayed: {rest:?}");
    assert!(nodes.iter().all(|node| !is_alive(node.pid)));
    assert_eq!(
        home.ok(&["context", "show", "-o", "name"]).text(),
        "before\n",
        "the previous context is selected again"
    );
    assert!(!home.path().join("data/dcache/local/front").exists());
    assert_eq!(home.run(&["cluster", "destroy", "front", "--yes"]).code, 3);
}

#[test]
fn stopped_local_cluster_keeps_its_data() {
    let home = Home::new();
    let local = Local::start(&home, "paused", 1);
    home.ok(&["namespace", "set", "default", "--persist", "stop"]);
    home.ok(&["set", "k", "v"]);
    assert!(home.ok(&["cluster", "list"]).text().contains(&local.nodes[0].pid.to_string()));
    home.ok(&["cluster", "stop"]);
    assert!(!is_alive(local.nodes[0].pid));
    assert_eq!(home.ok(&["cluster", "list", "-o", "json"]).json()["items"][0]["state"], "stopped");
    home.ok(&["cluster", "start"]);
    assert_eq!(home.ok(&["get", "k"]).stdout, b"v");
}

#[test]
fn ctrl_c_keeps_data_of_a_resumed_cluster() {
    let home = Home::new();
    let local = Local::start(&home, "resumed", 1);
    send("TERM", local.nodes[0].pid);
    wait_until("the node has exited", || (!is_alive(local.nodes[0].pid)).then_some(()));
    let mut command = home.dcache();
    command.args(["cluster", "init", "--local", "1", "--name", "resumed"]);
    let mut process = Process(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(process.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("Running in this terminal")));
    send("INT", process.id());
    let rest: Vec<String> = lines.collect();
    assert_eq!(process.wait(), 0, "{rest:?}");
    assert!(home.path().join("data/dcache/local/resumed/n1/node.json").exists(), "{rest:?}");
    assert!(rest.iter().any(|line| line.starts_with("stopped; data is kept")), "{rest:?}");
}

#[test]
fn settings_that_cannot_take_effect_are_refused() {
    let home = Home::new();
    let _local = Local::start(&home, "strict", 1);
    for (flags, why) in [
        (&["--prefix", "a:", "--replicas", "2"][..], "replica count of 1"),
        (&["--prefix", "a:", "--min-in-sync", "3"], "replication factor is 2"),
        (&["--prefix", "a:*", "--dry-run"], "not as a pattern"),
    ] {
        let refused = home.run(&[&["namespace", "set", "a"], flags].concat());
        assert!(refused.code == 2 && refused.stderr.contains(why), "{refused:?}");
    }
    let warned = home.ok(&["namespace", "set", "a", "--prefix", "a:", "--min-in-sync", "2"]);
    assert!(warned.stderr.contains("exceeds the number of nodes"), "{warned:?}");
    assert_eq!(home.run(&["doctor", "NS-01"]).code, 8);
    assert_eq!(home.run(&["config", "set", "script-time-max", "0"]).code, 2);
    let clamped = home.ok(&["config", "set", "slowlog-max-len", "999999999"]);
    assert!(clamped.stderr.contains("is limited to"), "{clamped:?}");
}

#[test]
fn restart_of_a_dead_node_fails_immediately() {
    let home = Home::new();
    let local = Local::start(&home, "short", 3);
    send("KILL", local.nodes[2].pid);
    wait_until("the node has exited", || (!is_alive(local.nodes[2].pid)).then_some(()));
    let refused = home.run(&["cluster", "restart", "n3", "--yes", "--no-wait"]);
    assert!(refused.code == 7 && refused.stderr.contains("dcache cluster start"), "{refused:?}");
}

#[test]
fn explicit_data_dir_survives_foreground_exit() {
    let home = Home::new();
    let dir = home.path().join("kept");
    let start = || {
        let mut command = home.dcache();
        command
            .args(["cluster", "init", "--local", "1", "--name", "kept", "--memory", "64MiB", "--data-dir"])
            .arg(&dir);
        let mut process = Process(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
        let mut reader = BufReader::new(process.0.stderr.take().unwrap());
        let mut line = String::new();
        while !line.starts_with("Running in this terminal") {
            line.clear();
            assert!(reader.read_line(&mut line).unwrap() > 0, "exited early");
        }
        (process, reader)
    };
    let id = |home: &Home| home.ok(&["cluster", "status", "-o", "json"]).json()["nodes"][0]["id"].clone();
    let (mut process, reader) = start();
    home.ok(&["namespace", "set", "s", "--prefix", "s:"]);
    let first = id(&home);
    send("TERM", process.id());
    read_all(reader);
    assert_eq!(process.wait(), 0);
    assert!(dir.join("n1").exists());

    let (mut process, reader) = start();
    assert_eq!(id(&home), first, "the same node on the same data");
    home.ok(&["namespace", "show", "s"]);
    send("INT", process.id());
    read_all(reader);
    assert_eq!(process.wait(), 0);
    home.ok(&["cluster", "destroy", "kept", "--yes"]);
    assert!(!dir.exists());
}

#[test]
fn init_forms_cluster_from_running_nodes() {
    let home = Home::new();
    let nodes: Vec<Node> = ["a1", "b1", "c1"].iter().map(|name| Node::start(&home, name, &[])).collect();
    let yaml = |partitions: u32| {
        let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
        format!("name: prod\npartitions: {partitions}\nnodes:\n{list}")
    };
    let file = home.file("cluster.yaml", yaml(256));
    let path = file.to_str().unwrap();
    let init =
        |flags: &[&str]| home.run(&[&["cluster", "init", "-f", path, "--endpoint", &nodes[0].control], flags].concat());

    let plan = init(&["--dry-run", "--exit-code"]);
    assert_eq!(plan.code, 10, "{plan:?}");
    assert!(plan.text().contains("a1") && plan.text().contains("86"), "{plan:?}");
    assert_eq!(init(&[]).code, 2, "confirmation is required");
    let formed = init(&["--yes", "-o", "json"]);
    assert_eq!(formed.code, 0, "{formed:?}");
    assert_eq!(formed.json()["outcome"], "formed");
    let again = init(&["--yes"]);
    assert!(again.code == 0 && again.stderr.contains("already initialized with this file"), "{again:?}");
    assert_eq!(init(&["--dry-run", "--exit-code"]).code, 0, "nothing left to do");

    home.file("cluster.yaml", yaml(512));
    let differs = init(&["--yes"]);
    assert_eq!(differs.code, 7, "{differs:?}");
    assert!(differs.stderr.contains("partitions: 256 -> 512"), "{differs:?}");

    assert_eq!(home.ok(&["context", "show", "-o", "name"]).text(), "prod\n", "the only context is selected");
    let status = home.ok(&["cluster", "status", "--check"]);
    assert!(status.text().contains("256/256 partitions"), "{status:?}");
}

#[test]
fn init_from_file_ignores_the_selected_context() {
    let home = Home::new();
    let _local = Local::start(&home, "selected", 1);
    let node = Node::start(&home, "a1", &[]);
    let file = home.file("cluster.yaml", format!("name: prod\nnodes: [{}]\n", node.peers));
    let path = file.to_str().unwrap();
    // The node's control API is not on the default port.
    let lost = home.run(&["cluster", "init", "-f", path, "--yes"]);
    assert!(lost.code == 4 && lost.stderr.contains("--endpoint"), "{lost:?}");
    let formed = home.ok(&["cluster", "init", "-f", path, "--yes", "--endpoint", &node.control]);
    assert!(formed.stderr.contains("context prod saved; selected is still selected"), "{formed:?}");
    assert_eq!(home.ok(&["context", "show", "-o", "name"]).text(), "selected\n");

    // A context with this name belongs to another cluster. It is kept, and the conflict is reported.
    let other = Node::start(&home, "b1", &[]);
    let file = home.file("other.yaml", format!("name: prod\nnodes: [{}]\n", other.peers));
    let formed = home.ok(&["cluster", "init", "-f", file.to_str().unwrap(), "--yes", "--endpoint", &other.control]);
    assert!(formed.stderr.contains("context prod already refers to another cluster"), "{formed:?}");
    assert_eq!(home.ok(&["context", "show", "prod", "-o", "json"]).json()["endpoints"][0], node.control.as_str());
}

#[test]
fn invalid_cluster_file_error_shows_the_line() {
    let home = Home::new();
    let file = home.file("cluster.yaml", "name: prod\npartitons: 256\nnodes:\n  - peers: 127.0.0.1:1\n");
    let outcome = home.run(&["cluster", "init", "-f", file.to_str().unwrap()]);
    assert_eq!(outcome.code, 2, "{outcome:?}");
    assert!(outcome.stderr.contains("cluster.yaml:2:1") && outcome.stderr.contains('^'), "{outcome:?}");
    assert!(outcome.stderr.contains("did you mean `partitions`?"), "{outcome:?}");
    let missing = home.run(&["cluster", "init", "-f", "/nosuch.yaml"]);
    assert_eq!(missing.code, 2, "{missing:?}");
}

#[test]
fn init_does_not_overwrite_existing_context() {
    let home = Home::new();
    home.ok(&["context", "add", "prod", "prod:7401"]);
    let outcome = home.run(&["cluster", "init", "--local", "1", "--name", "prod", "--detach"]);
    assert_eq!(outcome.code, 7, "{outcome:?}");
    assert_eq!(home.ok(&["context", "show", "prod", "-o", "json"]).json()["endpoints"][0], "prod:7401");
    for name in ["..", "a/b", ""] {
        assert_eq!(home.run(&["cluster", "init", "--local", "1", "--name", name, "--detach"]).code, 2, "{name:?}");
    }
}

#[test]
fn namespace_changes_apply_to_all_nodes() {
    let home = Home::new();
    let local = Local::start(&home, "spaces", 2);
    let set = ["namespace", "set", "sess", "--prefix", "sess:", "--eviction", "fifo", "--default-ttl", "30m"];
    let output = home.ok(&set);
    assert!(output.stderr.contains("eviction fifo"), "{output:?}");
    assert!(home.ok(&set).stderr.contains("nothing to do"));
    for node in &local.nodes {
        let address = format!("127.0.0.1:{}", node.control);
        let show = ["namespace", "show", "sess", "--endpoint", &address, "-o", "json"];
        wait_until("the node has applied the change", || (home.run(&show).code != 3).then_some(()));

        let seen = home.ok(&show).json();
        assert_eq!((&seen["spec"]["eviction"], &seen["spec"]["defaultTtlMs"]), (&"fifo".into(), &1_800_000.into()));
    }
    home.ok(&["set", "sess:1", "v"]);
    assert!(home.ok(&["ttl", "sess:1"]).text().starts_with("29m"));
    let is_counted = || {
        let listed = home.ok(&["namespace", "list", "--columns", "NAMESPACE,KEYS", "--no-headers"]);
        let rows: Vec<Vec<&str>> = listed.text().lines().map(|row| row.split_whitespace().collect()).collect();
        (rows == [["default", "0"], ["sess", "1"]]).then_some(())
    };
    wait_until("the entry is counted once, without its replica", is_counted);
    home.ok(&["namespace", "set", "sess", "--eviction", "w-tinylfu", "--memory-min", "1MiB", "--ttl-jitter", "10"]);
    let seen = home.ok(&["namespace", "show", "sess", "-o", "json"]).json();
    let spec = &seen["spec"];
    assert_eq!((&spec["eviction"], &spec["memoryMinBytes"]), (&"w-tinylfu".into(), &1_048_576.into()));
    assert_eq!(seen["figures"]["memoryMinBytes"], 2_097_152, "on both nodes");
    assert_eq!(home.run(&["namespace", "set", "sess", "--eviction", "lirs"]).code, 2);
    let file = home.file("n.yaml", "name: sess\nmatch: {prefix: \"sess:\"}\neviction: lru\n");
    home.ok(&["namespace", "set", "-f", file.to_str().unwrap()]);
    assert_eq!(home.ok(&["namespace", "show", "sess", "-o", "json"]).json()["spec"]["eviction"], "lru");
    let default = home.ok(&["namespace", "show", "default"]);
    for node in ["n1", "n2"] {
        let line = format!("  auto                    lru on {node} since startup");
        assert!(default.text().lines().any(|seen| seen == line), "{line:?} is missing in\n{default:?}");
    }
    assert_eq!(home.run(&["namespace", "delete", "default", "--yes"]).code, 2);
    home.ok(&["namespace", "delete", "sess", "--yes"]);
    assert_eq!(home.run(&["namespace", "show", "sess"]).code, 3);
    assert_eq!(home.run(&["namespace", "set", "new"]).code, 2, "a new namespace needs a key selector");
}

#[test]
fn node_file_is_checked_without_starting() {
    let home = Home::new();
    let good = home.file("node.yaml", "apiVersion: dcache/v1\nkind: Node\nname: n1\nmemory: 64MiB\n");
    let checked = home.ok(&["node", "start", "-f", good.to_str().unwrap(), "--check"]);
    assert!(checked.text().contains("node.yaml is valid"), "{checked:?}");
    let bad = home.file("bad.yaml", "name: n1\nmemroy: 64MiB\n");
    let refused = home.run(&["node", "start", "-f", bad.to_str().unwrap(), "--check"]);
    assert!(refused.code == 2 && refused.stderr.contains("did you mean `memory`?"), "{refused:?}");

    // A joining node accepts only peers with a credential, so it may listen on any address.
    home.ok(&["node", "start", "--peers", "192.0.2.1:7402", "--join", "192.0.2.2:7402", "--check"]);
}
