//! Large pipelines, and clients that leave before their replies.

use dcache_harness::history::cluster;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;
use std::io::{Read, Write};

#[test]
#[cfg(feature = "volume")]
fn pipeline_written_before_any_read_gets_all_replies() {
    const COUNT: usize = 100_000;
    let home = Home::new();
    let nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let [key, value] = [200, 1000].map(|width| move |n: usize| format!("{:width$}", n % 10));
    (0..10).for_each(|n| drop(client.request(&["SET", &key(n), &value(n)])));
    client.send(&(0..10).flat_map(|n| request(&["GET", &key(n)])).collect::<Vec<_>>().repeat(COUNT / 10));
    let replies: Vec<_> = (0..10).map(|n| format!("$1000\r\n{}\r\n", value(n)).into_bytes()).collect();
    (0..COUNT).for_each(|n| assert!(client.reply() == replies[n % 10], "reply {n}"));
}

#[test]
fn pipeline_beyond_the_bound_gets_an_error_per_request() {
    const COUNT: usize = 1500;
    let home = Home::exclusive();
    let node = Node::start(&home, "n1", &["--memory", "64MiB"]);
    let (mut client, echo) = (RespClient::connect(&node.gateway), request(&["ECHO", &"x".repeat(128 << 10)]));
    (0..COUNT).for_each(|_| client.send(&echo));
    let served = (0..COUNT).take_while(|_| client.reply().starts_with(b"$")).count();
    assert!((1..COUNT - 1).contains(&served), "{served}");
    (served + 1..COUNT).for_each(|_| assert!(client.reply().starts_with(b"-ERR ")));
}

#[test]
fn accepted_requests_run_after_their_client_leaves() {
    let home = Home::new();
    let nodes = cluster(&home);
    let sets = |name| (0..100).map(|n| format!("SET {name}{n} v\r\n")).collect::<String>();
    let lines = format!("{}MULTI\r\n{}EXEC\r\n{}", sets("a"), sets("b"), sets("c"));
    RespClient::connect(&nodes[0].gateway).send(lines.as_bytes());
    let mut other = RespClient::connect(&nodes[1].gateway);
    wait_until("all requests have run", || (other.request(&["DBSIZE"]) == ":300\r\n").then_some(()));
}

#[test]
fn binary_memcached_overflow_ends_with_an_error_frame() {
    let home = Home::exclusive();
    let node = Node::start(&home, "n1", &["--memory", "64MiB", "--memcached", "127.0.0.1:0"]);
    let log = node.log();
    let address = log.split_whitespace().skip_while(|word| *word != "memcached").nth(1).unwrap();
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    // Quiet sets of 128 KiB alternate with gets. The opaque field numbers the pairs.
    for pair in 0..1500_u32 {
        for (opcode, extras, length) in [(0x11, 8, 128 << 10), (0x00, 0, 1_u32)] {
            let header = [[0x80, opcode, 0, 1], [extras, 0, 0, 0], length.to_be_bytes(), pair.to_be_bytes()];
            stream.write_all(&[header.concat(), vec![0; 8 + length as usize]].concat()).unwrap();
        }
    }
    for pair in 0_u32.. {
        let mut header = [0; 24];
        stream.read_exact(&mut header).unwrap();
        let mut body = vec![0; u32::from_be_bytes(header[8..12].try_into().unwrap()) as usize];
        stream.read_exact(&mut body).unwrap();
        assert_eq!((header[0], &header[12..16]), (0x81, &pair.to_be_bytes()[..]));
        if header[7] != 0 {
            assert!(header[7] == 0x84 && body.starts_with(b"the pipeline is too large"));
            break;
        }
        assert!(pair < 1499, "the pipeline must overflow");
    }
}

#[test]
#[cfg(feature = "volume")]
fn one_request_deletes_over_a_million_keys() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let keys: Vec<String> = (0..1_100_000).map(|n| n.to_string()).collect();
    keys.iter().step_by(11_000).for_each(|key| drop(client.request(&["SET", key, "v"])));
    let delete: Vec<&str> = ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    client.be_patient_for(std::time::Duration::from_secs(60));
    assert_eq!(client.request(&delete), ":100\r\n");
}
