//! TLS on the client-facing ports. TLS and unencrypted clients share a port and get the same replies, including while
//! certificates are reloaded.

use dcache_harness::resp::{RespClient, request};
use dcache_harness::tls::{About, Authority, Pair};
use dcache_harness::{Home, Node, read_all, send, wait_until};
use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Starts a node with a certificate signed by a new CA.
fn start(home: &Home, args: &[&str]) -> (Authority, Pair, Node) {
    let authority = Authority::new(home, "ca");
    let pair = authority.sign_node(home, "node");
    let flags = pair.flags();
    let flags: Vec<&str> = flags.iter().map(String::as_str).chain(args.iter().copied()).collect();
    let node = Node::start(home, "n1", &flags);
    (authority, pair, node)
}

/// Sends `words` without TLS and returns everything received until the connection closes.
fn send_plain(address: &str, words: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(words.as_bytes()).unwrap();
    read_all(stream)
}

#[test]
fn one_port_serves_tls_and_unencrypted_clients() {
    let home = Home::new();
    let (authority, _, node) = start(&home, &[]);
    let config = authority.client(None);
    for address in [&node.gateway, &node.cluster] {
        let mut plain = RespClient::connect(address);
        let mut encrypted = RespClient::connect_tls(address, &config);
        assert_eq!(encrypted.request(&["SET", "a", "1"]), "+OK\r\n");
        assert_eq!(plain.request(&["GET", "a"]), "$1\r\n1\r\n");
        assert_eq!(
            plain.request(&["CLUSTER", "SLOTS"]),
            encrypted.request(&["CLUSTER", "SLOTS"]),
            "both clients get the same reply"
        );
        let info = plain.request(&["INFO", "ssl"]);
        for line in ["ssl_enabled:yes", "tls_mode_connected_tcp_clients:1", "tls_mode_connected_tls_clients:1"] {
            assert!(info.contains(line), "{line} is missing in {info}");
        }
        let clients = plain.request(&["CLIENT", "LIST"]);
        assert_eq!(clients.lines().filter(|line| line.contains(" tls=yes")).count(), 1, "{clients}");
        // The node must send `close_notify`. Without it, the client treats the last reply as truncated.
        encrypted.send(&request(&["QUIT"]));
        assert_eq!(encrypted.rest().unwrap(), b"+OK\r\n");
        drop(plain);
        let mut other = RespClient::connect(address);
        wait_until("both clients have disconnected", || {
            other.request(&["INFO", "clients"]).contains("connected_clients:1").then_some(())
        });
    }
    let metrics = node.ok(&home, &["stats", "--prometheus"]);
    for address in ["gateway", "cluster"] {
        let line = format!("dcache_door_connections_total{{door=\"{address}\",tls=\"yes\"}} 1");
        assert!(metrics.text().contains(&line), "{line} is missing in {metrics:?}");
    }
}

#[test]
fn large_replies_pipelines_and_pushes_arrive_intact() {
    let home = Home::new();
    let (authority, _, node) = start(&home, &[]);
    let config = authority.client(None);
    let mut client = RespClient::connect_tls(&node.gateway, &config);
    let big = "x".repeat(20 << 20);
    assert_eq!(client.request(&["SET", "big", &big]), "+OK\r\n");
    assert!(client.request(&["GET", "big"]) == format!("${}\r\n{big}\r\n", big.len()), "a 20 MiB value round-trips");
    let many: Vec<u8> = (0..20_000).flat_map(|n| request(&["SET", &format!("k{n}"), &format!("v{n}")])).collect();
    client.send(&many);
    (0..20_000).for_each(|_| assert_eq!(client.reply(), b"+OK\r\n"));
    let many: Vec<u8> = (0..20_000).flat_map(|n| request(&["GET", &format!("k{n}")])).collect();
    client.send(&many);
    for n in 0..20_000 {
        let value = format!("v{n}");
        assert_eq!(client.reply(), format!("${}\r\n{value}\r\n", value.len()).as_bytes());
    }

    let mut subscriber = RespClient::connect_tls(&node.gateway, &config);
    assert!(subscriber.request(&["SUBSCRIBE", "news"]).contains("subscribe"));
    let mut monitor = RespClient::connect_tls(&node.gateway, &config);
    assert_eq!(monitor.request(&["MONITOR"]), "+OK\r\n");
    let mut waiting = RespClient::connect_tls(&node.gateway, &config);
    waiting.send(&request(&["BLPOP", "queue", "0"]));
    let blocked =
        |client: &mut RespClient| client.request(&["INFO", "clients"]).contains("blocked_clients:1").then_some(());
    wait_until("one client is blocked", || blocked(&mut client));
    assert_eq!(client.request(&["PUBLISH", "news", "hello"]), ":1\r\n");
    assert_eq!(client.request(&["RPUSH", "queue", "job"]), ":1\r\n");
    assert!(String::from_utf8_lossy(&subscriber.reply()).contains("hello"));
    assert_eq!(waiting.reply(), b"*2\r\n$5\r\nqueue\r\n$3\r\njob\r\n");
    wait_until("the monitor sees it", || String::from_utf8_lossy(&monitor.reply()).contains("\"news\"").then_some(()));
}

