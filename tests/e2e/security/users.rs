//! Users and ACLs. They apply on all nodes and ports and survive restarts and failovers, and no secret is ever stored
//! or shown.

use dcache_harness::history::cluster;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

const NO_LOGIN: &str = "-NOAUTH Authentication required.\r\n";

/// Sets a user's password with `dcache user passwd`.
fn passwd(home: &Home, node: &Node, user: &str, password: &str) {
    passwd_by(&mut node.dcache(home), user, password);
}

fn passwd_by(command: &mut Command, user: &str, password: &str) {
    let outcome = run_with_input(command.args(["user", "passwd", user]), password.as_bytes());
    assert_eq!(outcome.code, 0, "{outcome:?}");
    assert!(!format!("{outcome:?}").contains(password), "{outcome:?}");
}

/// Returns a CLI command that authenticates as `default` with the password in `file`.
fn as_default(home: &Home, node: &Node, file: impl AsRef<OsStr>) -> Command {
    let mut command = node.dcache(home);
    command.env("DCACHE_PASSWORD_FILE", file);
    command
}

fn login(node: &Node, user: &str, password: &str) -> RespClient {
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["AUTH", user, password]), "+OK\r\n");
    client
}

/// Returns whether the node has closed the connection.
fn is_over(client: &RespClient) -> bool {
    let mut stream = client.stream();
    matches!(stream.read(&mut [0; 1]), Ok(0))
}

/// Waits until all nodes require a login. The control API responds once the contacted node has applied a change, and
/// the other nodes apply it later.
fn wait_for_login(nodes: &[Node]) {
    wait_until("all nodes require a login", || {
        let mut clients = nodes.iter().map(|node| RespClient::connect(&node.gateway).request(&["PING"]));
        clients.all(|reply| reply == NO_LOGIN).then_some(())
    });
}

fn leader(home: &Home, nodes: &[Node]) -> usize {
    wait_until("one of the nodes is the leader", || {
        let status = nodes.iter().find_map(|node| {
            let outcome = node.run(home, &["cluster", "status", "-o", "json", "--timeout", "2s"]);
            (!outcome.stdout.is_empty()).then(|| outcome.json())
        })?;
        nodes.iter().position(|node| status["leader"] == node.name.as_str())
    })
}

#[test]
fn password_applies_everywhere_and_survives_restart() {
    let home = Home::new();
    let mut nodes = cluster(&home);
    assert_eq!(RespClient::connect(&nodes[1].gateway).request(&["PING"]), "+PONG\r\n", "nothing is set yet");
    passwd(&home, &nodes[0], "default", "correct horse battery");
    let is_selected = |nodes: &[Node]| {
        for node in nodes {
            for address in [&node.gateway, &node.cluster] {
                let mut client = RespClient::connect(address);
                assert_eq!(client.request(&["PING"]), NO_LOGIN, "{address}");
                assert_eq!(client.request(&["AUTH", "correct horse battery"]), "+OK\r\n");
                assert_eq!(client.request(&["PING"]), "+PONG\r\n");
            }
        }
    };
    wait_for_login(&nodes);
    is_selected(&nodes);
    for node in &nodes {
        send("TERM", node.process.id());
    }
    for node in &mut nodes {
        node.process.wait();
        *node = node.again(&home, Path::new(dcache_harness::binary()));
        // Access is also denied just after startup, before the node has loaded the cluster's users.
        let mut early = RespClient::connect(&node.gateway);
        let refused = early.request(&["CONFIG", "GET", "timeout"]);
        assert!(refused.starts_with("-NOAUTH") || refused.starts_with("-NOPERM"), "{refused}");
    }
    wait_for_login(&nodes);
    is_selected(&nodes);
}

