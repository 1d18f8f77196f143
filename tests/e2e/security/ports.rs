//! Finds every port that a node listens on, for each way of starting it, and checks that each needs a credential.
//!
//! A second `Home` stands for another account: it has none of the node's files. It uses only ordinary clients, and only on
//! the ports of the process under test.

use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Local, Node, Process, read_all, run_with_input, wait_until};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

const PASSWORD: &str = "the-password";

/// The protocol of a port, as its response to a Redis request shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Port {
    Redis,
    Control,
    Peer,
    Memcached,
    Sentinel,
}

use Port::{Control, Memcached, Peer, Redis, Sentinel};

/// Returns the addresses of the TCP sockets on which a process listens. Fails if it has a UDP socket.
fn listening(pid: u32) -> Vec<SocketAddr> {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let targets: BTreeSet<String> =
        files.filter_map(|file| Some(std::fs::read_link(file.path()).ok()?.to_str()?.to_owned())).collect();

    // A table that changes while it is read can repeat rows.
    let mut addresses = BTreeSet::new();
    for table in ["tcp", "tcp6", "udp", "udp6"] {
        for row in std::fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default().lines().skip(1) {
            let columns: Vec<&str> = row.split_whitespace().collect();
            if !targets.contains(&format!("socket:[{}]", columns[9])) {
                continue;
            }

            assert!(table.starts_with("tcp"), "the node has a UDP socket: {row}");
            if columns[3] == "0A" {
                addresses.insert(parse_address(columns[1]));
            }
        }
    }
    addresses.into_iter().collect()
}

/// Parses an address of `/proc/net`, whose host consists of 32-bit words in native byte order.
fn parse_address(text: &str) -> SocketAddr {
    let (host, port) = text.split_once(':').unwrap();
    let words = (0..host.len()).step_by(8).map(|at| u32::from_str_radix(&host[at..at + 8], 16).unwrap());
    let bytes: Vec<u8> = words.flat_map(u32::to_ne_bytes).collect();

    let ip: IpAddr = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(bytes) => Ipv4Addr::from(bytes).into(),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(&bytes[..]).unwrap()).into(),
    };
    assert!(ip.is_loopback(), "the node listens on {ip}");
    SocketAddr::new(ip, u16::from_str_radix(port, 16).unwrap())
}

/// Sends `bytes` on a new connection, and returns the start of the response. It is empty if the node hangs up.
fn exchange(address: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(dcache_harness::DEADLINE)).unwrap();
    stream.write_all(bytes).unwrap();

    let mut response = [0; 512];
    let length = stream.read(&mut response).unwrap_or_default();
    String::from_utf8_lossy(&response[..length]).into_owned()
}

/// Checks that `stranger` can read, change and join nothing through the ports of a process. Returns their protocols.
fn check_ports(stranger: &Home, pid: u32) -> Vec<Port> {
    let mut ports = BTreeSet::new();
    for address in listening(pid) {
        let response = exchange(address, &request(&["GET", "card"]));
        let port = match response.split(' ').next().unwrap() {
            "-NOAUTH" | "-DENIED" | "-LOADING" => Redis,
            "HTTP/1.1" | "HTTP/1.0" => Control,
            "" => Peer,
            "CLIENT_ERROR" => Memcached,
            "-ERR" => Sentinel,
            _ => panic!("{address} responded with {response:?}"),
        };

        match port {
            Redis => check_redis(address, &["INFO", "PSUBSCRIBE *"]),
            Sentinel => check_redis(address, &["SENTINEL FAILOVER mymaster", "SENTINEL SET mymaster quorum 1"]),
            Control => check_control(address),
            Peer => check_peer(stranger, address),
            Memcached => check_memcached(address),
        }
        // A port of 127.0.0.1 also listens on ::1.
        ports.insert((port, address.port()));
    }
    ports.into_iter().map(|(port, _)| port).collect()
}

