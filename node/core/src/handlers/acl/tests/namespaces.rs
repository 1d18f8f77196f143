//! Tests of users that are restricted to certain namespaces.

use super::{set, *};
use dcache_protocol::{Epoch, Match, NamespaceSpec};

const NO_KEY: &str = "-NOPERM No permissions to access a key|";

/// Builds a cluster with two namespaces: `carts` for the prefix `c:`, and `seven` for database 7.
fn cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::new(nodes);
    let mut metadata = crate::tests::fixture::metadata(nodes);
    for (name, matches) in [("carts", Match::Prefix("c:".into())), ("seven", Match::Database(7))] {
        let spec = NamespaceSpec { name: name.into(), matches: Some(matches), ..NamespaceSpec::default_namespace() };
        metadata.namespaces.insert(name.into(), spec);
    }
    metadata.epoch = Epoch(metadata.epoch.0 + 10);
    cluster.publish(&metadata);
    cluster
}

/// Returns a key in `carts` whose hash tag places it on `node`.
fn cart_of(node: usize, nodes: usize) -> String {
    format!("c:{{{}}}", key_of(node, nodes, 0))
}

#[test]
fn keys_must_be_in_an_allowed_namespace() {
    let cluster = cluster(2);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    set(&mut admin, "u on nopass ~* +@all namespace=carts,seven");
    assert!(
        admin.request("ACL GETUSER u").ends_with("|$10|namespaces|$11|carts,seven|"),
        "{}",
        admin.request("ACL GETUSER u")
    );
    for number in [0, 1] {
        let mut client = cluster.client(number, ListenerKind::Gateway);
        client.run("AUTH u x");
        let cart = cart_of(0, 2);
        for (line, reply) in [
            ("SET x 1", NO_KEY),
            ("WATCH x", NO_KEY),
            (&*format!("MGET {cart} x"), NO_KEY),
            (&format!("SET {cart} 1"), "+OK|"),
            (&format!("COPY {cart} {cart} DB 7"), ":1|"),
            (&format!("DEL {cart}"), ":1|"),
            // Permissions follow the selected database, including a `SELECT` queued in a transaction.
            ("SELECT 7", "+OK|"),
            ("SET x 1", "+OK|"),
            ("MOVE x 0", NO_KEY),
            ("COPY x x DB 3", NO_KEY),
            ("MULTI", "+OK|"),
            ("GET x", "+QUEUED|"),
            ("SELECT 0", "+QUEUED|"),
            ("GET x", NO_KEY),
            ("DISCARD", "+OK|"),
            ("SELECT 0", "+OK|"),
            ("MULTI", "+OK|"),
            ("SELECT 7", "+QUEUED|"),
            ("GET x", "+QUEUED|"),
            ("EXEC", "*2|+OK|$1|1|"),
            (&format!("DEL x {cart}"), ":2|"),
            ("SELECT 0", "+OK|"),
            ("SORT_RO c:l BY w_*", "-ERR BY option of SORT denied due to insufficient ACL permissions.|"),
        ] {
            assert_eq!(client.request(line), reply, "{line}");
        }
        let refused = client.call(&["EVAL", "return redis.call('get', ARGV[1])", "1", &cart, "x"]);
        assert!(refused.starts_with("-ERR ACL failure in script: No permissions to access a key"), "{refused}");
    }
    set(&mut admin, "u allnamespaces");
    assert!(!admin.request("ACL LIST").contains("namespace"));
}

#[test]
fn database_wide_commands_see_only_allowed_namespaces() {
    for (nodes, listener_kind) in [(1, ListenerKind::Gateway), (3, ListenerKind::Gateway), (1, ListenerKind::Cluster)] {
        let cluster = cluster(nodes);
        let mut admin = cluster.client(0, listener_kind);
        set(&mut admin, "u on nopass ~* +@all namespace=carts");
        // This user may scan more keys than it may flush.
        set(&mut admin, "v on nopass ~* +@all -flushall -scan namespace=carts (~* +scan)");
        let carts: Vec<String> = (0..nodes).map(|node| cart_of(node, nodes)).collect();
        let others: Vec<String> = (0..nodes).map(|node| key_of(node, nodes, 1)).collect();
        for key in carts.iter().chain(&others) {
            assert_eq!(admin.request(&format!("SET {key} 1")), "+OK|");
        }
        let mut client = cluster.client(nodes - 1, listener_kind);
        client.run("AUTH u x");
        let count = |client: &mut Caller<'_>| client.request("DBSIZE");
        assert_eq!(count(&mut client), format!(":{nodes}|"));
        let shown = client.request("KEYS *");
        assert!(
            carts.iter().all(|key| shown.contains(key)) && !others.iter().any(|key| shown.contains(key)),
            "{shown}"
        );
        assert!((0..20).all(|_| client.request("RANDOMKEY").contains("|c:{")));
        let in_script = client.call(&["EVAL", "return #redis.call('keys', '*')", "1", &carts[0]]);
        assert_eq!(in_script, format!(":{nodes}\r\n"));
        client.run("MULTI");
        client.run("DBSIZE");
        assert_eq!(client.request("EXEC"), format!("*1|:{nodes}|"));

        let mut scans = |user: &str| {
            client.run(&format!("AUTH {user} x"));
            let (mut cursor, mut seen) = (String::from("0"), String::new());
            loop {
                let page = client.request(&format!("SCAN {cursor} COUNT 100"));
                cursor = page.split('|').nth(2).expect("a cursor").into();
                seen += &page;
                if cursor == "0" {
                    break seen;
                }
            }
        };
        assert!(!others.iter().any(|key| scans("u").contains(key)));
        assert!(others.iter().chain(&carts).all(|key| scans("v").contains(key)));

        client.run("AUTH v x");
        assert!(client.request("FLUSHALL").starts_with("-NOPERM"));
        assert_eq!(client.request("FLUSHDB"), "+OK|");
        assert_eq!((count(&mut client), count(&mut admin)), (":0|".into(), format!(":{nodes}|")));
        admin.request(&format!("SET {} 1", carts[0]));
        client.run("AUTH u x");
        assert_eq!(client.request("FLUSHALL"), "+OK|");
        assert_eq!(count(&mut admin), format!(":{nodes}|"), "keys outside the user's namespaces remain");
    }
}

