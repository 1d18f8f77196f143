//! A command that outlasts the failure timeout gets its reply, and causes no failover.

use dcache_harness::history::formed;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::time::{Duration, Instant};

const MEMBERS: usize = 10_000;

/// Longer than it takes to detect a hung node, and than the timeout of a forwarded request.
const LONG: Duration = Duration::from_secs(3);

#[test]
#[cfg(feature = "volume")]
fn long_command_causes_no_failover() {
    let home = Home::for_busy_failover();
    let nodes = formed(&home, (1..=3).map(|n| Node::start(&home, &format!("n{n}"), &[])).collect(), 1);
    let status = status(&home, &nodes[0]);
    let leader = status["leader"].as_str().unwrap();
    let gateway = nodes.iter().find(|node| node.name != leader).unwrap();
    let mut client = RespClient::connect(&gateway.gateway);

    let source = key_of(&status, leader, "z");
    let target = format!("{{{source}}}sum");
    let members: Vec<String> = (0..MEMBERS).map(|member| member.to_string()).collect();
    let mut zadd = vec!["ZADD", &source];
    zadd.extend(members.iter().flat_map(|member| ["1", member]));
    assert_eq!(client.request(&zadd), format!(":{MEMBERS}\r\n"));

    // The work grows until it takes long enough on this machine.
    let mut inputs = 8;
    loop {
        let count = inputs.to_string();
        let mut union = vec!["ZUNIONSTORE", &target, &count];
        union.extend(std::iter::repeat_n(source.as_str(), inputs));

        let started = Instant::now();
        assert_eq!(client.request(&union), format!(":{MEMBERS}\r\n"));
        if started.elapsed() > LONG {
            break;
        }
        inputs *= 2;
    }

    assert_eq!(client.request(&["ZSCORE", &target, "0"]).lines().nth(1), Some(inputs.to_string().as_str()));
    let events = gateway.ok(&home, &["events"]);
    assert!(!events.text().contains("is down"), "{events:?}");
}