#[test]
#[cfg(feature = "volume")]
fn slow_tls_reader_is_closed_at_output_limit() {
    let home = Home::new();
    let (authority, _, node) = start(&home, &[]);
    let mut other = RespClient::connect(&node.gateway);
    assert_eq!(other.request(&["SET", "big", &"x".repeat(1 << 20)]), "+OK\r\n");
    let mut greedy = RespClient::connect_tls(&node.gateway, &authority.client(None));
    assert_eq!(greedy.request(&["PING"]), "+PONG\r\n");
    greedy.send(&request(&["GET", "big"]).repeat(100));
    wait_until("the disconnect is logged", || node.log().contains("did not read its replies").then_some(()));
    assert_eq!(other.request(&["PING"]), "+PONG\r\n", "others are served");
}

#[test]
fn tls_only_port_explains_rejection_to_unencrypted_clients() {
    let home = Home::new();
    let (authority, _, node) = start(&home, &["--tls-mode", "required", "--memcached", "127.0.0.1:0"]);
    for address in [&node.gateway, &node.cluster] {
        let output = send_plain(address, "PING\r\n");
        assert_eq!(output, "-ERR this port requires TLS: use rediss:// or --tls\r\n");
    }
    let log = node.log();
    let memcached = log.lines().find_map(|line| line.split_whitespace().skip_while(|word| *word != "memcached").nth(1));
    assert_eq!(send_plain(memcached.unwrap(), "get a\r\n"), "SERVER_ERROR this port requires TLS\r\n");
    let mut client = RespClient::connect_tls(memcached.unwrap(), &authority.client(None));
    client.send(b"set a 0 0 1\r\n1\r\nget a\r\nquit\r\n");
    assert_eq!(client.rest().unwrap(), b"STORED\r\nVALUE a 0 1\r\n1\r\nEND\r\n");

    let output = send_plain(&node.control, "GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    let (head, body) = output.split_once("\r\n\r\n").unwrap();
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    assert!(head.starts_with("HTTP/1.1 400 "), "{head}");
    assert_eq!(
        (&body["error"]["code"], &body["error"]["message"]),
        (&"INVALID".into(), &"this port requires TLS".into())
    );
    let mut client = RespClient::connect_tls(&node.control, &authority.client(None));
    client.send(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    let output = client.rest().unwrap();
    assert!(output.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&output));
}

#[test]
fn client_certificates_must_come_from_the_configured_ca() {
    let home = Home::new();
    let clients = Authority::new(&home, "clients-ca");
    let ca = clients.file.display().to_string();
    let (authority, _, node) =
        start(&home, &["--tls-ca", &ca, "--tls-client-certificates", "required", "--tls-control", "optional"]);
    assert!(send_plain(&node.gateway, "PING\r\nQUIT\r\n").contains("requires TLS"));
    assert!(node.ok(&home, &["cluster", "status"]).text().contains("--tls-control is optional"));
    let pair = |authority: &Authority, name| {
        authority.sign(&home, name, &["client"], About { common_name: name, ..About::default() })
    };
    let (orders, outsider) = (pair(&clients, "orders"), pair(&authority, "stranger"));
    let mut known = RespClient::connect_tls(&node.gateway, &authority.client(Some(&orders)));
    assert_eq!(known.request(&["PING"]), "+PONG\r\n");
    assert!(known.request(&["CLIENT", "INFO"]).contains(" tls=yes cert-name=orders"));
    // The certificate authenticates a user with the same name and no password. The login survives `RESET`.
    assert_eq!(known.request(&["ACL", "WHOAMI"]), "$7\r\ndefault\r\n");
    assert_eq!(known.request(&["ACL", "SETUSER", "orders", "on", "~orders:*", "+@all"]), "+OK\r\n");
    let mut orders = RespClient::connect_tls(&node.gateway, &authority.client(Some(&orders)));
    for _ in 0..2 {
        assert_eq!(orders.request(&["ACL", "WHOAMI"]), "$6\r\norders\r\n");
        assert_eq!(orders.request(&["SET", "orders:1", "v"]), "+OK\r\n");
        assert!(orders.request(&["GET", "others:1"]).starts_with("-NOPERM"));
        assert_eq!(orders.request(&["RESET"]), "+RESET\r\n");
    }
    for shown in [None, Some(&outsider)] {
        let mut refused = RespClient::connect_tls(&node.gateway, &authority.client(shown));
        let error = refused.try_request(&["PING"]).expect_err("it is refused");
        assert!(error.to_string().contains("alert"), "{error}");
    }
    wait_until("both are counted", || {
        let metrics = node.ok(&home, &["stats", "--prometheus"]);
        metrics.text().contains("dcache_tls_handshakes_failed_total{door=\"gateway\"} 2").then_some(())
    });
}

/// Returns the `INFO` line with the serial number of the certificate that a new client is offered.
fn serial(node: &Node, authority: &Authority) -> String {
    let info = RespClient::connect_tls(&node.gateway, &authority.client(None)).request(&["INFO", "ssl"]);
    info.lines().find(|line| line.starts_with("ssl_current_certificate_serial")).unwrap().to_string()
}

#[test]
fn certificates_reload_under_load_unless_invalid() {
    let home = Home::new();
    let (authority, pair, node) = start(&home, &[]);
    let first = serial(&node, &authority);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (node, authority, is_over) = (&node, &authority, &is_over);
        // One client stays connected while others connect and disconnect.
        let stays = scope.spawn(move || {
            let mut client = RespClient::connect_tls(&node.gateway, &authority.client(None));
            while !is_over.load(Relaxed) {
                assert_eq!(client.request(&["INCR", "stays"])[..1], *":");
            }
        });
        let come = scope.spawn(move || {
            let config = authority.client(None);
            while !is_over.load(Relaxed) {
                assert_eq!(RespClient::connect_tls(&node.gateway, &config).request(&["PING"]), "+PONG\r\n");
            }
        });
        let reload = || send("HUP", node.process.id());
        let wait_for_log = |words: &str| wait_until(words, || node.log().contains(words).then_some(()));
        authority.sign_node(&home, "node");
        reload();
        wait_for_log("reloaded the TLS certificate");
        let second = serial(node, authority);
        assert_ne!(first, second);

        // Install a key that belongs to a different certificate.
        let key = std::fs::read(&pair.key).unwrap();
        authority.sign_node(&home, "node");
        std::fs::write(&pair.key, key).unwrap();
        reload();
        wait_for_log("do not match: the key belongs to a different certificate; keeping the previous certificate");
        let log = node.log();
        let warning = log.lines().find(|line| line.contains("do not match")).unwrap();
        assert!(warning.contains("node.crt") && warning.contains("node.key"), "{warning}");
        assert_eq!(serial(node, authority), second);

        authority.sign(&home, "node", &["localhost"], About { is_expired: true, ..About::default() });
        assert!(node.ok(&home, &["node", "reload"]).text().contains("read again"));
        wait_for_log("the new certificate has expired");
        authority.sign(&home, "node", &["localhost"], About { is_not_yet_valid: true, ..About::default() });
        reload();
        wait_for_log("the new certificate is not valid until");
        std::fs::remove_file(&pair.cert).unwrap();
        reload();
        wait_for_log("cannot use");
        assert_eq!(serial(node, authority), second);
        is_over.store(true, Relaxed);
        stays.join().unwrap();
        come.join().unwrap();
    });
}

