//! CLI output: formats, colours, machine-readable errors and help.

use dcache_harness::{Home, Local, Node, fake, run, wait_until};

#[test]
fn colour_follows_flag_environment_and_terminal() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let coloured = |flags: &[&str], variables: &[(&str, &str)]| {
        let mut command = node.dcache(&home);
        command.args(["cluster", "status"]).args(flags).envs(variables.iter().copied());
        run(&mut command).text().contains('\x1b')
    };
    assert!(!coloured(&[], &[]), "no colour in a pipe");
    assert!(coloured(&[], &[("CLICOLOR_FORCE", "1")]));
    assert!(!coloured(&[], &[("CLICOLOR_FORCE", "0")]));
    assert!(!coloured(&[], &[("CLICOLOR_FORCE", "1"), ("NO_COLOR", "1")]));
    assert!(coloured(&["--color", "always"], &[("NO_COLOR", "1")]), "the flag overrides the environment");
    assert!(!coloured(&["--color", "never"], &[("CLICOLOR_FORCE", "1")]));
    let at_terminal = |variables: &[(&str, &str)]| {
        let line = format!("{} cluster status", dcache_harness::binary());
        let mut command = home.program("script");
        command.args(["-qec", &line, "/dev/null"]).env("DCACHE_ENDPOINTS", &node.control);
        run(command.envs(variables.iter().copied())).text().contains('\x1b')
    };
    assert!(at_terminal(&[]));
    assert!(!at_terminal(&[("NO_COLOR", "1")]));
    assert!(!at_terminal(&[("TERM", "dumb")]));
}

#[test]
fn json_errors_go_to_stderr() {
    let home = Home::new();
    let closed = fake::closed(&home);
    for (args, code, word) in [
        (&["cluster", "status", "--endpoint", &closed][..], 4, "UNREACHABLE"),
        (&["nosuch"][..], 2, "USAGE"),
        (&["get"][..], 2, "USAGE"),
        (&["context", "show", "nosuch"][..], 3, "NOT_FOUND"),
    ] {
        let outcome = home.run(&[args, &["-o", "json"]].concat());
        assert_eq!(outcome.code, code, "{outcome:?}");
        assert!(outcome.stdout.is_empty(), "{outcome:?}");
        assert_eq!(outcome.stderr.lines().count(), 1, "{outcome:?}");
        let error = outcome.error_json();
        assert_eq!((error["code"].as_str(), error["exit"].as_i64()), (Some(word), Some(code.into())));
        assert!(error["message"].is_string());
    }
    let from_variable = run(home.dcache().arg("nosuch").env("DCACHE_OUTPUT", "json"));
    assert_eq!(from_variable.error_json()["code"], "USAGE");
}

#[test]
fn node_list_supports_every_output_format() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &["--zone", "a"]);
    let list = |format: &str| node.ok(&home, &["node", "list", "-o", format]);
    let json = list("json").json();
    assert_eq!((&json["kind"], &json["items"][0]["name"]), (&"NodeList".into(), &"n1".into()));
    assert!(json["warnings"].is_array());
    let line: serde_json::Value = serde_json::from_str(list("ndjson").text().trim()).unwrap();
    assert_eq!(line["name"], "n1");
    assert!(list("yaml").text().contains("kind: NodeList"));
    assert_eq!(list("name").text(), "n1\n");
    assert!(list("table").text().starts_with("NODE") && !list("table").text().contains("SLOTS"));
    assert!(list("wide").text().contains("SLOTS") && list("wide").text().contains("0-16383"));
    assert!(list("help").text().contains("UPTIME"));
    let chosen = node.ok(&home, &["node", "list", "--columns", "zone,node", "--no-headers"]);
    assert_eq!(chosen.text().split_whitespace().collect::<Vec<_>>(), ["a", "n1"]);
    let rows = node.ok(&home, &["cluster", "status", "--columns", "node", "--no-headers"]);
    assert_eq!(rows.text(), "n1\n", "only rows, for awk");
    let wrong = node.run(&home, &["node", "list", "--columns", "zoen"]);
    assert!(wrong.code == 2 && wrong.stderr.contains("ZONE"), "{wrong:?}");
}

#[test]
fn output_help_works_without_a_node() {
    let home = Home::new();
    let closed = fake::closed(&home);
    for verb in [
        "get k",
        "mget k",
        "set k v",
        "del k",
        "exists k",
        "ttl k",
        "incr k",
        "scan",
        "node list",
        "node show n",
        "cluster status",
        "cluster init --local",
        "cluster destroy x",
        "cluster list",
        "cluster start x",
        "cluster stop x",
        "op pause",
        "op cancel",
        "rebalance resume",
        "rebalance throttle --rate 1MiB/s",
        "namespace list",
        "stats",
        "top",
        "context list",
        "version",
    ] {
        let args: Vec<&str> = verb.split(' ').chain(["-o", "help", "--endpoint", &closed]).collect();
        let outcome = home.ok(&args);
        assert!(outcome.text().contains("kind "), "{verb}: {outcome:?}");
    }
    for verb in ["cluster forget n", "cluster undrain n", "cluster maintenance on n", "cluster recover", "node reload"]
    {
        let args: Vec<&str> = verb.split(' ').chain(["-o", "help", "--endpoint", &closed]).collect();
        assert!(home.ok(&args).text().contains("no table columns"), "{verb}");
    }
}

