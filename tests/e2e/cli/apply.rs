//! `dcache apply`: idempotence, validation, pruning and secrets.

use dcache_harness::history::formed;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use dcache_protocol::user::hash_password;

const NAMESPACE: &str = "kind: Namespace\nname: a\nmatch: {prefix: 'a:'}";
const USER: &str = "kind: User\nname: app\nrules: ['~a:*', '+get', '(~b:* +set)']";
const NOTHING: &str = "kind: Settings\nsettings: {}";

fn yaml(documents: &[&str]) -> String {
    documents.iter().map(|document| format!("---\napiVersion: dcache/v1\n{document}\n")).collect()
}

fn apply(home: &Home, node: &Node, documents: &[&str], flags: &[&str], code: i32) -> Outcome {
    let outcome = run_with_input(node.dcache(home).args(["apply", "-f", "-"]).args(flags), yaml(documents).as_bytes());
    assert_eq!(outcome.code, code, "{documents:?}: {outcome:?}");
    outcome
}

fn logs_in(node: &Node, user: &str, password: &str) -> bool {
    RespClient::connect(&node.gateway).request(&["AUTH", user, password]) == "+OK\r\n"
}

#[test]
fn second_run_leaves_the_epoch_unchanged() {
    let home = Home::new();
    let nodes = formed(&home, (1..=3).map(|n| Node::start(&home, &format!("n{n}"), &[])).collect(), 1);
    let (node, dir) = (&nodes[1], home.path().join("declared"));
    std::fs::create_dir(&dir).unwrap();
    home.file("declared/secret", "hunter2\n");
    home.file("declared/.hidden.yaml", "invalid");
    home.file("declared/a.yml", yaml(&[NAMESPACE, &format!("{USER}\npassword-file: secret")]));
    // Nodes clamp, reorder, rename or convert each of these settings.
    let settings = "{slowlog-max-len: 99999999, notify-keyspace-events: KEA, failback: false, timeout: 5m}";
    let file = home.file("b.yaml", yaml(&[&format!("kind: Settings\nsettings: {settings}")]));
    let args = ["apply", "--prune", "-f", dir.to_str().unwrap(), "-f", file.to_str().unwrap()];
    let drift = || node.run(&home, &[&args[..], &["--dry-run", "--exit-code"]].concat());
    assert_eq!([drift().code, drift().code], [10, 10]);
    assert!(node.ok(&home, &args).stderr.contains("slowlog-max-len is limited to"));
    wait_until("another node knows the user", || logs_in(&nodes[2], "app", "hunter2").then_some(()));
    let epoch = status(&home, node)["epoch"].as_u64().unwrap();
    assert_eq!((node.ok(&home, &args).text(), drift().code), ("", 0));
    assert_eq!(status(&home, node)["epoch"], epoch);
    node.ok(&home, &["namespace", "set", "a", "--max-ttl", "1500ms"]);
    assert_eq!(drift().text(), "~ namespace/a\n    max-ttl: 1500ms -> (default)\n");
}

#[test]
fn failback_has_one_name() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let settings = "kind: Settings\nsettings: {failback: 'no'}";

    apply(&home, &node, &[settings], &[], 0);
    apply(&home, &node, &[settings], &["--dry-run", "--exit-code"], 0);
    for command in ["get", "diff", "history"] {
        let shown = node.ok(&home, &["config", command]);
        assert!(shown.text().contains("failback") && !shown.text().contains("give-back"), "{shown:?}");
    }

    apply(&home, &node, &[NOTHING], &["--prune", "--yes"], 0);
    assert_eq!(node.ok(&home, &["config", "get", "failback"]).text(), "yes\n");
}

