//! `dcache namespace` and its routes: the defaults, inheritance, and changes that would weaken the protection of keys.

use dcache_harness::admin::Admin;
use dcache_harness::history::cluster;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node};
use dcache_protocol::control::ErrorCode;
use dcache_protocol::namespace::{NamespaceDeclaration, Protection};
use serde_json::{Value, json};

fn set(home: &Home, node: &Node, args: &str) -> dcache_harness::Outcome {
    node.run(home, &["namespace", "set"].into_iter().chain(args.split(' ')).collect::<Vec<_>>())
}

fn must_set(home: &Home, node: &Node, args: &str) -> String {
    let done = set(home, node, args);
    assert_eq!(done.code, 0, "{done:?}");
    done.stderr
}

fn spec(home: &Home, node: &Node, name: &str) -> Value {
    node.ok(home, &["namespace", "show", name, "-o", "json"]).json()["spec"].take()
}

fn refusal<T>(result: Result<T, dcache_client::Error>) -> Option<ErrorCode> {
    match result {
        Ok(_) => None,
        Err(dcache_client::Error::Api(error)) => Some(error.code),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn strong_is_the_default_until_a_flag_needs_eventual() {
    let home = Home::new();
    let node = &cluster(&home)[0];
    assert_eq!(spec(&home, node, "default")["consistency"], "strong");

    for (on, off) in
        [("--reads any", "--reads primary"), ("--stale-while-revalidate 1m", "--stale-while-revalidate none")]
    {
        let said = must_set(&home, node, &format!("pages --prefix page: {on}"));
        assert!(said.contains("need eventual consistency"), "{said}");
        must_set(&home, node, "inner --prefix page:inner:");

        let consistency = |name| spec(&home, node, name)["consistency"].take();
        assert_eq!(["default", "pages", "inner"].map(consistency), ["strong", "eventual", "strong"]);

        must_set(&home, node, &format!("pages {off}"));
        assert_eq!(consistency("pages"), "strong");
    }
}

#[test]
fn nested_namespace_keeps_protection_and_tag_rules() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    must_set(&home, &node, "shop --prefix shop: --eviction none --max-ttl 9h --tags shop:item:{id}=item:{id}");
    must_set(&home, &node, "items --prefix shop:item: --memory-max 1MiB");

    let shown = node.ok(&home, &["namespace", "show", "items"]);
    assert!(shown.text().contains("none (inherited from shop)"), "{shown:?}");
    assert_eq!(spec(&home, &node, "items")["maxTtlMs"], Value::Null);

    let mut client = RespClient::connect(&node.gateway);
    client.request(&["SET", "shop:item:1", "old"]);
    client.request(&["INVALIDATE", "TAG", "item:1"]);
    assert_eq!(client.request(&["GET", "shop:item:1"]), "$-1\r\n");

    let value = "x".repeat(10_000);
    let replies: Vec<_> =
        (0..200).map(|number| client.request(&["SET", &format!("shop:item:{number}"), &value])).collect();
    let stored = replies.iter().filter(|reply| *reply == "+OK\r\n").count();
    assert!(stored < replies.len());
    assert_eq!(client.request(&["DBSIZE"]), format!(":{stored}\r\n"));

    let said = must_set(&home, &node, "shop --eviction lfu");
    assert!(said.contains("items: eviction none (inherited) -> lfu (inherited)"), "{said}");
}

#[test]
fn server_refuses_a_loss_that_is_not_named() {
    let home = Home::new();
    let nodes = [Node::start(&home, "n1", &[])];
    let admin = Admin::of(&nodes);
    must_set(&home, &nodes[0], "jobs --prefix job: --eviction none --persist log");
    let protected = spec(&home, &nodes[0], "jobs");

    let bare: NamespaceDeclaration =
        serde_json::from_value(json!({"name": "jobs", "match": {"prefix": "job:"}})).unwrap();
    let replace = |accepted| refusal(admin.call(admin.control.set_namespace(&bare, accepted)));
    assert_eq!(replace(&[]), Some(ErrorCode::LossNotAccepted));
    assert_eq!(replace(&[Protection::Persist]), Some(ErrorCode::LossNotAccepted));

    RespClient::connect(&nodes[0].gateway).request(&["SET", "job:1", "payload"]);
    assert_eq!(refusal(admin.call(admin.control.delete_namespace("jobs", &[]))), Some(ErrorCode::LossNotAccepted));
    assert_eq!(spec(&home, &nodes[0], "jobs"), protected);

    assert_eq!(replace(&[Protection::Persist, Protection::Eviction]), None);
    assert_eq!(spec(&home, &nodes[0], "jobs")["eviction"], "auto");
}

#[test]
fn cli_asks_before_keys_lose_protection() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let file = home.file("jobs.yaml", "{apiVersion: dcache/v1, kind: Namespace, name: jobs, match: {prefix: 'job:'}}");
    let file = file.to_str().unwrap();
    RespClient::connect(&node.gateway).request(&["SET", "job:1", "payload"]);

    for change in [
        &["apply", "-f", file][..],
        &["namespace", "set", "-f", file],
        &["namespace", "set", "jobs", "--prefix", "task:"],
        &["namespace", "delete", "jobs"],
    ] {
        must_set(&home, &node, "jobs --prefix job: --eviction none");

        let refused = node.run(&home, &[change, &["--yes"]].concat());
        assert!(refused.code == 2 && refused.stderr.contains("eviction none -> auto"), "{refused:?}");
        node.ok(&home, &[change, &["--yes", "--confirm", "jobs"]].concat());
    }

    must_set(&home, &node, "empty --prefix empty: --eviction none");
    node.ok(&home, &["namespace", "delete", "empty", "--yes"]);
}

#[test]
fn keys_that_move_must_fit() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    must_set(&home, &node, "default --eviction none");
    must_set(&home, &node, "small --prefix a: --memory-max 1MiB");
    must_set(&home, &node, "large --prefix a:large:");

    let mut client = RespClient::connect(&node.gateway);
    let value = "x".repeat(10_000);
    for number in 0..200 {
        assert_eq!(client.request(&["SET", &format!("a:large:{number}"), &value]), "+OK\r\n");
    }

    for change in [&["delete", "large", "--yes"][..], &["set", "large", "--prefix", "b:"]] {
        let refused = node.run(&home, &[&["namespace"], change].concat());
        assert!(refused.code == 7 && refused.stderr.contains("its memory-max leaves room for"), "{refused:?}");
    }
    must_set(&home, &node, "few --prefix a:large:19 --memory-max 1MiB");
}

#[test]
fn two_nodes_are_said_to_tolerate_no_failure() {
    let home = Home::new();
    let nodes = ["n1", "n2"].map(|name| Node::start(&home, name, &[]));
    let file = home.file("cluster.yaml", format!("name: pair\nnodes: [{}, {}]\n", nodes[0].peers, nodes[1].peers));

    let planned = nodes[0].ok(&home, &["cluster", "init", "-f", file.to_str().unwrap(), "--dry-run"]);
    assert!(planned.stderr.contains("serves nothing while one is down"), "{planned:?}");
}
