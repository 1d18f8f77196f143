//! Wire-level pub/sub tests, on one node and across nodes.

use crate::tests::fixture::{self, Cluster, key_of};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::Epoch;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::sub_request::ForwardError;

#[test]
fn pubsub_replies_match_redis_in_both_protocols() {
    let cluster = Cluster::new(1);
    let mut one = cluster.client(0, ListenerKind::Gateway);
    let mut two = cluster.client(0, ListenerKind::Cluster);
    assert_eq!(one.request("SUBSCRIBE a b"), "*3|$9|subscribe|$1|a|:1|*3|$9|subscribe|$1|b|:2|");
    assert_eq!(
        one.request("SUBSCRIBE a"),
        "*3|$9|subscribe|$1|a|:2|",
        "subscribing again succeeds and does not change the count"
    );
    assert_eq!(one.request("PSUBSCRIBE a*"), "*3|$10|psubscribe|$2|a*|:3|");
    assert_eq!(two.request("PUBLISH a hello"), ":2|");
    assert_eq!(one.pushes(), "*3|$7|message|$1|a|$5|hello|*4|$8|pmessage|$2|a*|$1|a|$5|hello|");
    assert_eq!(one.pushes(), "");
    assert_eq!(two.request("PUBLISH none x"), ":0|");
    assert_eq!(one.request("UNSUBSCRIBE a none"), "*3|$11|unsubscribe|$1|a|:2|*3|$11|unsubscribe|$4|none|:2|");
    assert_eq!(one.request("UNSUBSCRIBE"), "*3|$11|unsubscribe|$1|b|:1|");
    assert_eq!(one.request("PUNSUBSCRIBE"), "*3|$12|punsubscribe|$2|a*|:0|");
    assert_eq!(one.request("UNSUBSCRIBE"), "*3|$11|unsubscribe|$-1|:0|");
    two.run("HELLO 3");
    assert_eq!(two.request("SUBSCRIBE a"), ">3|$9|subscribe|$1|a|:1|");
    assert_eq!(two.request("SET k v"), "+OK|", "RESP3 is not restricted");
    assert_eq!(one.request("PUBLISH a hi"), ":1|");
    assert_eq!(two.pushes(), ">3|$7|message|$1|a|$2|hi|");
    assert_eq!(two.request("PUBLISH a me"), ":1|");
    assert_eq!(two.pushes(), ">3|$7|message|$1|a|$2|me|", "a publisher receives its own message after the reply");
}

#[test]
fn resp2_subscriber_is_limited_to_pubsub_commands() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.request("PING"), "+PONG|");
    client.run("SUBSCRIBE a");
    assert_eq!(client.request("PING"), "*2|$4|pong|$0||");
    assert_eq!(client.request("PING hi"), "*2|$4|pong|$2|hi|");
    for (line, name) in [("GET k", "get"), ("CLIENT ID", "client|id"), ("PUBLISH a b", "publish")] {
        let text = format!(
            "-ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context|"
        );
        assert_eq!(client.request(line), text);
    }
    assert_eq!(client.request("RESET"), "+RESET|");
    assert_eq!(client.request("GET k"), "$-1|");
    let mut other = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(other.request("PUBLISH a x"), ":0|");
    client.run("SUBSCRIBE a");
    client.run("UNSUBSCRIBE");
    assert_eq!(client.request("GET k"), "$-1|");
    client.run("SUBSCRIBE a");
    drop(client);
    assert_eq!(other.request("PUBLISH a x"), ":0|", "a disconnected client is unsubscribed");
    assert_eq!(other.request("PUBSUB CHANNELS"), "*0|");
}

#[test]
fn messages_go_only_to_nodes_with_subscribers() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let mut one = cluster.client(0, ListenerKind::Gateway);
    let mut two = cluster.client(1, ListenerKind::Cluster);
    let mut publisher = cluster.client(2, ListenerKind::Gateway);
    one.run("SUBSCRIBE news");
    two.run("PSUBSCRIBE new*");
    let before = cluster.carried.get();
    assert_eq!(publisher.request("PUBLISH news x"), ":2|", "the gateway port counts subscribers on all nodes");
    assert_eq!(cluster.carried.get() - before, 2);
    assert_eq!(publisher.request("PUBLISH other x"), ":0|");
    assert_eq!(cluster.carried.get() - before, 2, "no node has a matching subscriber");
    assert_eq!(one.pushes(), "*3|$7|message|$4|news|$1|x|");
    assert_eq!(two.pushes(), "*4|$8|pmessage|$4|new*|$4|news|$1|x|");
    let mut publisher = cluster.client(2, ListenerKind::Cluster);
    assert_eq!(publisher.request("PUBLISH news y"), ":0|", "the cluster port counts only local subscribers");
    assert_eq!((one.pushes().is_empty(), two.pushes().is_empty()), (false, false));
    one.run("UNSUBSCRIBE");
    two.run("PUNSUBSCRIBE");
    cluster.exchange_interests();
    let before = cluster.carried.get();
    assert_eq!(publisher.request("PUBLISH news z"), ":0|");
    assert_eq!(cluster.carried.get() - before, 0);
}

#[test]
fn subscription_fails_if_a_node_is_unreachable() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    cluster.broken.borrow_mut().insert(fixture::id(1), ForwardError::TimedOut);
    let mut subscriber = cluster.client(0, ListenerKind::Gateway);
    assert!(subscriber.request("SUBSCRIBE a").starts_with("-TRYAGAIN "));
    assert!(subscriber.closed, "the subscriber would miss that node's messages");
}