#[test]
fn printed_yaml_round_trips() {
    let home = Home::new();
    let source = Node::start(&home, "n1", &[]);
    let target = Node::start(&home, "n2", &[]);
    let apply_text = |node: &Node, text: &str, flags: &[&str]| {
        run_with_input(node.dcache(&home).args(["apply", "-f", "-", "--yes"]).args(flags), text.as_bytes())
    };
    let print = |node: &Node, command: &str| {
        let args: Vec<&str> = command.split(' ').chain(["-o", "yaml"]).collect();
        node.ok(&home, &args).text().to_owned()
    };

    let unscheduled = print(&source, "snapshot schedule");
    let namespace =
        format!("{NAMESPACE}\ndefault-ttl: 5m\nmemory-max: 8MiB\nstale-while-revalidate: 1m\ncompress: auto");
    let user = format!("{USER}\nenabled: false\npassword-hash: {}", hash_password(b"hunter2"));
    let schedule = format!("kind: SnapshotSchedule\nevery: 6h\nkeep: 2\nto: {}", home.path().display());
    apply(&home, &source, &[&namespace, &user, &schedule, "kind: Settings\nsettings: {timeout: 5m}"], &[], 0);

    let objects = ["namespace show a", "user show app", "snapshot schedule", "config diff"];
    let lists = ["namespace list", "user list", "config get", "pin list"];
    for command in objects.into_iter().chain(lists) {
        let text = print(&source, command);
        let drift = apply_text(&source, &text, &["--dry-run", "--exit-code"]);
        assert_eq!(drift.code, 0, "{command}: {drift:?}");

        assert_eq!(apply_text(&target, &text, &[]).code, 0, "{command}");
    }
    assert_eq!(print(&target, "snapshot schedule"), print(&source, "snapshot schedule"));
    assert_eq!(
        print(&target, "user show app"),
        print(&source, "user show app").replace("passwords: 1", "passwords: 0")
    );

    // An edit takes effect, also of a value that is listed as inherited.
    let edited = home.file("a.yaml", print(&source, "namespace show a").replacen("eviction: auto", "eviction: lfu", 1));
    source.ok(&home, &["namespace", "set", "-f", edited.to_str().unwrap()]);
    assert!(print(&source, "namespace show a").contains("eviction: lfu"));

    let contradicting = print(&source, "user show app").replace("enabled: false", "enabled: true");
    assert!(apply_text(&source, &contradicting, &[]).stderr.contains("`rules` contradicts `enabled`"));

    assert_eq!(apply_text(&source, &unscheduled, &[]).code, 0);
    assert_eq!(print(&source, "snapshot schedule"), unscheduled);
}

#[test]
fn invalid_document_prevents_every_change() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    for (document, expected) in [
        (NAMESPACE, "stdin:7: namespace a is already declared at stdin:2"),
        ("kind: Namespace\nname: b\nmatch: {prefix: 'a:'}", "already matches the same keys"),
        ("kind: Users", "did you mean `User`"),
        ("kind: User\nname: a b\nrules: +get", "stdin:7: invalid user name \"a b\""),
        ("kind: User\nname: u\nrules: +nosuch", "Unknown command"),
        ("kind: User\nname: u\nrules: +get >hunter2", "must not contain passwords"),
        ("kind: User\nname: u\nrules: +get\npassword: hunter2", "stdin:11"),
        ("kind: User\nname: u\nrules: +get\npassword-hash: hunter2", "64 characters"),
        ("kind: User\nname: default\nrules: +@all", "declare a password"),
        ("kind: Settings\nsettings: {timeout: soon}", "timeout cannot be"),
        ("kind: SnapshotSchedule\nevery: 6h\nkeep: 1\nto: here", "absolute path"),
    ] {
        let error = apply(&home, &node, &[NAMESPACE, document], &[], 2).stderr;
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
    apply(&home, &node, &[], &["--prune", "--yes"], 2);
    assert_eq!(node.ok(&home, &["namespace", "list", "-o", "name"]).text(), "default\n");
}