/// Checks that the port refuses the usual reads and changes, and the commands in `more`.
fn check_redis(address: SocketAddr, more: &[&str]) {
    let usual = ["SET card 1", "KEYS *", "FLUSHALL", "CONFIG SET requirepass x", "ACL SETUSER default nopass", "SYNC"];

    for command in usual.iter().chain(more) {
        let response = exchange(address, &request(&command.split(' ').collect::<Vec<_>>()));
        assert!(response.starts_with('-'), "{command} at {address}: {response:?}");
    }
}

fn check_memcached(address: SocketAddr) {
    for command in ["get card", "mg card v", "delete card", "flush_all", "stats", "lru_crawler metadump all"] {
        let response = exchange(address, format!("{command}\r\n").as_bytes());
        assert!(response.starts_with("CLIENT_ERROR"), "{command} at {address}: {response:?}");
    }
}

fn check_control(address: SocketAddr) {
    for route in dcache_node::control_routes() {
        if ["/healthz", "/readyz"].contains(&route.path) {
            continue;
        }

        let mut stream = TcpStream::connect(address).unwrap();
        let path = route.path.replace(['{', '}'], "");
        write!(stream, "{} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", route.method).unwrap();

        // A node that waits for its cluster does not know its users yet.
        let response = read_all(stream);
        let is_refused = response.starts_with("HTTP/1.1 401") || response.contains("still loading its users");
        assert!(is_refused, "{} {path} at {address}: {response}", route.method);
    }
}

fn check_peer(stranger: &Home, address: SocketAddr) {
    let address = address.to_string();

    for flags in [&[][..], &["--insecure"]] {
        let name = format!("stranger-{}", stranger.free_port());
        let node = Node::start(stranger, &name, &[&["--join", &address], flags].concat());
        wait_until("the join is refused", || node.log().contains("rejected this node").then_some(()));

        let file = stranger.file("cluster.yaml", format!("{{name: other, nodes: [{:?}, {address:?}]}}", node.peers));
        let init = ["cluster", "init", "-f", file.to_str().unwrap(), "--drop-keys", "--yes", "--confirm", "other"];
        let refused = node.run(stranger, &init);
        assert!(refused.code == 6 && refused.stderr.contains("rejected this node"), "{refused:?}");
    }
}

/// Starts a server, and waits until it has logged `event`.
fn start(home: &Home, command: &mut Command, event: &str) -> Process {
    let log = home.file("server.log", "");
    let stderr = std::fs::File::create(&log).unwrap();
    let mut process = Process(command.current_dir(home.path()).stdout(Stdio::null()).stderr(stderr).spawn().unwrap());

    wait_until("the server has started", || {
        let text = std::fs::read_to_string(&log).unwrap();
        assert!(process.0.try_wait().unwrap().is_none(), "{text}");
        text.contains(event).then_some(())
    });
    process
}

/// Returns a command that runs the binary under another name, with the control API port at `control`.
fn named(home: &Home, name: &str, control: &str) -> Command {
    let mut command = home.dcache();
    command.arg0(name).args(["--save", "", "--bind", home.host()]);
    command.env("DCACHE_CONTROL", control).env("DCACHE_LISTEN", home.free_address());
    command
}