#[test]
fn memcached_flush_is_denied_to_restricted_users() {
    let cluster = cluster(1);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    set(&mut admin, "default resetpass >x");
    admin.run("AUTH x");
    set(&mut admin, "u on >secret ~* +@all namespace=carts");
    let mut client = cluster.client(0, ListenerKind::Memcached);
    assert_eq!(client.memcached("set a 0 0 8|u secret|"), "STORED|");
    assert_eq!(client.memcached("set c:1 0 0 1|1|"), "STORED|");
    assert!(client.memcached("get x|").starts_with("CLIENT_ERROR"));
    assert!(client.memcached("flush_all|").starts_with("CLIENT_ERROR this user is restricted to some namespaces"));
    assert_eq!(client.memcached("get c:1|"), "VALUE c:1 0 1|1|END|");
}

/// Connects a memcached client and logs it in as a new user with `rules`. The keys `c:1` and `x` exist.
fn memcached_client<'c>(cluster: &'c Cluster, rules: &str) -> Caller<'c> {
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    admin.run("MSET c:1 1 x 2");
    set(&mut admin, &format!("u on >secret {rules}"));
    set(&mut admin, "default resetpass >x");
    let mut client = cluster.client(0, ListenerKind::Memcached);
    assert_eq!(client.memcached("set a 0 0 8|u secret|"), "STORED|");
    client
}

#[test]
fn base64_keys_are_checked_after_decoding() {
    // `Yzox` is `c:1`, and `eA==` is `x`.
    for (rules, allowed, denied) in [("~* namespace=default", "eA==", "Yzox"), ("~c:*", "Yzox", "eA==")] {
        let cluster = cluster(1);
        let mut client = memcached_client(&cluster, &format!("{rules} +@all"));
        for request in ["mg KEY b v|", "me KEY b|", "ms KEY 1 b|3|", "ma KEY b|", "md KEY b|"] {
            let reply = client.memcached(&request.replace("KEY", denied));
            assert_eq!(reply, "CLIENT_ERROR No permissions to access a key|", "{rules}: {request}");
            let reply = client.memcached(&request.replace("KEY", allowed));
            assert!(!reply.contains("ERROR"), "{rules}: {request}: {reply}");
        }
    }
}

#[test]
fn read_only_user_may_use_plain_meta_get() {
    let cluster = cluster(1);
    let mut client = memcached_client(&cluster, "%R~* +@read");
    assert_eq!(client.memcached("mg x v|"), "VA 1|2|");
    assert!(client.memcached("mg x v T30|").starts_with("CLIENT_ERROR"));
}

#[test]
fn memcached_listings_show_only_allowed_namespaces() {
    let cluster = cluster(1);
    let mut client = memcached_client(&cluster, "~* namespace=carts +@all");
    assert_eq!(client.memcached("stats cachedump 1 0|"), "ITEM c:1 [1 b; 0 s]|END|");
    let listed = client.memcached("lru_crawler metadump all|");
    assert!(listed.starts_with("key=c%3A1 ") && listed.matches("key=").count() == 1, "{listed}");
    assert!(client.memcached("stats detail dump|").starts_with("CLIENT_ERROR this user is restricted"));
}

#[test]
fn memcached_stats_count_logins() {
    let cluster = cluster(1);
    let mut client = memcached_client(&cluster, "+info");
    cluster.client(0, ListenerKind::Memcached).memcached("set a 0 0 7|u wrong|");
    assert!(client.memcached("stats|").contains("|STAT auth_cmds 2|STAT auth_errors 1|"));
    assert!(client.memcached("stats settings|").contains("|STAT auth_enabled_ascii yes|"));
}

#[test]
fn commands_that_reveal_all_keys_are_denied() {
    let cluster = cluster(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    set(&mut client, "u on nopass ~* +@all namespace=carts");
    client.run("AUTH u x");
    for line in ["SYNC", "MONITOR", "SLOWLOG GET", "COMMANDLOG GET 1 slow"] {
        assert!(client.request(line).starts_with("-NOPERM"), "{line}");
    }
}

#[test]
fn broadcast_tracking_hides_other_namespaces() {
    let cluster = cluster(1);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    let mut clients = ["carts", "seven"].map(|namespace| {
        set(&mut admin, &format!("{namespace} on nopass ~* +@all namespace={namespace}"));
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run(&format!("HELLO 3 AUTH {namespace} x"));
        assert_eq!(client.request("CLIENT TRACKING ON BCAST"), "+OK|");
        client
    });
    admin.run("SET c:1 1");
    assert_eq!(clients.each_mut().map(Caller::pushes), [">2|$10|invalidate|*1|$3|c:1|", ""]);
    // The name `x` also belongs to `seven` in database 7, so that user must drop its cache without learning the name.
    admin.run("SET x 1");
    assert_eq!(clients.each_mut().map(Caller::pushes), ["", ">2|$10|invalidate|_|"]);
}