#[test]
fn invalid_tls_files_prevent_startup() {
    let home = Home::new();
    let authority = Authority::new(&home, "ca");
    let (pair, other) = (authority.sign_node(&home, "node"), authority.sign_node(&home, "other"));
    let [cert, key, other_key] = [&pair.cert, &pair.key, &other.key].map(|path| path.to_str().unwrap());
    let cases: [(&[&str], &str); 6] = [
        (&["--tls-mode", "required"], "TLS is enabled but no certificate is set"),
        (&["--tls-cert", cert], "--tls-cert requires --tls-key"),
        (&["--tls-cert", cert, "--tls-key", other_key], "do not match"),
        (&["--tls-cert", key, "--tls-key", key], "the file contains no PEM certificate"),
        (&["--tls-cert", cert, "--tls-key", "nowhere.key"], "No such file"),
        (&["--tls-cert", cert, "--tls-key", key, "--tls-names", "cache.internal"], "is not valid for cache.internal"),
    ];
    for (args, output) in cases {
        let outcome = home.run(&[&["node", "start", "--check"], args].concat());
        assert_eq!(outcome.code, 2, "{args:?}: {outcome:?}");
        assert!(outcome.stderr.contains(output), "{output}: {outcome:?}");
    }
    let yaml = format!("tls:\n  cert: {cert}\n  key: {key}\n  names: [localhost]\n  mode: required\n  gateway: off\n");
    let file = home.file("node.yaml", yaml);
    assert_eq!(home.run(&["node", "start", "--check", "-f", file.to_str().unwrap()]).code, 0);
}

#[test]
fn stalled_handshakes_do_not_block_other_clients() {
    let home = Home::new();
    let (authority, _, node) = start(&home, &[]);
    // Send only the header of a 512-byte TLS record.
    let unfinished: Vec<TcpStream> = (0..300)
        .map(|_| {
            let mut stream = TcpStream::connect(&node.gateway).unwrap();
            stream.write_all(&[0x16, 3, 1, 2, 0]).unwrap();
            stream
        })
        .collect();
    assert_eq!(RespClient::connect_tls(&node.gateway, &authority.client(None)).request(&["PING"]), "+PONG\r\n");
    assert_eq!(RespClient::connect(&node.gateway).request(&["PING"]), "+PONG\r\n");
    for stream in unfinished {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        // The node closes the connection, with or without an alert.
        read_all(&stream);
        let _ = stream.shutdown(Shutdown::Both);
    }
}