#[test]
fn every_port_of_a_node_needs_a_credential() {
    let (home, stranger) = (Home::busy(), Home::new());
    let password = home.file("password", PASSWORD);
    let login = ["--password-file", password.to_str().unwrap()];
    let usual = [Redis, Redis, Control, Peer];

    let node = Node::start(&home, "flags", &login);
    node.wait_until_ready();
    node.ok(&home, &[&["set", "card", "4111"], &login[..]].concat());
    assert_eq!(check_ports(&stranger, node.process.id()), usual);
    assert_eq!(node.ok(&home, &[&["get", "card"], &login[..]].concat()).text(), "4111");

    // This node waits, because the other one is not in a cluster.
    let joining = Node::start(&home, "joining", &[&["--join", &node.peers], &login[..]].concat());
    assert_eq!(check_ports(&stranger, joining.process.id()), usual);

    let (memcached, sentinel) = (home.free_address(), home.free_address());
    let yaml = format!("{{memcached: {memcached:?}, sentinel: {sentinel:?}, password-file: {password:?}}}");
    let node = Node::start(&home, "yaml", &["--file", home.file("node.yaml", yaml).to_str().unwrap()]);
    node.wait_until_ready();
    assert_eq!(check_ports(&stranger, node.process.id()), [Redis, Redis, Control, Peer, Memcached, Sentinel]);

    let conf = home.file("redis.conf", format!("requirepass {PASSWORD}\ndir {}\n", home.path().display()));
    let node = Node::start(&home, "conf", &["--redis-conf", conf.to_str().unwrap()]);
    node.wait_until_ready();
    assert_eq!(check_ports(&stranger, node.process.id()), usual);

    for (name, peers, expected) in [
        ("redis-server", None, &usual[..3]),
        ("valkey-server", None, &usual[..3]),
        ("redis-server", Some(("DCACHE_PEERS", home.free_address())), &usual),
    ] {
        let mut command = named(&home, name, &home.free_address());
        command.args(["--port", &home.free_port().to_string(), "--requirepass", PASSWORD]).envs(peers);
        let server = start(&home, &mut command, "node ready");
        assert_eq!(check_ports(&stranger, server.id()), expected, "{name}");
    }

    // A member that cannot open its metadata log does not know the password.
    let member = Node::start(&home, "member", &login);
    let file = home.file("one.yaml", format!("{{name: one, partitions: 4, replicas: 0, nodes: [{:?}]}}", member.peers));
    member.ok(&home, &[&["cluster", "init", "-f", file.to_str().unwrap(), "--yes"], &login[..]].concat());
    drop(member);

    let raft = home.path().join("data/dcache/member/raft");
    std::fs::remove_dir_all(&raft).unwrap();
    std::fs::write(raft, "").unwrap();
    let member = Node::start(&home, "member", &[]);
    assert_eq!(check_ports(&stranger, member.process.id()), usual);

    let local = Local::start(&home, "local", 2);
    assert_eq!(run_with_input(home.dcache().args(["user", "passwd", "default"]), PASSWORD.as_bytes()).code, 0);
    for member in &local.nodes {
        wait_until("the password is in effect", || {
            let reply = RespClient::connect(&format!("127.0.0.1:{}", member.gateway)).request(&["PING"]);
            reply.starts_with("-NOAUTH").then_some(())
        });
        assert_eq!(check_ports(&stranger, member.pid), usual);
    }
}

#[test]
fn ports_that_redis_lacks_need_a_credential() {
    let (home, stranger) = (Home::new(), Home::new());
    let control = home.free_address();
    let stats = ["stats", "--endpoint", &control];

    let mut command = named(&home, "redis-server", &control);
    let server = start(&home, command.args(["--port", "0", "--unixsocket", "redis.sock"]), "node ready");
    assert_eq!(check_ports(&stranger, server.id()), [Control]);
    assert_eq!((home.run(&stats).code, stranger.run(&stats).code), (0, 6));
    drop(server);

    let port = home.free_port();
    let server = start(&home, named(&home, "redis-server", &control).args(["--port", &port.to_string()]), "node ready");
    let responses = listening(server.id()).into_iter().map(|address| (address, exchange(address, b"PING\r\n")));
    let open: Vec<u16> = responses.filter(|(_, response)| response == "+PONG\r\n").map(|(at, _)| at.port()).collect();
    assert_eq!(open, [port]);
    assert_eq!((home.run(&stats).code, stranger.run(&stats).code), (0, 6));

    // The account's token does not stand in for a password.
    RespClient::connect(&format!("{}:{port}", home.host())).request(&["CONFIG", "SET", "requirepass", PASSWORD]);
    assert_eq!(home.run(&stats).code, 6);
}
