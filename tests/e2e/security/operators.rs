//! Authentication and role-based access control on the control API.

use dcache_harness::resp::RespClient;
use dcache_harness::*;
use dcache_protocol::Role;
use std::fs::{self, Permissions};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Sends one HTTP request with an invalid body. Returns the status and the complete response.
fn http(node: &Node, method: &str, path: &str, authorization: &str) -> (u16, String) {
    http_with(node, method, path, authorization, "?")
}

fn http_with(node: &Node, method: &str, path: &str, authorization: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(&node.control).unwrap();
    let login = if authorization.is_empty() { String::new() } else { format!("Authorization: {authorization}\r\n") };
    let head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{login}");
    let length = body.len();

    // One write: a body that arrives after the node has refused the request and closed the socket causes a reset.
    let request = format!("{head}Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();

    let text = read_all(stream);
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or_else(|| panic!("{method} {path}: {text:?}")), text)
}

/// Returns the `Authorization` header value for HTTP Basic authentication.
fn basic(user: &str, password: &str) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::from("Basic ");
    for chunk in format!("{user}:{password}").as_bytes().chunks(3) {
        let group = chunk.iter().fold(0, |group, byte| group << 8 | usize::from(*byte)) << (8 * (3 - chunk.len()));
        (0..=chunk.len()).for_each(|place| text.push(ALPHABET[group >> (18 - 6 * place) & 63].into()));
    }
    text
}

/// Starts a node whose `default` user has a password. Returns the node and the password file.
fn with_password(home: &Home) -> (Node, PathBuf) {
    let file = home.file("default.password", "the password of default\n");
    (Node::start(home, "n1", &["--password-file", file.to_str().unwrap()]), file)
}

/// Runs a command as the `default` user and asserts that it succeeds.
fn as_admin(home: &Home, node: &Node, file: &Path, args: &[&str], input: &str) -> Outcome {
    let outcome = run_with_input(node.dcache(home).env("DCACHE_PASSWORD_FILE", file).args(args), input.as_bytes());
    assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
    outcome
}

/// Starts a node with one user per role. Each user's password is `password of ROLE`.
fn with_operators(home: &Home) -> (Node, PathBuf) {
    let (node, file) = with_password(home);
    for role in Role::ALL.map(Role::name) {
        as_admin(home, &node, &file, &["user", "set", role, "--role", role, "on"], "");
        as_admin(home, &node, &file, &["user", "passwd", role], &format!("password of {role}"));
    }
    (node, file)
}

#[test]
fn every_route_requires_its_role_or_higher() {
    let home = Home::new();
    let (node, _) = with_operators(&home);
    let routes = dcache_node::control_routes();
    assert!(routes.len() > 30, "{routes:?}");
    for route in routes {
        // The names do not exist and the body is invalid, so even an authorized request changes nothing.
        let path = route.path.replace("{name}", "nosuch").replace("{id}", "op-9999").replace("{verb}", "nosuch");
        let path = path.replace("{pattern}", "nosuch");
        let what = format!("{} {path}", route.method);
        let (status, response) = http(&node, route.method, &path, "");
        let Some(needs) = route.needs else {
            assert_eq!(status, 200, "{what} is open: {response}");
            continue;
        };
        assert!(status == 401 && response.contains("\"UNAUTHENTICATED\""), "{what}: {response}");
        assert!(response.to_ascii_lowercase().contains("www-authenticate: basic"), "{response}");
        for role in Role::ALL {
            let (status, response) =
                http(&node, route.method, &path, &basic(role.name(), &format!("password of {role}")));
            let is_refused = status == 403 && response.contains("\"FORBIDDEN\"");
            assert_eq!(is_refused, role < needs, "{what} as {role}: {response}");
            assert_ne!(status, 401, "{what} as {role}: {response}");
            if is_refused {
                let expected = [format!("requires the {needs} role"), format!("user {role} has the {role} role")];
                assert!(expected.iter().all(|part| response.contains(part)), "{response}");
            }
        }
    }
}