#[test]
fn acl_rules_replicate_and_survive_leader_failure() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    let mut admin = RespClient::connect(&nodes[0].gateway);
    let set = ["ACL", "SETUSER", "app", "on", ">pw of app", "~app:*", "+@all", "-@dangerous"];
    assert_eq!(admin.request(&set), "+OK\r\n");
    let holds = |node: &Node| {
        let mut app = login(node, "app", "pw of app");
        for (args, reply) in [
            (&["GET", "x"][..], "-NOPERM No permissions to access a key\r\n"),
            (&["FLUSHALL"], "-NOPERM User app has no permissions to run the 'flushall' command\r\n"),
            (&["ACL", "WHOAMI"], "$3\r\napp\r\n"),
        ] {
            assert_eq!(app.request(args), reply, "{args:?} at {}", node.name);
        }
    };
    nodes.iter().for_each(holds);
    let gone = leader(&home, &nodes);
    nodes.remove(gone).process.0.kill().unwrap();
    nodes.iter().for_each(holds);
    // Rules can still be changed without the old leader.
    let left = leader(&home, &nodes);
    let mut admin = RespClient::connect(&nodes[1 - left].gateway);
    wait_until("the change is committed", || {
        (admin.request(&["ACL", "SETUSER", "app", "-get"]) == "+OK\r\n").then_some(())
    });
    for node in &nodes {
        let refused = login(node, "app", "pw of app").request(&["GET", "app:1"]);
        assert_eq!(refused, "-NOPERM User app has no permissions to run the 'get' command\r\n");
    }
}

#[test]
fn forwarded_scripts_have_the_callers_permissions() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut admin = RespClient::connect(&nodes[0].gateway);
    assert_eq!(admin.request(&["ACL", "SETUSER", "app", "on", "nopass", "~app:*", "+@all"]), "+OK\r\n");
    let mut app = login(&nodes[0], "app", "");
    let status = status(&home, &nodes[0]);
    for node in &nodes {
        let key = key_of(&status, &node.name, "app:");
        let refused = app.request(&["EVAL", "return redis.call('get','x')", "1", &key]);
        assert!(refused.starts_with("-ERR ACL failure in script: No permissions to access a key"), "{refused}");
        assert_eq!(app.request(&["EVAL", "return redis.call('set',KEYS[1],'1')", "1", &key]), "+OK\r\n");
    }
    let log = nodes[0].ok(&home, &["user", "log", "--of", "app", "-o", "json"]).json();
    let entries = log["items"].as_array().unwrap();
    assert_eq!(entries.len(), 3, "{log}");
    assert!(entries.iter().all(|entry| entry["context"] == "lua" && entry["object"] == "x"), "{log}");
}

#[test]
fn revoking_a_channel_disconnects_its_subscribers() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut admin = RespClient::connect(&nodes[1].gateway);
    assert_eq!(admin.request(&["ACL", "SETUSER", "app", "on", "nopass", "&news:*", "&other", "+@all"]), "+OK\r\n");
    let (mut loses, mut keeps) = (login(&nodes[0], "app", ""), login(&nodes[0], "app", ""));
    assert!(loses.request(&["SUBSCRIBE", "news:a"]).ends_with(":1\r\n"));
    assert!(keeps.request(&["SUBSCRIBE", "other"]).ends_with(":1\r\n"));
    assert_eq!(admin.request(&["ACL", "SETUSER", "app", "resetchannels", "&other"]), "+OK\r\n");
    assert!(is_over(&loses));
    assert_eq!(admin.request(&["PUBLISH", "other", "x"]), ":1\r\n");
    assert!(String::from_utf8_lossy(&keeps.reply()).contains("message"));
    // A user that deletes itself gets the reply before the connection closes.
    let mut own = login(&nodes[2], "app", "");
    assert_eq!(own.request(&["ACL", "DELUSER", "app"]), ":1\r\n");
    assert!(is_over(&own) && is_over(&keeps));
}