#[test]
fn stats_cover_cluster_node_and_prometheus() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["set", "k", "v"]);
    let stats = node.ok(&home, &["stats", "-o", "json"]).json();
    assert_eq!(stats["memory"]["items"], 1);
    assert!(stats["commands"].as_array().unwrap().iter().any(|command| command["name"] == "set"));
    let memory = node.ok(&home, &["stats", "memory", "--node", "n1", "-o", "json"]).json();
    assert!(memory["usedBytes"].as_u64().unwrap() > 0, "{memory}");
    assert!(node.ok(&home, &["stats"]).text().contains("ops/s"));
    assert!(node.ok(&home, &["stats", "--prometheus"]).text().contains("# TYPE dcache_"));
    assert_eq!(node.run(&home, &["stats", "--node", "nosuch"]).code, 3);
}

#[test]
fn top_once_prints_a_snapshot() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let snapshot = node.ok(&home, &["top", "--once", "-o", "json"]).json();
    assert_eq!((&snapshot["kind"], &snapshot["cluster"]["nodes"][0]["name"]), (&"Snapshot".into(), &"n1".into()));
    assert_eq!(snapshot["partitions"]["primary"].as_array().unwrap().len(), 1024);
    assert!(node.ok(&home, &["top", "--once"]).text().contains("HEALTHY"));
    let piped = node.run(&home, &["top"]);
    assert!(piped.code == 2 && piped.stderr.contains("--once"), "{piped:?}");
}

#[test]
fn help_goes_to_stdout_and_topics_exist() {
    let home = Home::new();
    let first = "Get started";
    for (args, heading) in
        [(&[][..], first), (&["--help"], first), (&["-h"], first), (&["help"], "Cluster (all nodes)")]
    {
        let page = home.ok(args);
        assert!(page.text().contains(heading) && page.stderr.is_empty(), "{args:?}: {page:?}");
    }
    let by_flag = home.ok(&["cluster", "init", "--help"]);
    assert!(by_flag.text().contains("Examples:"));
    assert_eq!(home.ok(&["help", "cluster", "init"]).text(), by_flag.text());
    for topic in ["exit-codes", "environment", "formats", "patterns", "config", "glossary", "commands", "users"] {
        assert!(home.ok(&["help", topic]).text().len() > 200, "{topic}");
        assert!(home.ok(&["help"]).text().contains(topic), "{topic}");
    }
    let codes = home.ok(&["help", "exit-codes"]);
    assert!(["UNHEALTHY", "PARTIAL", "141"].iter().all(|word| codes.text().contains(word)));
    let near = home.run(&["help", "exit-code"]);
    assert!(near.code == 2 && near.stderr.contains("exit-codes"), "{near:?}");
    let list = home.ok(&["help", "commands", "client", "list"]);
    assert!(list.text().starts_with("CLIENT LIST") && list.text().contains("differs:"), "{list:?}");
    let near = home.run(&["help", "commands", "zrnage"]);
    assert!(near.code == 2 && near.stderr.contains("zrange"), "{near:?}");
    assert!(home.ok(&["man", "commands"]).text().contains("DCACHE-COMMANDS"));
    assert_eq!(home.ok(&["-V"]).text(), format!("dcache {}\n", env!("CARGO_PKG_VERSION")));
}

#[test]
fn verbose_logs_requests_to_stderr() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["set", "k", "v"]);
    let output = node.ok(&home, &["get", "k", "-v"]);
    assert_eq!(output.stdout, b"v");
    assert!(output.stderr.contains("/v1/node: 200") && output.stderr.contains("RESP GET"), "{output:?}");
    let more = node.ok(&home, &["node", "list", "-vv"]);
    assert!(more.stderr.contains("\"apiVersion\""), "{more:?}");
}

#[test]
fn tables_count_keys_apart_from_replicas() {
    let home = Home::new();
    let local = Local::start(&home, "counts", 2);
    let run = |line: &str| {
        let output = home.ok(&super::exec::words(line));
        output.text().split_whitespace().collect::<Vec<_>>().join(" ")
    };

    run("set greeting hello");
    assert!(run("stats memory").contains(" 1 key "));

    run("namespace set single --prefix single: --replicas 0");
    for node in &local.nodes {
        let list = format!("namespace list -o name --endpoint 127.0.0.1:{}", node.control);
        wait_until("the node knows the namespace", || run(&list).contains("single").then_some(()));
    }

    run("set single:1 hello");
    wait_until("the replica has the key", || {
        let counts = home.ok(&["stats", "namespaces", "--columns", "NAMESPACE,KEYS,WITH REPLICAS"]);
        let counts: Vec<&str> = counts.text().split_whitespace().collect();
        counts.join(" ").ends_with("default 1 2 single 1 1").then_some(())
    });

    assert_eq!(run("namespace list --columns KEYS"), "KEYS 1 1");
    assert!(run("node list").contains("PRIM REPLICAS KEYS"));
    assert!(run("node list --columns replicas,keys").starts_with("REPLICAS KEYS"));
}