#[test]
fn shard_channels_follow_their_slot() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    let channel = key_of(1, 2, 0);
    let mut wrong = cluster.client(0, ListenerKind::Cluster);
    assert!(wrong.run(&format!("SSUBSCRIBE {channel}")).starts_with("-MOVED "));
    assert!(wrong.run(&format!("SPUBLISH {channel} x")).starts_with("-MOVED "));
    let mut owner = cluster.client(1, ListenerKind::Cluster);
    let length = channel.len();
    assert_eq!(owner.request(&format!("SSUBSCRIBE {channel}")), format!("*3|$10|ssubscribe|${length}|{channel}|:1|"));
    assert_eq!(
        owner.request(&format!("SSUBSCRIBE {} {}", key_of(1, 2, 1), key_of(1, 2, 2))),
        "-CROSSSLOT Keys in request don't hash to the same slot|"
    );
    let mut gateway = cluster.client(0, ListenerKind::Gateway);
    gateway.run(&format!("SSUBSCRIBE {channel}"));
    let mut publisher = cluster.client(1, ListenerKind::Cluster);
    assert_eq!(publisher.request(&format!("SPUBLISH {channel} x")), ":1|");
    let message = format!("*3|$8|smessage|${length}|{channel}|$1|x|");
    assert_eq!((owner.pushes(), gateway.pushes()), (message.clone(), message.clone()));
    let mut plain = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(plain.request(&format!("SPUBLISH {channel} x")), ":2|");
    assert_eq!(
        plain.request(&format!("PUBLISH {channel} x")),
        ":0|",
        "ordinary channels are separate from shard channels"
    );
    assert_eq!((owner.pushes(), gateway.pushes()), (message.clone(), message));
    assert_eq!(publisher.request("PUBSUB SHARDCHANNELS"), format!("*1|${length}|{channel}|"));
    assert_eq!(
        publisher.request(&format!("PUBSUB SHARDNUMSUB {channel} a")),
        format!("*4|${length}|{channel}|:1|$1|a|:0|")
    );
    let mut moved: Metadata = fixture::metadata(2);
    moved.epoch = Epoch(moved.epoch.0 + 1);
    moved.table.iter_mut().for_each(|partition| *partition = fixture::held_by(0));
    cluster.publish(&moved);
    assert_eq!(owner.pushes(), format!("*3|$12|sunsubscribe|${length}|{channel}|:0|"));
    assert_eq!(gateway.pushes(), "", "a gateway subscription survives the slot move");
    assert_eq!(owner.request("PING"), "+PONG|");
}

#[test]
fn pubsub_reports_local_subscriptions() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    other.run("SUBSCRIBE ab ac b");
    client.run("HELLO 3");
    client.run("PSUBSCRIBE x* y*");
    client.run("SUBSCRIBE b");
    assert_eq!(client.request("PUBSUB CHANNELS a?"), "*2|$2|ab|$2|ac|");
    assert_eq!(client.request("PUBSUB CHANNELS"), "*3|$2|ab|$2|ac|$1|b|");
    assert_eq!(client.request("PUBSUB NUMSUB b none"), "*4|$1|b|:2|$4|none|:0|");
    assert_eq!(client.request("PUBSUB NUMSUB"), "*0|");
    assert_eq!(client.request("PUBSUB NUMPAT"), ":2|");
    assert!(client.run("CLIENT LIST").contains(" sub=3 psub=0 ssub=0 "));
    assert!(client.run("CLIENT LIST TYPE pubsub").contains(" sub=1 psub=2 ssub=0 "));
    assert!(client.run("PUBSUB HELP").contains("NUMPAT"));
}

#[test]
fn subscriber_that_does_not_read_is_disconnected() {
    let cluster = Cluster::new(1);
    let mut slow = cluster.client(0, ListenerKind::Gateway);
    let mut publisher = cluster.client(0, ListenerKind::Gateway);
    slow.run("SUBSCRIBE a");
    let message = "x".repeat(1 << 20);
    for _ in 0..40 {
        publisher.call(&["PUBLISH", "a", &message]);
    }
    assert_eq!(slow.pushes(), "", "the queued messages are dropped");
    assert!(slow.closed);
    drop(slow);
    assert_eq!(publisher.call(&["PUBLISH", "a", &message]), ":0\r\n");
}

#[test]
fn gateway_reports_subscribers_of_all_nodes() {
    let cluster = Cluster::new(3);
    let mut one = cluster.client(1, ListenerKind::Gateway);
    let mut two = cluster.client(2, ListenerKind::Gateway);
    one.run("SUBSCRIBE a b");
    one.run("PSUBSCRIBE a* x*");
    two.run("SUBSCRIBE a c");
    two.run("PSUBSCRIBE a*");
    two.run("SSUBSCRIBE s");
    cluster.exchange_interests();
    for node in 0..3 {
        let mut requester = cluster.client(node, ListenerKind::Gateway);
        assert_eq!(requester.request("PUBSUB NUMSUB a none c a"), "*8|$1|a|:2|$4|none|:0|$1|c|:1|$1|a|:2|");
        assert_eq!(requester.request("PUBSUB CHANNELS"), "*3|$1|a|$1|b|$1|c|");
        assert_eq!(requester.request("PUBSUB CHANNELS [bc]"), "*2|$1|b|$1|c|");
        assert_eq!(requester.request("PUBSUB NUMPAT"), ":2|", "each pattern is counted once");
        assert_eq!(requester.request("PUBSUB SHARDCHANNELS"), "*1|$1|s|");
        assert_eq!(requester.request("PUBSUB SHARDNUMSUB s"), "*2|$1|s|:1|");
        assert_eq!(requester.request("PUBLISH a m"), ":4|");
    }
    assert_eq!(
        cluster.client(1, ListenerKind::Cluster).request("PUBSUB NUMSUB a c"),
        "*4|$1|a|:1|$1|c|:0|",
        "only local subscribers, as in Redis Cluster"
    );
}