#[test]
fn memcached_clients_log_in_with_their_first_set() {
    let home = Home::new();
    let password = home.file("password", "first of all\n");
    let port = home.free_address();
    let args = ["--memcached", &port, "--password-file", password.to_str().unwrap()];
    let node = Node::start(&home, "n1", &args);
    let mut admin = login(&node, "default", "first of all");
    assert_eq!(admin.request(&["ACL", "SETUSER", "mc", "on", ">pw of mc", "~m:*", "+@all", "-@dangerous"]), "+OK\r\n");
    let mut stream = std::net::TcpStream::connect(&port).unwrap();
    let mut request = |line: &str, expected: &str| {
        stream.write_all(line.as_bytes()).unwrap();
        let mut received = vec![0; expected.len()];
        stream.read_exact(&mut received).unwrap();
        assert_eq!(String::from_utf8_lossy(&received), expected, "{line}");
    };
    request(
        "get m:1\r\n",
        "CLIENT_ERROR unauthenticated: log in with a set command whose value is the user name, a space and \
             the password\r\n",
    );
    request("set auth 0 0 8\r\nmc wrong\r\n", "CLIENT_ERROR authentication failure\r\n");
    request("set auth 0 0 11\r\nmc pw of mc\r\n", "STORED\r\n");
    request("set m:1 0 0 1\r\nx\r\n", "STORED\r\n");
    request("get m:1\r\n", "VALUE m:1 0 1\r\nx\r\nEND\r\n");
    request("get x\r\n", "CLIENT_ERROR No permissions to access a key\r\n");
    request("flush_all\r\n", "CLIENT_ERROR User mc has no permissions to run the 'flushall' command\r\n");
}

#[test]
fn initial_password_file_carries_over_into_a_cluster() {
    let home = Home::new();
    let file = home.file("password", "the first one\n");
    let args = ["--password-file", file.to_str().unwrap()];
    let mut first = Node::start(&home, "n1", &args);
    assert_eq!(RespClient::connect(&first.gateway).request(&["PING"]), NO_LOGIN);
    // The password file is ignored on later starts.
    passwd_by(&mut as_default(&home, &first, &file), "default", "the second one");
    send("TERM", first.process.id());
    first.process.wait();
    first = Node::start(&home, "n1", &args);
    login(&first, "default", "the second one");
    let second = Node::start(&home, "n2", &[]);
    let list = format!("name: two\nnodes:\n  - peers: {}\n  - peers: {}\n", first.peers, second.peers);
    let spec = home.file("cluster.yaml", list);
    let now = home.file("now", "the second one\n");
    let formed = run(as_default(&home, &first, now).args(["cluster", "init", "-f", spec.to_str().unwrap(), "--yes"]));
    assert_eq!(formed.code, 0, "{formed:?}");
    assert_eq!(RespClient::connect(&second.gateway).request(&["PING"]), NO_LOGIN);
    login(&second, "default", "the second one");
    for (content, why) in [("", "the file is empty"), ("a\nb\n", "more than one line")] {
        let wrong = home.file("wrong", content);
        let refused = home.run(&["node", "start", "--check", "--password-file", wrong.to_str().unwrap()]);
        assert!(refused.code == 2 && refused.stderr.contains(why), "{refused:?}");
    }
}

