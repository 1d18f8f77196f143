//! Stale-while-revalidate: an expired value is served while one client refreshes it, through any node and after a
//! failover.

use dcache_harness::history::cluster;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, key_of, send, status, wait_until};

const OLD: &str = "$3\r\nold\r\n";
const MISSED: &str = "$-1\r\n";

#[test]
fn stale_value_survives_failover() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    let set = ["namespace", "set", "pages", "--prefix", "page:", "--stale-while-revalidate", "5m", "--lease", "1m"];
    let output = nodes[0].ok(&home, &set);
    assert!(output.stderr.contains("stale-while-revalidate 5m; lease 1m"), "{output:?}");
    for node in &nodes {
        wait_until("every node has the namespace", || (node.get("/v1/namespaces/pages").0 == 200).then_some(()));
    }
    let spec = &nodes[2].ok(&home, &["namespace", "show", "pages", "-o", "json"]).json()["spec"];
    assert_eq!((&spec["graceMs"], &spec["leaseMs"]), (&300_000.into(), &60_000.into()));
    let refused = nodes[0].run(&home, &["namespace", "set", "pages", "--consistency", "strong"]);
    assert!(refused.code == 2 && refused.stderr.contains("never stale"), "{refused:?}");

    let key = key_of(&status(&home, &nodes[0]), "n2", "page:");
    let mut clients = [&nodes[0], &nodes[2]].map(|node| RespClient::connect(&node.gateway));
    assert_eq!(clients[0].request(&["SET", &key, "old", "PX", "300"]), "+OK\r\n");
    assert_eq!(clients[0].request(&["WAIT", "1", "0"]), ":1\r\n", "the replica has the value");
    wait_until("one client misses and must refresh the value", || {
        (clients[0].request(&["GET", &key]) == MISSED).then_some(())
    });
    for client in &mut clients {
        assert_eq!(client.request(&["GET", &key]), OLD);
        assert_eq!(client.request(&["EXISTS", &key]), ":0\r\n");
    }

    send("KILL", nodes[1].process.id());
    // The new primary does not know about the refresh lease, so one more client misses.
    let mut misses = 0;
    wait_until("the stale value is read from another node", || {
        let reply = clients[0].request(&["GET", &key]);
        misses += usize::from(reply == MISSED);
        (reply == OLD).then_some(())
    });
    assert_eq!(misses, 1);
    assert_eq!(clients[1].request(&["GET", &key]), OLD);
    assert_eq!(clients[1].request(&["SET", &key, "new", "EX", "100"]), "+OK\r\n");
    assert_eq!(clients[0].request(&["GET", &key]), "$3\r\nnew\r\n");
}