#[test]
fn rejection_names_the_role_of_the_whole_command() {
    let home = Home::new();
    let (node, file) = with_operators(&home);
    assert_eq!(as_admin(&home, &node, &file, &["exec", "ECHO", "--stdin"], "hello").text(), "hello\n");
    let password = home.file("none.password", "password of none");
    for (line, role) in [
        ("user set u on", "admin"),
        ("cluster secure", "operate"),
        ("cluster drain n1", "operate"),
        ("cluster drain n1 --dry-run", "view"),
    ] {
        let outcome = run_with_input(
            node.dcache(&home).env("DCACHE_USER", "none").env("DCACHE_PASSWORD_FILE", &password).args(line.split(' ')),
            b"",
        );
        let expected = [format!("requires the {role} role"), format!("--role {role}")];
        assert!(outcome.code == 6 && expected.iter().all(|text| outcome.stderr.contains(text)), "{outcome:?}");
    }
}

#[test]
fn only_admin_may_force_data_loss() {
    let home = Home::new();
    let (node, _) = with_operators(&home);
    let plan = r#"{"id":"x","cluster":"c","epoch":1,"operation":"drain","imbalanceBefore":0,"imbalanceAfter":0,"bytes":0,"moves":[],"shares":[]}"#;
    let start = |role: &str, force: &str| {
        let body = format!(r#"{{"plan":{plan},"force":[{force}]}}"#);
        http_with(&node, "POST", "/v1/operations", &basic(role, &format!("password of {role}")), &body)
    };
    let (status, response) = start("operate", r#""last-replica""#);
    assert!(status == 403 && response.contains("overriding a safety check"), "{response}");
    // These requests pass authorization and then fail, because the plan is for another cluster.
    for (role, force) in [("operate", ""), ("admin", r#""last-replica""#)] {
        let (status, response) = start(role, force);
        assert!((400..500).contains(&status) && ![401, 403].contains(&status), "{role}: {response}");
    }
}

#[test]
fn caller_stays_logged_in_after_passwd_and_init() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    // Another spelling of the endpoint than the advertised one, which `cluster init` saves in the context.
    let endpoint = node.control.replace(':', ":0");
    for password in ["the first password", "the second password"] {
        let args = ["--endpoint", &endpoint, "user", "passwd", "default"];
        let passwd = run_with_input(home.dcache().args(args), password.as_bytes());
        assert!(passwd.code == 0 && passwd.stderr.contains("logged in as default"), "{passwd:?}");
        home.ok(&["--endpoint", &endpoint, "user", "list"]);
    }
    assert_eq!(node.run(&home, &["user", "list"]).code, 6);

    let file = home.file("cluster.yaml", format!("name: prod\nnodes: [\"{}\"]\n", node.peers));
    home.ok(&["--endpoint", &endpoint, "cluster", "init", "-f", file.to_str().unwrap(), "--yes"]);
    home.ok(&["-c", "prod", "user", "list"]);
    home.ok(&["-c", "prod", "logout"]);
    assert_eq!(home.run(&["-c", "prod", "user", "list"]).code, 6);
}

#[test]
fn local_cluster_restarts_despite_a_password() {
    let home = Home::for_failover();
    let mut local = Local::start(&home, "locked", 2);
    let passwd = run_with_input(home.dcache().args(["user", "passwd", "default"]), b"the password of default");
    assert_eq!(passwd.code, 0, "{passwd:?}");
    home.ok(&["logout"]);
    send("KILL", local.nodes[1].pid);
    wait_until("the node has exited", || (!is_alive(local.nodes[1].pid)).then_some(()));
    assert_eq!(local.init_again().json()["outcome"], "restarted");
    assert_eq!(local.init_again().json()["outcome"], "alreadyRunning");
    assert_eq!(home.run(&["cluster", "status"]).code, 6);
}

#[test]
fn login_is_required_once_a_password_is_set() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    // Without a password, credentials are ignored, even invalid ones.
    for login in ["", &basic("ana", "x"), "Nonsense"] {
        assert_eq!(http(&node, "GET", "/v1/users", login).0, 200, "{login}");
    }
    node.ok(&home, &["user", "set", "ana", "--role", "operate", "on", "nopass"]);
    let shown = node.ok(&home, &["user", "show", "ana", "-o", "json"]).json();
    assert_eq!(shown["role"], "operate");
    let refused = node.run(&home, &["user", "set", "ana:b", "on"]);
    assert!(
        refused.code == 2 && refused.stderr.contains("HTTP authentication ends the name at the first colon"),
        "{refused:?}"
    );
    assert!(node.ok(&home, &["user", "list"]).text().contains("operate"));
    let passwd = run_with_input(node.dcache(&home).args(["user", "passwd", "default"]), b"the password of default");
    assert_eq!(passwd.code, 0, "{passwd:?}");
    node.ok(&home, &["logout"]);

    let file = home.file("default.password", "the password of default\n");
    let refused = node.run(&home, &["cluster", "status"]);
    assert!(refused.code == 6 && refused.stderr.contains("view role"), "{refused:?}");
    assert_eq!(node.run(&home, &["cluster", "status", "-o", "json"]).error_json()["code"], "AUTH");
    as_admin(&home, &node, &file, &["cluster", "status"], "");
    let wrong = home.file("wrong", "something else\n");
    let refused = run(node.dcache(&home).env("DCACHE_PASSWORD_FILE", &wrong).args(["cluster", "status"]));
    assert!(refused.code == 6 && refused.stderr.contains("rejected"), "{refused:?}");
    assert!(!refused.stderr.contains("something else"), "{refused:?}");
    // A `nopass` user cannot authenticate to the control API.
    assert_eq!(http(&node, "GET", "/v1/cluster", &basic("ana", "x")).0, 401);

    // `default` is an admin until it is given another role.
    as_admin(&home, &node, &file, &["user", "set", "default", "--role", "view"], "");
    let refused =
        run(node.dcache(&home).env("DCACHE_PASSWORD_FILE", &file).args(["namespace", "set", "x", "--prefix", "x:"]));
    assert!(refused.code == 6 && refused.stderr.contains("operate role"), "{refused:?}");
}

/// Runs a command, authenticating with the token in `file`.
fn by_token(home: &Home, node: &Node, file: &Path, args: &[&str]) -> Outcome {
    run(node.dcache(home).env("DCACHE_TOKEN_FILE", file).args(args))
}

#[test]
fn admin_token_recovers_from_a_lost_password() {
    let home = Home::new();
    let dir = home.path().join("kept");
    let args = ["--data-dir", dir.to_str().unwrap()];
    let mut node = Node::start(&home, "n1", &args);
    let token = dir.join("admin.token");
    assert_eq!(fs::metadata(&token).unwrap().permissions().mode() & 0o777, 0o600);
    let passwd = run_with_input(node.dcache(&home).args(["user", "passwd", "default"]), b"a password that gets lost");
    assert_eq!(passwd.code, 0, "{passwd:?}");
    node.ok(&home, &["logout"]);
    // The authentication error mentions the token file.
    let refused = node.run(&home, &["user", "list"]);
    let output = format!("--token-file {}", token.display());
    assert!(refused.code == 6 && refused.stderr.contains(&output), "{refused:?}");
    let mut passwd = node.dcache(&home);
    passwd.env("DCACHE_TOKEN_FILE", &token).args(["user", "passwd", "default"]);
    let passwd = run_with_input(&mut passwd, b"another password");
    assert_eq!(passwd.code, 0, "{passwd:?}");
    // The admin token is valid only for the control API.
    let refused = by_token(&home, &node, &token, &["get", "a"]);
    assert!(refused.code == 6 && refused.stderr.contains("only for the control API"), "{refused:?}");

    let before = home.file("before.token", fs::read(&token).unwrap());
    fs::set_permissions(&before, Permissions::from_mode(0o600)).unwrap();
    send("TERM", node.process.id());
    node.process.wait();
    node = Node::start(&home, "n1", &args);
    assert_eq!(by_token(&home, &node, &before, &["user", "list"]).code, 6, "each start creates a new token");
    assert_eq!(by_token(&home, &node, &token, &["user", "list"]).code, 0);
}

#[test]
fn token_authenticates_control_api_and_data_commands() {
    let home = Home::new();
    let (node, admin) = with_password(&home);
    as_admin(&home, &node, &admin, &["user", "set", "ana", "--role", "view", "on", "~*", "+@all"], "");
    as_admin(&home, &node, &admin, &["user", "passwd", "ana"], "the password of ana");
    let file = home.path().join("ci.token");
    let path = file.to_str().unwrap();
    as_admin(&home, &node, &admin, &["token", "create", "ci", "--owner", "ana", "--for", "1h", "--out", path], "");
    assert_eq!(by_token(&home, &node, &file, &["cluster", "status"]).code, 0);
    assert_eq!(by_token(&home, &node, &file, &["set", "a", "1"]).code, 0);
    assert_eq!(by_token(&home, &node, &file, &["get", "a"]).text(), "1");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(RespClient::connect(&node.gateway).request(&["AUTH", "ana", text.trim()]), "+OK\r\n");
    let wrong = RespClient::connect(&node.gateway).request(&["AUTH", "default", text.trim()]);
    assert!(wrong.starts_with("-WRONGPASS"), "{wrong}");

    // A token has its owner's permissions, but cannot create more tokens.
    let refused = by_token(&home, &node, &file, &["namespace", "set", "x", "--prefix", "x:"]);
    assert!(refused.code == 6 && refused.stderr.contains("operate role"), "{refused:?}");
    let refused = by_token(&home, &node, &file, &["token", "create", "more"]);
    assert!(
        refused.code == 6 && refused.stderr.contains("only an admin's token can be used to create other tokens"),
        "{refused:?}"
    );
    let refused = by_token(&home, &node, &file, &["token", "create", "more", "--owner", "default"]);
    assert!(refused.code == 6 && refused.stderr.contains("for another user requires the admin role"), "{refused:?}");

    // A context can get the token from a command.
    let (address, command) = (node.control.as_str(), format!("cat '{path}'"));
    home.ok(&["context", "add", "shop", address, "--token-command", &command]);
    assert_eq!(home.ok(&["-c", "shop", "get", "a"]).text(), "1");
    home.ok(&["context", "add", "broken", address, "--token-command", "echo nonsense"]);
    let refused = home.run(&["-c", "broken", "get", "a"]);
    assert!(refused.code == 2 && refused.stderr.contains("token-command"), "{refused:?}");

    // A token file that other users can read is rejected.
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let refused = by_token(&home, &node, &file, &["get", "a"]);
    assert!(refused.code == 2 && refused.stderr.contains(&format!("chmod 600 {path}")), "{refused:?}");
    fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();

    let listed = as_admin(&home, &node, &admin, &["token", "list", "-o", "json"], "").json();
    let token = &listed["items"][0];
    assert_eq!((token["name"].as_str(), token["user"].as_str()), (Some("ci"), Some("ana")), "{listed}");
    as_admin(&home, &node, &admin, &["token", "delete", token["id"].as_str().unwrap()], "");
    let refused = by_token(&home, &node, &file, &["get", "a"]);
    assert!(refused.code == 6 && refused.stderr.contains("has been deleted"), "{refused:?}");
}

#[test]
fn login_persists_until_logout() {
    let home = Home::new();
    let (node, _) = with_operators(&home);
    let login = |user: &str, password: &str| {
        run_with_input(node.dcache(&home).args(["login", "--user", user]), password.as_bytes())
    };
    let refused = login("view", "wrong");
    assert!(refused.code == 6 && refused.stderr.contains("rejected"), "{refused:?}");
    let outcome = login("view", "password of view");
    assert!(outcome.code == 0 && outcome.stderr.contains("logged in as view"), "{outcome:?}");
    let kept = home.path().join("state/dcache/logins.json");
    assert_eq!(fs::metadata(&kept).unwrap().permissions().mode() & 0o777, 0o600);
    let text = fs::read_to_string(&kept).unwrap();
    assert!(text.contains("dct_") && !text.contains("password of"), "{text}");
    node.ok(&home, &["cluster", "status"]);
    let refused = node.run(&home, &["namespace", "set", "x", "--prefix", "x:"]);
    assert!(refused.code == 6 && refused.stderr.contains("operate role"), "{refused:?}");
    // A second login replaces the first.
    assert_eq!(login("operate", "password of operate").code, 0);
    node.ok(&home, &["namespace", "set", "x", "--prefix", "x:"]);
    let tokens = node.ok(&home, &["token", "list", "-o", "json"]).json();
    assert_eq!(tokens["items"].as_array().map(Vec::len), Some(1), "{tokens}");
    node.ok(&home, &["logout"]);
    assert_eq!(node.run(&home, &["cluster", "status"]).code, 6);
    assert!(!fs::read_to_string(&kept).unwrap().contains("dct_"));
}

#[test]
fn insecure_node_is_flagged_in_log_and_status() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &["--insecure"]);
    assert!(node.log().contains("started with --insecure"));
    let status = node.ok(&home, &["cluster", "status"]);
    assert!(status.text().contains("started with --insecure: n1"), "{status:?}");
    let other = Node::start(&home, "n2", &[]);
    assert!(!other.ok(&home, &["cluster", "status"]).text().contains("--insecure"));
}