#[test]
fn user_commands_set_show_test_export_and_import() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let ok = |args: &[&str]| node.ok(&home, args);
    ok(&["user", "set", "orders", "on", "~orders:*", "+@read", "+@write", "-@dangerous"]);
    passwd(&home, &node, "orders", "long enough for all\n");
    let table = ok(&["user", "list"]).text().to_string();
    assert!(table.contains("orders") && table.contains("~orders:*") && table.contains("default"), "{table}");
    let user = ok(&["user", "show", "orders", "-o", "json"]).json();
    assert_eq!(user["rules"], "on sanitize-payload ~orders:* resetchannels -@all +@read +@write -@dangerous");
    assert_eq!((&user["passwords"], &user["kind"]), (&1.into(), &"User".into()));
    assert_eq!(ok(&["user", "can", "orders", "GET", "orders:1"]).text(), "yes\n");
    let cannot = node.run(&home, &["user", "can", "orders", "GET", "x"]);
    assert!(cannot.code == 6 && cannot.text().contains("'x' key"), "{cannot:?}");
    for (args, code, text) in [
        (&["user", "set", "orders", ">secret"][..], 2, "cannot be passed as arguments"),
        (&["user", "set", "orders", "+nosuch"], 2, "Unknown command or category name in ACL"),
        (&["user", "set", "orders", "nosuch"], 2, "Syntax error"),
        (&["user", "show", "ordres"], 3, "did you mean orders?"),
        (&["user", "delete", "default", "--yes"], 2, "dcache user set default off"),
        (&["user", "can", "orders", "nosuch"], 2, "unknown command"),
    ] {
        let refused = node.run(&home, args);
        assert!(refused.code == code && refused.stderr.contains(text), "{args:?}: {refused:?}");
    }

    // Data commands can authenticate.
    let file = home.file("password", "long enough for all\n");
    let login = ["--user", "orders", "--password-file", file.to_str().unwrap()];
    ok(&[&["set", "orders:1", "x"], &login[..]].concat());
    assert_eq!(ok(&[&["get", "orders:1"], &login[..]].concat()).stdout, b"x");
    assert_eq!(node.run(&home, &[&["get", "x"], &login[..]].concat()).code, 6);
    passwd(&home, &node, "default", "another long one");
    ok(&["logout"]);
    let refused = node.run(&home, &["get", "orders:1"]);
    assert!(refused.code == 6 && refused.stderr.contains("--password-file"), "{refused:?}");
    ok(&[&["context", "add", "shop", &node.control], &login[..]].concat());
    let by_context = run(home.dcache().args(["-c", "shop", "get", "orders:1"]));
    assert_eq!(by_context.stdout, b"x", "{by_context:?}");

    // Export the users to a Redis ACL file and import them again.
    let admin = home.file("admin", "another long one\n");
    let ok = |args: &[&str]| {
        let outcome = run(as_default(&home, &node, &admin).args(args));
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome
    };
    let exported = home.path().join("users.acl");
    ok(&["user", "export", exported.to_str().unwrap()]);
    assert_eq!(fs::metadata(&exported).unwrap().permissions().mode() & 0o777, 0o600);
    ok(&["user", "delete", "orders", "--yes"]);
    ok(&["user", "import", exported.to_str().unwrap(), "--yes"]);
    assert_eq!(ok(&["user", "show", "orders", "-o", "json"]).json()["rules"], user["rules"]);
    ok(&[&["get", "orders:1"], &login[..]].concat());
}

#[test]
fn import_reports_changes_to_authentication() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let needs_login = || RespClient::connect(&node.gateway).request(&["PING"]).starts_with("-NOAUTH");
    let config = home.file("redis.conf", "port 6379\nrequirepass \"a long secret\"\nuser app on ~app:* alldbs +@all\n");
    let imported = node.ok(&home, &["user", "import", config.to_str().unwrap(), "--yes"]);
    for text in ["skipped 1 line", "turns authentication on", "app can delete all keys with FLUSHALL"] {
        assert!(imported.stderr.contains(text), "{imported:?}");
    }
    wait_until("the password is required", || needs_login().then_some(()));
    let (password, open) =
        (home.file("password", "a long secret\n"), home.file("open.acl", "user default on nopass\n"));
    let unconfirmed = run(as_default(&home, &node, &password).args(["user", "import", open.to_str().unwrap()]));
    assert!(
        unconfirmed.code == 2 && unconfirmed.stderr.contains("Authentication will be turned off"),
        "{unconfirmed:?}"
    );
    let changed = run(as_default(&home, &node, &password).args(["user", "set", "default", "nopass"]));
    assert!(changed.code == 0 && changed.stderr.contains("turns authentication off"), "{changed:?}");
}

#[test]
fn view_role_sees_no_key_names() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["user", "set", "viewer", "--role", "view", "on", "+get"]);
    passwd(&home, &node, "viewer", "long enough for all\n");
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["SET", "sess:ada@example.org", "v"]), "+OK\r\n");
    client.request(&["AUTH", "viewer", "long enough for all"]);
    assert!(client.request(&["GET", "sess:ada@example.org"]).starts_with("-NOPERM"));
    passwd(&home, &node, "default", "another long one");
    let password = home.file("password", "long enough for all\n");
    for command in [["keys", "groups"], ["user", "log"]] {
        assert!(node.ok(&home, &command).text().contains("sess:ada"), "an admin sees the name");
        let login = ["--user", "viewer", "--password-file", password.to_str().unwrap()];
        let shown = node.ok(&home, &[&command[..], &login[..]].concat());
        assert!(shown.text().contains("sess:*") && !shown.text().contains("ada"), "{shown:?}");
    }
}

/// Returns every file under `dir` with its contents.
fn files(dir: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![(path.clone(), fs::read(&path).unwrap())] })
        .collect()
}

