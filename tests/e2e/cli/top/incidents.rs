//! Tasks that are completed inside the dashboard, by the keys that an operator presses.

use super::Screen;
use crate::cli::exec::words;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Local, wait_until};

fn client(local: &Local<'_>, name: &str) -> RespClient {
    let mut client = RespClient::connect(&format!("127.0.0.1:{}", local.nodes[0].gateway));
    client.request(&["CLIENT", "SETNAME", name]);
    client
}

fn open(home: &Home, args: &str) -> Screen {
    let screen = Screen::open(home, args);
    screen.press("", &["n1", "q quit"]);
    screen
}

#[test]
fn hot_key_is_found_inspected_and_deleted() {
    let home = Home::new();
    let local = Local::start(&home, "hot", 3);
    let mut client = client(&local, "checkout");
    client.request(&["SET", "flags", r#"{"beta":true}"#]);
    wait_until("the key is hot", || {
        (0..500).for_each(|_| drop(client.request(&["GET", "flags"])));
        home.ok(&words("keys hot")).text().contains("checkout").then_some(())
    });
    let screen = open(&home, "");
    screen.press("6", &["flags", "checkout"]);
    screen.press("\r", &[r#""beta": true"#, "checkout"]);
    screen.press("D", &["dcache exec UNLINK flags"]);
    assert_eq!(client.request(&["EXISTS", "flags"]), ":1\r\n");
    screen.press("y", &["deleted"]);
    assert_eq!(client.request(&["EXISTS", "flags"]), ":0\r\n");
}

#[test]
fn evicting_namespace_gets_a_higher_limit() {
    let home = Home::new();
    let local = Local::start(&home, "limits", 1);
    home.ok(&words("namespace set pages --prefix page: --memory-max 4MiB --default-ttl 1h"));
    let screen = open(&home, "");
    screen.press("9", &["pages"]);
    let (mut client, value, mut keys) = (client(&local, "web"), "x".repeat(10_000), 0..);
    wait_until("the namespace is shown as evicting", || {
        keys.by_ref().take(100).for_each(|key| drop(client.request(&["SET", &format!("page:{key}"), &value])));
        screen.frame().lines().any(|line| line.contains("pages") && line.contains("evicting")).then_some(())
    });
    screen.press("/pages\rm32MiB\r", &["dcache namespace set pages --memory-max 32MiB"]);
    screen.press("y", &["is now"]);
    let shown = home.ok(&words("namespace show pages -o json")).json().to_string();
    assert!(shown.contains(":33554432") && shown.contains(":3600000"), "{shown}");
}

#[test]
fn compressed_namespace_shows_its_ratio() {
    let home = Home::new();
    let local = Local::start(&home, "ratio", 1);
    home.ok(&words("namespace set pages --prefix page: --compress auto"));
    let (mut client, value) = (client(&local, "web"), "<li>item</li>".repeat(300));
    (0..300).for_each(|key| drop(client.request(&["SET", &format!("page:{key}"), &format!("{key}{value}")])));
    let ratio = wait_until("all values are compressed", || {
        let stats = &home.ok(&words("namespace show pages -o json")).json()["figures"]["compression"];
        stats["ratio"].as_f64().filter(|_| stats["compressedItems"] == 300)
    });
    open(&home, "").press("9", &["ZSTD CPU%", &format!("{ratio:.1}x")]);
}

#[test]
fn slow_command_leads_to_its_client() {
    let home = Home::new();
    let local = Local::start(&home, "slow", 1);
    let (mut reports, _idle) = (client(&local, "reports"), client(&local, "bystander"));
    reports.request(&["EVAL", "for i = 1, 2e7 do end", "0"]);
    let screen = open(&home, "");
    screen.press("W/eval\r", &["reports"]);
    let address = reports.stream().local_addr().unwrap().to_string();
    screen.press_without("c", &["Connections", &address], &["bystander"]);
}

#[test]
fn browser_pages_every_type_and_escapes_controls() {
    let home = Home::new();
    let local = Local::start(&home, "types", 1);
    let mut client = client(&local, "web");
    let fill = "for i = 1, 150 do redis.call('rpush', 'list', 'item' .. i) redis.call('zadd', 'zset', i, 'item' .. i) \
                redis.call('xadd', 'stream', i, 'f', 'item' .. i) end";
    client.request(&["EVAL", fill, "0"]);
    for line in ["HSET hash colour teal", "SADD set apple", "SET a\x1b[2J before\x1b]0;title\x07after"] {
        client.request(&words(line));
    }
    let screen = open(&home, "");
    screen.press("0", &[r"a\u{1b}[2J", "zset"]);
    screen.press("\r", &["Value (", "before"]);
    assert!(!screen.text().contains("\x1b]0;title"));
    for key in ["list", "zset", "stream"] {
        screen.press(&format!(":key {key}\r"), &["item1 ", "n for more"]);
        screen.press_without("n", &["item101", "page 2 of 2"], &["item100"]);
    }
    screen.press(":key set\r", &["apple"]);
    screen.press(":key hash\r", &["colour", "teal"]);
    screen.press("e2h\ry", &[]);
    wait_until("the key has a TTL", || client.request(&["TTL", "hash"]).starts_with(":7").then_some(()));
}

#[test]
fn prompt_respects_protection_and_masked_names() {
    let home = Home::new();
    let local = Local::start(&home, "open", 1);
    home.ok(&["context", "add", "prod", &format!("127.0.0.1:{}", local.nodes[0].control), "--protected"]);
    let screen = open(&home, "-c open");
    screen.press(":append k 'two words'\ry", &["9", "APPEND ("]);
    screen.press(":ctx pr\t\r:del k\r", &["this context is protected", "dcache -c prod exec del k"]);
    screen.press(":get k\r", &["two words"]);
    home.ok(&words("-c open config set key-names=groups"));
    screen.press("0", &["masks key names"]);
}

/// The browser pauses between steps, so empty ones would delay its first page.
#[test]
fn scan_spends_no_steps_on_replicas() {
    let home = Home::new();
    let local = Local::start(&home, "scanned", 3);
    let mut client = client(&local, "web");
    (0..1000).for_each(|key| drop(client.request(&["SET", &key.to_string(), "v"])));
    client.request(&words("WAIT 1 0"));
    let mut cursor = "0".to_string();
    let steps = (1..).find(|_| {
        cursor = client.request(&["SCAN", &cursor, "COUNT", "50"]).lines().nth(2).unwrap().into();
        cursor == "0"
    });
    assert!(steps <= Some(1000 / 50 + 3), "{steps:?}");
}

#[test]
fn browser_previews_values_without_counting_hits() {
    let home = Home::new();
    let local = Local::start(&home, "previews", 2);
    let mut client = client(&local, "web");

    // The keys `a` and `b` are on different nodes.
    client.request(&["SET", "a", "before\x1b[2Jafter"]);
    client.request(&["SET", "b", &"long".repeat(100_000)]);
    client.request(&["HSET", "c", "field", "value"]);
    open(&home, "").press("0", &["before", "[2Jafter", "longlong", "1 field"]);

    client.request(&["CLIENT", "NO-TOUCH", "ON"]);
    client.request(&["MGET", "a", "b"]);
    client.request(&["EVAL", "redis.call('get', 'a') redis.call('get', 'b')", "2", "a", "b"]);

    let stats = &home.ok(&words("namespace show default -o json")).json()["figures"];
    assert_eq!((&stats["hits"], &stats["misses"]), (&0.into(), &0.into()));
}