#[test]
fn audit_log_records_changes_and_denials() {
    let home = Home::new();
    let dir = home.path().join("kept");
    let admin = home.file("default.password", "the password of default\n");
    let (data, password) = (dir.to_str().unwrap(), admin.to_str().unwrap());
    let mut node = Node::start(&home, "n1", &["--data-dir", data, "--password-file", password]);
    as_admin(&home, &node, &admin, &["user", "set", "ana", "--role", "view", "on", "~a:*", "+get"], "");
    as_admin(&home, &node, &admin, &["user", "passwd", "ana"], "the password of ana");
    for number in 0..16 {
        let (name, prefix) = (format!("shop{number}"), format!("{number}:"));
        as_admin(&home, &node, &admin, &["namespace", "set", &name, "--prefix", &prefix], "");
    }
    as_admin(&home, &node, &admin, &["config", "set", "timeout=5m", "--yes"], "");
    let mut client = RespClient::connect(&node.gateway);
    client.request(&["AUTH", "the password of default"]);
    assert_eq!(client.request(&["CONFIG", "SET", "requirepass", "the password of default"]), "+OK\r\n");
    assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
    // Provoke each kind of denial: insufficient role, wrong password, no login, forbidden command and forbidden key.
    assert_eq!(http(&node, "DELETE", "/v1/users/ana", &basic("ana", "the password of ana")).0, 403);
    assert_eq!(http(&node, "GET", "/v1/users", &basic("ana", "a wrong password")).0, 401);
    assert_eq!(http(&node, "GET", "/v1/users", "").0, 401);
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["AUTH", "ana", "the password of ana"]), "+OK\r\n");
    assert!(client.request(&["SET", "a:1", "a value"]).starts_with("-NOPERM"));
    assert!(client.request(&["GET", "another key"]).starts_with("-NOPERM"));
    assert!(client.request(&["AUTH", "ana", "a wrong password"]).starts_with("-WRONGPASS"));
    send("TERM", node.process.id());
    node.process.wait();

    let path = dir.join("audit.log");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let text = fs::read_to_string(&path).unwrap();
    let lines: Vec<serde_json::Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let are = |event: &str, result: &str| {
        let found = lines.iter().filter(|line| line["event"] == event && line["result"] == result);
        found.cloned().collect::<Vec<_>>()
    };
    let changes: Vec<_> = ["user.set", "namespace.set", "config.set", "flush"].map(|event| are(event, "ok")).concat();
    assert_eq!(changes.len(), 20, "{text}");
    for change in &changes {
        let has = |field: &str| change[field].as_str().is_some_and(|text| !text.is_empty());
        assert!(
            change["user"] == "default" && ["at", "node", "from", "via", "target"].into_iter().all(has),
            "{change}"
        );
        assert!(change["via"] != "control" || change["role"] == "admin", "{change}");
    }
    assert!(are("settings.set", "ok").iter().any(|change| change["target"] == "timeout"), "{text}");

    let refused = |event: &str, user: &str, target: &str| {
        let refused = are(event, "refused");
        let is_it = |line: &&serde_json::Value| {
            line["user"].as_str().unwrap_or_default() == user && line["target"].as_str().unwrap_or_default() == target
        };
        let line = refused.iter().find(is_it).unwrap_or_else(|| panic!("{event} {user} {target}: {text}"));
        assert!(line["from"].as_str().is_some_and(|from| from.starts_with("127.0.0.1")), "{line}");
    };
    refused("refused", "ana", "DELETE /v1/users/{name}");
    refused("login.failed", "ana", "GET /v1/users");
    refused("refused", "", "GET /v1/users");
    refused("refused", "ana", "set");
    refused("refused", "ana", "get");
    refused("login.failed", "ana", "");
    for secret in ["password of", "a wrong password", "a value", "another key", "a:1"] {
        assert!(!text.contains(secret), "{secret}: {text}");
    }
}

#[test]
fn concurrent_password_guesses_share_one_delay() {
    let home = Home::new();
    let (node, _) = with_password(&home);
    let started = std::time::Instant::now();
    std::thread::scope(|scope| {
        let node = &node;
        for number in 0..10 {
            let header = basic("default", &format!("HTTP guess {number}"));
            scope.spawn(move || assert_eq!(http(node, "GET", "/v1/users", &header).0, 401));

            let guess = format!("RESP guess {number}");
            scope.spawn(move || {
                assert!(RespClient::connect(&node.gateway).request(&["AUTH", &guess]).starts_with("-WRONGPASS"))
            });
        }
    });
    assert!(started.elapsed().as_millis() >= 1900, "20 guesses took only {:?}", started.elapsed());
    assert_eq!(http(&node, "GET", "/v1/users", &basic("default", "the password of default")).0, 200);
}