#[test]
fn prune_removes_only_what_its_owner_created() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let [manual, recreated, other] = ["manual", "recreated", "other"].map(|name| USER.replace("app", name));
    let schedule = format!("kind: SnapshotSchedule\nevery: 6h\nkeep: 2\nto: {}", home.path().display());
    node.ok(&home, &["user", "set", "manual", "on"]);
    node.ok(&home, &["config", "set", "timeout=100"]);
    let timeout = "kind: Settings\nsettings: {timeout: 200}";
    apply(&home, &node, &[NAMESPACE, USER, &manual, &recreated, &schedule, timeout], &[], 0);
    apply(&home, &node, &[&other], &["--owner", "helm"], 0);
    node.ok(&home, &["user", "delete", "recreated", "--yes"]);
    node.ok(&home, &["user", "set", "recreated", "on"]);
    drop(node);
    let node = Node::start(&home, "n1", &[]);
    assert_eq!(apply(&home, &node, &[NOTHING], &[], 0).text(), "");
    apply(&home, &node, &[NOTHING], &["--prune"], 2);
    let pruned = apply(&home, &node, &[NOTHING], &["--prune", "--yes", "-o", "name"], 0);
    assert_eq!(pruned.text(), "namespace/a\nuser/app\nsetting/snapshot-schedule\n");
    assert_eq!(node.ok(&home, &["user", "list", "-o", "name"]).text(), "default\nmanual\nother\nrecreated\n");
}

#[test]
fn passwords_rotate_without_appearing_in_the_diff() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let [old, new] = ["old", "new"].map(|password| hash_password(password.as_bytes()));
    for (hashes, accepted) in [
        (old.clone(), [true, false]),
        (new.clone(), [false, true]),
        (String::new(), [false, true]),
        (format!("{old}, {new}"), [true, true]),
    ] {
        let outcome = apply(&home, &node, &[&format!("{USER}\npassword-hash: [{hashes}]")], &["-o", "json"], 0);
        assert!(!outcome.text().contains(&old) && !outcome.text().contains(&new), "{outcome:?}");
        assert_eq!(["old", "new"].map(|password| logs_in(&node, "app", password)), accepted);
    }
}

#[test]
fn only_admins_can_declare_or_prune_users() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let secret = home.file("secret", "hunter2").display().to_string();
    let user = |name, role| format!("kind: User\nname: {name}\nrole: {role}\nrules: +@all\npassword-file: {secret}");
    let users = [&*user("default", "admin"), &*user("ops", "operate")];
    assert!(apply(&home, &node, &users, &[], 2).stderr.contains("turns authentication on"));
    apply(&home, &node, &users, &["--yes"], 0);
    let flags = ["--user", "ops", "--password-file", &secret, "--yes", "--prune"];
    apply(&home, &node, &[NAMESPACE], &flags[..4], 0);
    apply(&home, &node, &[&user("ops", "admin")], &flags[..4], 6);
    apply(&home, &node, &[NAMESPACE], &flags, 6);
}

#[test]
fn pinning_existing_keys_is_refused() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["set", "a:1", "v"]);

    let pinned = format!("{NAMESPACE}\nplacement: pinned");
    assert!(apply(&home, &node, &[&pinned], &["--yes", "--confirm", "a"], 7).stderr.contains("would be lost"));
    node.ok(&home, &["get", "a:1"]);

    node.ok(&home, &["del", "a:1"]);
    apply(&home, &node, &[&pinned], &[], 0);
}

#[test]
fn outdated_plan_is_rejected() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let admin = admin::Admin::of([&node]);
    let settings = [("timeout".into(), "200".into())].into();
    let mut request =
        dcache_protocol::apply::ApplyRequest { owner: "a".into(), settings, dry_run: true, ..Default::default() };
    request.plan = Some(admin.call(admin.control.apply(&request)).unwrap().plan);
    request.dry_run = false;
    node.ok(&home, &["config", "set", "timeout=100"]);
    assert!(admin.call(admin.control.apply(&request)).unwrap_err().to_string().contains("nothing was applied"));
}