#[test]
fn passwords_are_never_stored_or_shown() {
    const SECRET: &str = "hunter2hunter2";
    let home = Home::new();
    let nodes = cluster(&home);
    let mut monitor = RespClient::connect(&nodes[0].gateway);
    assert_eq!(monitor.request(&["MONITOR"]), "+OK\r\n");
    let mut client = RespClient::connect(&nodes[0].gateway);
    client.request(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "commandlog-request-larger-than", "0"]);
    let typed = |end: &str| format!("{SECRET}{end}");
    client.request(&["ACL", "SETUSER", "u", "on", &format!(">{}", typed("a")), "~*", "&*", "+@all"]);
    client.request(&["AUTH", "u", &typed("a")]);
    client.request(&["AUTH", "u", &typed("b")]);
    client.request(&["HELLO", "3", "AUTH", "u", &typed("a")]);
    client.request(&["HELLO", "2"]);
    client.request(&["CONFIG", "SET", "requirepass", &typed("c")]);
    client.request(&["ACL", "SETUSER", "u", &format!("<{}", typed("nosuch"))]);
    // Keep the password files in another `Home`, which is not searched for secrets.
    let elsewhere = Home::new();
    let before = elsewhere.file("before", typed("c"));
    passwd_by(&mut as_default(&home, &nodes[1], before), "default", &typed("d"));
    wait_until("the first node has the new password", || {
        let reply = RespClient::connect(&nodes[0].gateway).request(&["AUTH", &typed("d")]);
        (reply == "+OK\r\n").then_some(())
    });
    let password = elsewhere.file("password", typed("d"));
    let login = run_with_input(nodes[0].dcache(&home).args(["login", "--user", "default"]), typed("d").as_bytes());
    assert_eq!(login.code, 0, "{login:?}");
    let token = elsewhere.path().join("token");
    let made = nodes[0].ok(&home, &["-vv", "token", "create", "ci", "--out", token.to_str().unwrap()]);
    let token = fs::read_to_string(token).unwrap();
    client.request(&["AUTH", "default", token.trim()]);
    client.request(&["AUTH", "nobody", token.trim()]);
    client.request(&["PING", "the end"]);
    let mut seen = made.stderr;
    while !seen.contains("the end") {
        seen += &String::from_utf8_lossy(&monitor.reply());
    }
    for args in [
        &["SLOWLOG", "GET", "-1"][..],
        &["COMMANDLOG", "GET", "100", "large-request"],
        &["CLIENT", "LIST"],
        &["ACL", "LOG"],
        &["INFO", "everything"],
        &["CONFIG", "GET", "*"],
    ] {
        seen += &client.request(args);
    }
    for args in [
        &["cluster", "status", "-o", "json"][..],
        &["events", "-o", "json"],
        &["user", "list", "-o", "json"],
        &["user", "log", "-o", "json"],
        &["token", "list", "-o", "json"],
        &["stats", "-o", "json"],
    ] {
        let shown = run(as_default(&home, &nodes[0], &password).args(args));
        assert!(!shown.stdout.is_empty(), "{shown:?}");
        seen += shown.text();
    }
    assert!(!seen.contains(SECRET) && !seen.contains(token.trim()), "{seen}");
    let status = run(as_default(&home, &nodes[0], &password).args(["cluster", "status", "-o", "json"]));
    assert!(status.code == 0 && !status.text().contains('#'), "not even hashes: {status:?}");

    // A running node could rename a temporary file after it has been listed.
    drop(nodes);
    for (path, content) in files(home.path()) {
        for secret in [SECRET, token.trim()] {
            assert!(!content.windows(secret.len()).any(|part| part == secret.as_bytes()), "{}", path.display());
        }
        if path.components().any(|part| part.as_os_str() == "raft") || path.ends_with("node.json") {
            let (file, dir) = (fs::metadata(&path).unwrap(), fs::metadata(path.parent().unwrap()).unwrap());
            assert_eq!(
                (file.permissions().mode() & 0o777, dir.permissions().mode() & 0o777),
                (0o600, 0o700),
                "{path:?}"
            );
        }
    }
}
