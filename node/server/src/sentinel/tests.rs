//! Tests of the Sentinel protocol, byte for byte, and of the choice of a gateway.

use super::client::{COMMANDS, Client};
use super::session::Session;
use super::topology::{Instance, Topology};
use dcache_protocol::NodeId;
use std::net::{IpAddr, Ipv4Addr};

fn topology(nodes: &[u64]) -> Topology {
    let gateway = |id: &u64| Instance { node: NodeId(*id), host: format!("n{id}"), port: "1".into(), is_down: false };
    Topology { names: vec!["m".into()], gateways: nodes.iter().map(gateway).collect(), ..Topology::default() }
}

fn session() -> Session {
    let address = |port| (Ipv4Addr::LOCALHOST, port).into();
    Session::new(Client::new(7, address(40_000), address(26_379)), false)
}

fn request(session: &mut Session, line: &str) -> String {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let mut out = Vec::new();

    session.execute(&args, &topology(&[1]), &mut |_, password| password == b"yes", &mut out);
    String::from_utf8_lossy(&out).replace("\r\n", "|")
}

#[test]
fn clients_spread_and_move_only_with_their_gateway() {
    let (three, two, mut counts) = (topology(&[0, 1, 2]), topology(&[0, 1]), [0; 3]);
    for client in (0..3000).map(|number| IpAddr::from(Ipv4Addr::from_bits(0x0a00_0000 + number))) {
        let [before, after] = [&three, &two].map(|topology| topology.gateway_for(client).expect("a gateway").node.0);
        assert!(before == after || before == 2);
        counts[before as usize] += 1;
    }
    assert!(counts.iter().all(|count| (900..1100).contains(count)), "{counts:?}");
}

#[test]
fn session_logs_in_discovers_and_follows_switches() {
    let mut session = session();
    let switch = "$14|+switch-master|$11|m n1 1 n2 1|";
    for (nodes, line, expected) in [
        (&[1][..], "SENTINEL MASTERS", "-NOAUTH Authentication required.|"),
        (&[1], "HELLO 3 AUTH default no", "-WRONGPASS invalid username-password pair or user is disabled.|"),
        (&[1], "AUTH yes", "+OK|"),
        (&[1], "sentinel Get-Master-Addr-By-Name m", "*2|$2|n1|$1|1|"),
        (&[1], "SENTINEL GET-MASTER-ADDR-BY-NAME x", "*-1|"),
        (&[], "SENTINEL GET-MASTER-ADDR-BY-NAME m", "*-1|"),
        (&[1], "SENTINEL MASTER x", "-ERR No such master with that name|"),
        (&[1], "SENTINEL SLAVES m", "*0|"),
        (&[1], "ROLE", "*2|$8|sentinel|*1|$1|m|"),
        (&[1], "a\r\n+OK", "-ERR unknown command 'a\\r\\n+ok': the Sentinel port serves no keys|"),
        (&[1], "UNSUBSCRIBE", "*3|$11|unsubscribe|$-1|:0|"),
        (&[1], "SUBSCRIBE +switch-master", "*3|$9|subscribe|$14|+switch-master|:1|"),
        (&[1], "PSUBSCRIBE *", "*3|$10|psubscribe|$1|*|:2|"),
        (&[2], "PING", &format!("*3|$7|message|{switch}*4|$8|pmessage|$1|*|{switch}*2|$4|pong|$0||")),
        (&[2], "PUNSUBSCRIBE", "*3|$12|punsubscribe|$1|*|:1|"),
    ] {
        let (args, mut out): (Vec<&[u8]>, _) = (line.split(' ').map(str::as_bytes).collect(), Vec::new());
        session.execute(&args, &topology(nodes), &mut |_, password| password == b"yes", &mut out);
        assert_eq!(String::from_utf8_lossy(&out).replace("\r\n", "|"), expected, "{line}");
    }
}

#[test]
fn handshakes_of_client_libraries_succeed() {
    let mut session = session();
    assert!(request(&mut session, "CLIENT ID").starts_with("-NOAUTH"));
    assert!(request(&mut session, "HELLO 3 AUTH ana yes SETNAME app").contains("|id|:7|"));

    for (line, expected) in [
        ("CLIENT TRACKING ON OPTIN", "+OK|"),
        ("CLIENT TRACKING on PREFIX a BCAST NOLOOP", "+OK|"),
        ("CLIENT TRACKING ON PREFIX", "-ERR syntax error|"),
        ("CLIENT NO-EVICT ON", "+OK|"),
        ("CLIENT NO-TOUCH maybe", "-ERR syntax error|"),
        ("CLIENT CAPA redirect", "+OK|"),
        ("CLIENT ID", ":7|"),
        ("CLIENT SETNAME a\nb", "-ERR Client names cannot contain spaces, newlines or special characters.|"),
        ("ACL WHOAMI", "$3|ana|"),
        ("COMMAND INFO ping get", "*2|*10|$4|ping|:-1|~0|:0|:0|:0|~0|~0|~0|~0|_|"),
        ("COMMAND DOCS", "%0|"),
    ] {
        assert_eq!(request(&mut session, line), expected, "{line}");
    }

    let info = request(&mut session, "CLIENT INFO");
    assert!(info.contains("id=7 addr=127.0.0.1:40000 laddr=127.0.0.1:26379 name=app "), "{info}");
    assert!(request(&mut session, "COMMAND").starts_with(&format!("*{}|*10|", COMMANDS.len())));
}
