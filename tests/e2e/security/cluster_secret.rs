//! Forming and joining a cluster with the cluster secret. A second `Home` stands for another account.

use dcache_harness::history::{cluster, formed_of, wait_until_healthy};
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, Outcome, send, status, wait_until};

/// Sends `cluster init --drop-keys` for `nodes` to the first of them.
fn init(home: &Home, nodes: &[&Node], flags: &[&str]) -> Outcome {
    let peers: Vec<&str> = nodes.iter().map(|node| node.peers.as_str()).collect();
    let file = home.file("cluster.yaml", format!("{{name: shop, partitions: 4, replicas: 0, nodes: {peers:?}}}"));

    let command = ["cluster", "init", "-f", file.to_str().unwrap(), "--drop-keys", "--yes", "--confirm", "shop"];
    nodes[0].run(home, &[&command, flags].concat())
}

fn wait_for_members(home: &Home, node: &Node, count: usize) {
    wait_until("the nodes have joined", || {
        let status = status(home, node);
        let reachable = status["nodes"].as_array()?.iter().filter(|node| node["reachable"] == true);
        (reachable.count() == count).then_some(())
    });
}

#[test]
fn new_cluster_never_has_an_unencrypted_link() {
    let home = Home::new();
    let nodes = cluster(&home);
    let _joined = Node::start(&home, "n4", &["--join", &nodes[2].peers]);
    wait_for_members(&home, &nodes[0], 4);

    for node in status(&home, &nodes[0])["nodes"].as_array().unwrap() {
        let links = &node["report"]["links"];
        assert!(links["mode"] == "required" && links["plain"] == 0, "{links}");
    }
    assert_eq!(nodes[0].ok(&home, &["op", "list", "-o", "json"]).json()["items"], serde_json::json!([]));
    assert_eq!(nodes[0].ok(&home, &["cluster", "token", "list", "--no-headers"]).text(), "");
}

#[test]
fn accounts_cooperate_only_with_the_same_secret() {
    let (home, other) = (Home::new(), Home::new());
    let secret = home.file("cluster.secret", "0123456789abcdefghijklmnopqrstuv\n");
    let shared = ["--cluster-secret-file", secret.to_str().unwrap()];
    let first = Node::start(&home, "n1", &shared);

    let outsider = Node::start(&other, "outsider", &[]);
    for refused in [init(&other, &[&outsider, &first], &[]), init(&home, &[&first, &outsider], &[])] {
        assert!(refused.code == 6 && refused.stderr.contains("different cluster secrets"), "{refused:?}");
    }

    let second = Node::start(&other, "n2", &shared);
    let nodes = formed_of(&home, vec![first, second], "");
    let _third = Node::start(&other, "n3", &[&["--join", &nodes[0].peers], &shared[..]].concat());
    wait_for_members(&home, &nodes[0], 3);

    let short = home.file("short.secret", "password\n");
    let refused = home.run(&["node", "start", "--check", "--cluster-secret-file", short.to_str().unwrap()]);
    assert!(refused.code == 2 && refused.stderr.contains("must have 16 to"), "{refused:?}");
}

#[test]
fn joining_node_distrusts_a_foreign_cluster() {
    let (home, other) = (Home::new(), Home::new());
    let foreign = formed_of(&other, vec![Node::start(&other, "m1", &["--insecure"])], "replicas: 0\n");

    let node = Node::start(&home, "n1", &["--join", &foreign[0].peers]);
    wait_until("the refusal is logged", || node.log().contains("different cluster secrets").then_some(()));
    wait_for_members(&other, &foreign[0], 1);
}

#[test]
fn open_node_cannot_take_over_a_protected_one() {
    let home = Home::new();
    let (password, another) = (home.file("password", "the-password\n"), home.file("another", "another-password\n"));
    let protected = Node::start(&home, "n1", &["--password-file", password.to_str().unwrap()]);
    let mut client = RespClient::connect(&protected.gateway);
    client.request(&["AUTH", "the-password"]);
    assert_eq!(client.request(&["SET", "card", "4111"]), "+OK\r\n");

    // Any local account can operate a node that has no password, and can give it one.
    let login = ["--password-file", another.to_str().unwrap()];
    for (name, flags) in [("n2", &[][..]), ("n3", &login)] {
        let refused = init(&home, &[&Node::start(&home, name, flags), &protected], flags);
        assert!(refused.code == 6 && refused.stderr.contains("n1 has a password"), "{refused:?}");
    }
    assert_eq!(client.request(&["GET", "card"]), "$4\r\n4111\r\n");
}

#[test]
fn disabled_default_user_vouches_for_no_node() {
    let home = Home::new();
    let nodes = ["n1", "n2"].map(|name| Node::start(&home, name, &[]));
    for (node, password) in nodes.iter().zip([">one-password", ">another-password"]) {
        let mut client = RespClient::connect(&node.gateway);
        assert_eq!(client.request(&["ACL", "SETUSER", "admin", "on", password, "~*", "&*", "+@all"]), "+OK\r\n");
        node.ok(&home, &["user", "set", "admin", "--role", "admin", "--yes"]);
        assert_eq!(client.request(&["ACL", "SETUSER", "default", "off"]), "+OK\r\n");
    }

    let password = home.file("password", "one-password\n");
    let login = ["--user", "admin", "--password-file", password.to_str().unwrap()];
    let refused = init(&home, &[&nodes[0], &nodes[1]], &login);
    assert!(refused.code == 6 && refused.stderr.contains("n2 has a password"), "{refused:?}");
}

#[test]
fn repeated_init_refuses_a_newly_stated_setting() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let init_with = |setting: &str| {
        let namespaces = format!("[{{name: a, match: {{prefix: 'a:'}}{setting}}}]");
        let file =
            format!("{{name: one, partitions: 4, replicas: 0, nodes: [{:?}], namespaces: {namespaces}}}", node.peers);
        node.run(&home, &["cluster", "init", "-f", home.file("cluster.yaml", file).to_str().unwrap(), "--yes"])
    };

    assert_eq!([init_with("").code, init_with("").code], [0, 0]);
    let refused = init_with(", consistency: eventual");
    assert!(refused.code != 0 && refused.stderr.contains("different settings"), "{refused:?}");
}

#[test]
fn interrupted_init_keeps_its_ca() {
    let home = Home::new();
    let mut nodes = ["n1", "n2", "n3", "n4"].map(|name| Node::start(&home, name, &[]));
    let peers: Vec<&str> = nodes.iter().map(|node| node.peers.as_str()).collect();
    let file = home.file("cluster.yaml", format!("{{name: shop, partitions: 4, nodes: {peers:?}}}"));
    let command = ["cluster", "init", "-f", file.to_str().unwrap(), "--yes"];

    // The coordinator adopts the cluster last, and cannot save its certificate.
    let obstacle = home.file("data/dcache/n1/tls", "");
    assert_ne!(nodes[0].run(&home, &command).code, 0);
    let key_of = |name: &str| std::fs::read(home.path().join(format!("data/dcache/{name}/tls/cluster.key"))).unwrap();
    let key = key_of("n2");

    std::fs::remove_file(obstacle).unwrap();
    send("KILL", nodes[3].process.id());
    nodes[3].process.wait();
    nodes[3] = nodes[3].again(&home, dcache_harness::binary().as_ref());

    nodes[0].ok(&home, &command);
    wait_until_healthy(&home, &nodes[0]);
    assert!(nodes.iter().all(|node| key_of(&node.name) == key));
}
