//! Protected mode: remote clients and nodes connect to a node that was started without `--insecure`. A separate network
//! namespace acts as the remote machine.

use crate::net::{Net, With};
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::io::{Read, Write};

#[test]
fn remote_clients_are_rejected_until_a_password_is_set() {
    let (home, net) = (Home::for_failover(), Net::new());
    let host = net.host(With::Clients);
    let mut command = home.program("ip");
    command.args(["netns", "exec", &net.name, dcache_harness::binary()]);
    let addresses = [format!("{host}:6379"), format!("{host}:7400"), format!("{host}:7401"), "127.0.0.1:7402".into()];
    let [gateway, cluster, control, peers] = &addresses;
    let mut node = Node::start_at(&home, "n1", command, [gateway, cluster, control, peers], &["--announce", &host]);
    (node.gateway, node.cluster, node.control) = (gateway.clone(), cluster.clone(), control.clone());
    let from_there = |args: &[&str], input: &str| {
        let mut inside = home.program("ip");
        inside.args(["netns", "exec", &net.name, dcache_harness::binary(), "--endpoint", control]).args(args);
        let outcome = run_with_input(&mut inside, input.as_bytes());
        assert_eq!(outcome.code, 0, "{outcome:?}");
    };
    from_there(&["set", "a", "1"], "");
    for address in [gateway, cluster] {
        let mut output = String::new();
        std::net::TcpStream::connect(address).unwrap().read_to_string(&mut output).unwrap();
        assert!(
            output.starts_with("-DENIED dcache has no password yet") && output.contains("dcache user passwd default"),
            "{output}"
        );
    }
    let http = |path: &str| {
        let mut stream = std::net::TcpStream::connect(control).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").unwrap();
        read_all(stream)
    };
    assert!(http("/v1/cluster").starts_with("HTTP/1.1 403") && http("/v1/cluster").contains("has no password yet"));
    assert!(http("/healthz").starts_with("HTTP/1.1 200"));
    from_there(&["user", "passwd", "default"], "a password of some length");
    let mut client = RespClient::connect(gateway);
    assert_eq!(client.request(&["GET", "a"]), "-NOAUTH Authentication required.\r\n");
    assert_eq!(client.request(&["AUTH", "a password of some length"]), "+OK\r\n");
    assert_eq!(client.request(&["GET", "a"]), "$1\r\n1\r\n");
    assert!(http("/v1/users").starts_with("HTTP/1.1 401") && http("/v1/users").contains("requires a login"));
    // A remote client now only needs to log in.
    let password = home.file("password", "a password of some length\n");
    let login = ["--endpoint", control, "--password-file", password.to_str().unwrap()];
    home.ok(&[&login[..], &["cluster", "status"]].concat());
}

#[test]
fn remote_nodes_join_by_token_without_insecure_flag() {
    let (home, nets) = (Home::for_failover(), [Net::new(), Net::new()]);
    let inside = |place: usize| {
        let mut command = home.program("ip");
        command.args(["netns", "exec", &nets[place].name, dcache_harness::binary()]);
        command
    };
    let start = |place: usize, args: &[&str]| {
        let peers = format!("{}:7402", nets[place].host(With::Peers));
        let name = format!("n{}", place + 1);

        // Each machine has a secret of its own.
        let secret = home.path().join(format!("{name}.secret"));
        let args = [args, &["--cluster-secret-file", secret.to_str().unwrap()]].concat();
        Node::start_at(&home, &name, inside(place), ["127.0.0.1", "127.0.0.1", "127.0.0.1", &peers], &args)
    };
    let first = start(0, &[]);
    let request = |args: &[&str]| run(inside(0).args(["--endpoint", &first.control, "--yes"]).args(args));
    let ok = |args: &[&str]| {
        let outcome = request(args);
        assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
        outcome
    };

    // A node cannot be pulled into a cluster by a remote `cluster init`.
    let second = start(1, &[]);
    let both = format!("name: two\nnodes: [\"{}\", \"{}\"]\n", first.peers, second.peers);
    let refused = request(&["cluster", "init", "-f", home.file("two.yaml", both).to_str().unwrap()]);
    assert!(refused.code != 0 && refused.stderr.contains("different cluster secrets"), "{refused:?}");
    send("TERM", second.process.id());
    drop(second);

    let alone = format!("name: one\npartitions: 32\nnodes: [\"{}\"]\n", first.peers);
    ok(&["cluster", "init", "-f", home.file("one.yaml", alone).to_str().unwrap()]);
    let token = home.file("join.token", ok(&["cluster", "token", "create"]).stdout);
    let second = start(1, &["--join", &first.peers, "--token-file", token.to_str().unwrap()]);
    wait_until("it is added", || (request(&["cluster", "add"]).code == 0).then_some(()));
    let set = || run(inside(1).args(["--endpoint", &second.control, "set", "a", "1"]));
    wait_until("it serves", || (set().code == 0).then_some(()));
    assert_eq!(ok(&["get", "a"]).stdout, b"1");
}
