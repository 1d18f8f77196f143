//! Passwords and users from a node's configuration apply whenever they have changed since its last start.

use dcache_harness::history::formed_of;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, send, wait_until};

fn restart(home: &Home, node: &mut Node, flags: &[&str]) {
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0);

    let addresses = node.addresses();
    *node = Node::start_at(home, &node.name, home.dcache(), addresses.each_ref().map(String::as_str), flags);
    node.wait_until_ready();
}

fn accepts(node: &Node, login: &[&str]) -> bool {
    RespClient::connect(&node.gateway).request(&[&["AUTH"], login].concat()) == "+OK\r\n"
}

/// Changes the password file of the last node, and checks the password on the first.
fn check_password_file(home: &Home, nodes: &mut [Node]) {
    let last = nodes.len() - 1;
    let path = home.path().join("password");
    let flags = ["--password-file", path.to_str().unwrap()];

    for (before, now) in [("", "added"), ("added", "changed")] {
        home.file("password", now);
        restart(home, &mut nodes[last], &flags);

        assert!(accepts(&nodes[last], &[now]) && !accepts(&nodes[last], &[before]));
        wait_until("the other nodes have it", || (!accepts(&nodes[0], &[before])).then_some(()));
    }

    // An unchanged or absent file leaves a later password alone.
    let mut client = RespClient::connect(&nodes[last].gateway);
    client.request(&["AUTH", "changed"]);
    assert_eq!(client.request(&["ACL", "SETUSER", "default", "resetpass", ">later"]), "+OK\r\n");
    for flags in [&flags[..], &[]] {
        restart(home, &mut nodes[last], flags);
        assert!(accepts(&nodes[last], &["later"]) && !accepts(&nodes[last], &["changed"]));
    }
}

#[test]
fn changed_password_file_applies_to_a_standalone_node() {
    let home = Home::new();
    check_password_file(&home, &mut [Node::start(&home, "n1", &[])]);
}

#[test]
fn changed_password_file_applies_to_the_cluster() {
    let home = Home::new();
    check_password_file(&home, &mut dcache_harness::history::cluster(&home));
}

#[test]
fn member_applies_the_users_of_its_redis_conf() {
    let home = Home::new();
    let first = formed_of(&home, vec![Node::start(&home, "n1", &[])], "replicas: 0\n").remove(0);

    let conf = home.file("redis.conf", "requirepass first\nuser app on >pw ~* +get\n");
    let dir = home.path().join("n2");
    let flags = ["--redis-conf", conf.to_str().unwrap(), "--data-dir", dir.to_str().unwrap(), "--join", &first.peers];
    let mut member = Node::start(&home, "n2", &flags);
    member.wait_until_ready();
    assert!(accepts(&member, &["first"]) && accepts(&member, &["app", "pw"]));

    home.file("redis.conf", "requirepass second\n");
    restart(&home, &mut member, &flags);
    assert!(accepts(&member, &["second"]) && !accepts(&member, &["first"]) && !accepts(&member, &["app", "pw"]));

    // A node that joins later does not bring an outdated password back.
    let outdated = home.file("password", "first");
    let late = Node::start(&home, "n3", &["--join", &first.peers, "--password-file", outdated.to_str().unwrap()]);
    late.wait_until_ready();
    assert!(accepts(&late, &["second"]) && !accepts(&late, &["first"]));
}
