//! Settings of `node start` that cannot take effect are rejected, or reported in the log, the status and `doctor`.

use dcache_harness::history::formed_of;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, run, send, wait_until};

#[test]
fn settings_ignored_on_a_later_start_are_reported() {
    let home = Home::new();
    let mut node = formed_of(&home, vec![Node::start(&home, "n1", &[])], "partitions: 16\n").remove(0);
    send("TERM", node.process.id());
    node.process.wait();
    let password = home.file("password", "a later password\n");
    let password = password.to_str().unwrap();
    let node = Node::start(&home, "n1", &["--password-file", password, "--weight", "200"]);
    node.wait_until_ready();

    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["AUTH", "a later password"]), "+OK\r\n");
    assert_eq!(client.request(&["ACL", "SETUSER", "default", "nopass"]), "+OK\r\n");
    let warning = "--password-file is not in effect";
    wait_until("the warning is logged", || node.log().contains(warning).then_some(()));
    assert!(node.run(&home, &["cluster", "status"]).text().contains(warning));
    assert!(node.run(&home, &["doctor"]).text().contains(warning));
    let weight = || dcache_harness::status(&home, &node)["nodes"][0]["weight"].as_u64();
    wait_until("the new weight takes effect", || weight().filter(|weight| *weight == 200));
    let set = RespClient::connect(&node.gateway).request(&["ACL", "SETUSER", "default", ">a later password"]);
    assert_eq!(set, "+OK\r\n");
    let status = node.ok(&home, &["cluster", "status", "--password-file", password]);
    assert!(!status.text().contains("--password-file"), "{status:?}");
}

#[test]
fn misspelt_security_settings_are_not_ignored() {
    let home = Home::new();
    let check = |name: &str, value: &str| run(home.dcache().env(name, value).args(["node", "start", "--check"]));
    assert_eq!(check("DCACHE_INSECURE", "flase").code, 2);
    assert!(check("DCACHE_PASSWORD", "secret").text().contains("DCACHE_PASSWORD is ignored"));
    let checked = home.ok(&["node", "start", "--check", "--cacert", "ca.crt"]);
    assert!(checked.text().contains("use --tls-ca"), "{checked:?}");
}

#[test]
fn script_message_stays_on_one_log_line() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    RespClient::connect(&node.gateway).request(&["EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", "0", "one\nforged"]);
    wait_until("the message is logged", || node.log().contains("forged").then_some(()));
    assert!(node.log().contains("script: one\\nforged"), "{}", node.log());
}
