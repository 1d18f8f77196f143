//! Handlers for cluster-aware clients: the topology in Redis Cluster's format, and the keys in a slot.
//!
//! The replies use Redis's terms ("shard", "master", "replica") because clients require them. Every node is shown as a
//! master with the slots that it is primary for. Replicas are never shown, because many clients break if one address is
//! a master for some slots and a replica for others. A node that is down keeps its slots in these replies, because
//! clients such as Jedis reject a slot table with gaps.
//!
//! The replies to `SLOTS`, `SHARDS` and `NODES` are encoded once per view ([`dcache_state::view::topology`]), using
//! only the metadata. All nodes therefore return the same bytes within an epoch, apart from the `myself` flag in
//! `NODES`. This matters because some clients compare the replies of several nodes.
//!
//! Subcommands that would change the cluster return an error that names the equivalent `dcache` command. The gateway
//! port presents a standalone server and rejects all of these commands.

use super::CommandContext;
use dcache_keyspace::{help, number};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::{Epoch, NodeId, SLOTS, Slot, SlotRange, slot_of};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::view::{Owner, ViewNode};
use std::fmt::Write;

/// Maximum number of keys that `CLUSTER GETKEYSINSLOT` returns, regardless of the requested count.
const KEYS_MAX: usize = 1 << 20;

/// Encodes the reply to `CLUSTER SLOTS`: one entry per slot range, in slot order.
fn encode_slots(nodes: &[ViewNode], reply: &mut Reply<'_>) {
    let mut ranges: Vec<(SlotRange, &ViewNode)> =
        nodes.iter().flat_map(|node| node.slots.iter().map(move |range| (*range, node))).collect();
    ranges.sort_by_key(|(range, _)| *range);
    reply.array(ranges.len());
    for (range, node) in ranges {
        reply.array(3);
        reply.integer(i64::from(range.first.number()));
        reply.integer(i64::from(range.last.number()));
        reply.array(4);
        reply.bulk(node.host.as_bytes());
        reply.integer(i64::from(node.port));
        reply.bulk(node.id.redis_id().as_bytes());
        reply.map(0);
    }
}

/// Encodes the reply to `CLUSTER SHARDS`: one entry per node that has slots, in node ID order.
fn encode_shards(nodes: &[ViewNode], reply: &mut Reply<'_>) {
    let with_slots = || nodes.iter().filter(|node| !node.slots.is_empty());
    reply.array(with_slots().count());
    for node in with_slots() {
        reply.map(2);
        reply.bulk(b"slots");
        reply.array(node.slots.len() * 2);
        for range in &node.slots {
            reply.integer(i64::from(range.first.number()));
            reply.integer(i64::from(range.last.number()));
        }
        reply.bulk(b"nodes");
        reply.array(1);
        encode_shard_node(node, reply);
    }
}

fn encode_shard_node(node: &ViewNode, reply: &mut Reply<'_>) {
    let text = |reply: &mut Reply<'_>, name: &str, value: &str| {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    };
    let number = |reply: &mut Reply<'_>, name: &str, value: i64| {
        reply.bulk(name.as_bytes());
        reply.integer(value);
    };
    let named = is_hostname(&node.host);
    reply.map(if named { 8 } else { 7 });
    text(reply, "id", &node.id.redis_id());
    number(reply, "port", i64::from(node.port));
    text(reply, "ip", &node.host);
    text(reply, "endpoint", &node.host);
    if named {
        text(reply, "hostname", &node.host);
    }
    text(reply, "role", "master");
    number(reply, "replication-offset", 0);
    text(reply, "health", if node.is_up { "online" } else { "fail" });
}

/// Formats one line of `CLUSTER NODES`. Ping times are always 0, because not every pair of nodes exchanges heartbeats.
fn node_line(node: &ViewNode, epoch: Epoch, me: NodeId) -> String {
    let hostname = if is_hostname(&node.host) { format!(",{}", node.host) } else { String::new() };
    let myself = if node.id == me { "myself," } else { "" };
    let (fail, link) = if node.is_up || node.id == me { ("", "connected") } else { (",fail", "disconnected") };
    let mut line = format!(
        "{} {}:{}@{}{hostname} {myself}master{fail} - 0 0 {epoch} {link}",
        node.id.redis_id(),
        node.host,
        node.port,
        node.peers_port,
    );
    for range in &node.slots {
        write!(line, " {range}").expect("writing to a String cannot fail");
    }
    line.push('\n');
    line
}

fn is_hostname(host: &str) -> bool {
    host.parse::<std::net::IpAddr>().is_err()
}

/// Returns an error on the gateway and memcached listeners, which present a standalone server.
fn require_cluster(context: &CommandContext<'_>) -> Result<(), WireError> {
    match context.listener_kind {
        ListenerKind::Gateway | ListenerKind::Memcached => {
            Err(WireError::Other("ERR This instance has cluster support disabled".into()))
        }
        ListenerKind::Cluster | ListenerKind::Peer => Ok(()),
    }
}

/// Performs the [`require_cluster`] check, and also returns an error until the node has received the cluster metadata.
/// Otherwise a client would conclude that the cluster has no slots.
fn require_topology(context: &CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    match context.view.nodes() {
        [] => Err(WireError::Other("LOADING dcache does not know its cluster yet".into())),
        _ => Ok(()),
    }
}

pub fn cluster_slots(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_topology(context)?;
    let view = context.view;
    context.reply.raw(view.topology.slots.of(context.reply.version(), |reply| encode_slots(view.nodes(), reply)));
    Ok(())
}

pub fn cluster_shards(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_topology(context)?;
    let view = context.view;
    context.reply.raw(view.topology.shards.of(context.reply.version(), |reply| encode_shards(view.nodes(), reply)));
    Ok(())
}

pub fn cluster_nodes(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_topology(context)?;
    let view = context.view;
    let lines = || view.nodes().iter().map(|node| node_line(node, view.epoch(), view.me)).collect();
    context.reply.verbatim("txt", view.topology.nodes.get_or_init(lines));
    Ok(())
}

/// Handles `CLUSTER INFO`. The state is `ok` as long as any slot is served, as in Redis with
/// `cluster-require-full-coverage no`.
pub fn cluster_info(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    let view = context.view;
    let count = |node: &ViewNode| node.slots.iter().map(SlotRange::len).sum::<usize>();
    let assigned: usize = view.nodes().iter().map(count).sum();
    let served = usize::from(view.slots_served());
    let state = if served > 0 { "ok" } else { "fail" };
    let size = view.nodes().iter().filter(|node| !node.slots.is_empty()).count();
    let text = format!(
        "cluster_state:{state}\r\n\
         cluster_slots_assigned:{assigned}\r\n\
         cluster_slots_ok:{served}\r\n\
         cluster_slots_pfail:0\r\n\
         cluster_slots_fail:{}\r\n\
         cluster_known_nodes:{}\r\n\
         cluster_size:{size}\r\n\
         cluster_current_epoch:{epoch}\r\n\
         cluster_my_epoch:{epoch}\r\n\
         cluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\n\
         total_cluster_links_buffer_limit_exceeded:0\r\n",
        assigned - served,
        view.nodes().len(),
        epoch = view.epoch(),
    );
    context.reply.verbatim("txt", &text);
    Ok(())
}

pub fn cluster_myid(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    context.reply.bulk(context.view.me.redis_id().as_bytes());
    Ok(())
}

/// Handles `CLUSTER MYSHARDID`. Every node is its own shard, so the shard ID is the node ID.
pub fn cluster_myshardid(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    cluster_myid(context)
}

pub fn cluster_keyslot(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    context.reply.integer(i64::from(slot_of(context.arg(2)).number()));
    Ok(())
}

pub fn cluster_countkeysinslot(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    let slot = slot_arg(context.arg(2), "Invalid slot")?;
    let count = match context.view.is_mine(slot) {
        true if context.node.hides_tagged() => return Err(WireError::NoLease),
        true if context.client.access.database_limits.is_some() => keys_shown(context, slot, KEYS_MAX).len() as u64,
        true => context.node.engine().count_in_slot(slot.number(), 0),
        false => 0,
    };
    context.reply.integer(i64::try_from(count).unwrap_or(i64::MAX));
    Ok(())
}

pub fn cluster_getkeysinslot(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    let slot = slot_arg(context.arg(2), "Invalid slot or number of keys")?;
    let most = number::parse_integer(context.arg(3)).ok_or(WireError::NotInteger)?;
    let most = usize::try_from(most).map_err(|_| WireError::Other("ERR Invalid slot or number of keys".into()))?;
    let keys = match context.view.owner(slot) {
        Owner::Me if context.node.hides_tagged() => return Err(WireError::NoLease),
        Owner::Me => keys_shown(context, slot, most.min(KEYS_MAX)),
        Owner::Other(_) | Owner::Down(_) | Owner::Unassigned => Vec::new(),
    };
    context.reply.array(keys.len());
    for key in &keys {
        context.reply.bulk(key);
    }
    Ok(())
}

/// Returns up to `most` of the keys in `slot` that the client's user is allowed to see.
fn keys_shown(context: &mut CommandContext<'_>, slot: Slot, most: usize) -> Vec<Vec<u8>> {
    let keys = context.keys();
    let shown = keys.shown();
    let visited = if shown.is_everything() { most } else { KEYS_MAX };
    let mut found = keys.keyspace.engine.keys_in_slot(slot.number(), 0, visited, keys.now_ms);
    found.retain(|key| shown.has(key));
    found.truncate(most);
    found
}

fn slot_arg(arg: &[u8], error: &str) -> Result<Slot, WireError> {
    let number = number::parse_integer(arg).ok_or(WireError::NotInteger)?;
    let slot = u16::try_from(number).ok().filter(|n| *n < SLOTS).and_then(Slot::new);
    slot.ok_or_else(|| WireError::Other(format!("ERR {error}")))
}

/// Handles `CLUSTER REPLICAS` and `CLUSTER SLAVES`. The list is always empty, because replicas are not shown to
/// clients. An unknown node ID is an error.
pub fn cluster_replicas(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    let id = String::from_utf8_lossy(context.arg(2)).into_owned();
    if !context.view.nodes().iter().any(|node| node.id.redis_id() == id) {
        return Err(WireError::Other(format!("ERR Unknown node {id}")));
    }
    context.reply.array(0);
    Ok(())
}

/// Rejects `CLUSTER MEET`, `ADDSLOTS`, `SETSLOT` and the other commands that change the cluster. The error names the
/// `dcache` command to use.
pub fn cluster_operator(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let name = String::from_utf8_lossy(context.arg(0)).to_ascii_uppercase();
    if name != "CLUSTER" {
        return Err(WireError::UseVerb { what: name, verb: STATUS_COMMAND });
    }
    require_cluster(context)?;
    let subcommand = String::from_utf8_lossy(context.arg(1)).to_ascii_uppercase();
    let verb = OPERATOR_VERBS.iter().find(|(name, _)| *name == subcommand).map_or(STATUS_COMMAND, |(_, verb)| verb);
    Err(WireError::UseVerb { what: format!("CLUSTER {subcommand}"), verb })
}

const STATUS_COMMAND: &str = "dcache cluster status";

/// The `dcache` command to suggest for each rejected `CLUSTER` subcommand.
const OPERATOR_VERBS: &[(&str, &str)] = &[
    ("ADDSLOTS", "dcache cluster init (it assigns all slots; see dcache cluster status -o wide)"),
    ("ADDSLOTSRANGE", "dcache cluster init (it assigns all slots; see dcache cluster status -o wide)"),
    ("BUMPEPOCH", "dcache cluster status (the epoch increases automatically)"),
    ("DELSLOTS", "dcache cluster init (it assigns all slots; see dcache cluster status -o wide)"),
    ("DELSLOTSRANGE", "dcache cluster init (it assigns all slots; see dcache cluster status -o wide)"),
    ("FAILOVER", "dcache cluster status"),
    ("FLUSHSLOTS", "dcache cluster init (it assigns all slots; see dcache cluster status -o wide)"),
    ("FORGET", "dcache cluster status"),
    ("MEET", "dcache cluster init -f cluster.yaml"),
    ("REPLICATE", "dcache cluster init -f cluster.yaml"),
    ("RESET", "dcache cluster destroy"),
    ("SAVECONFIG", "dcache cluster status (metadata is saved automatically)"),
    ("SET-CONFIG-EPOCH", "dcache cluster status (the epoch increases automatically)"),
    ("SETSLOT", "dcache cluster status -o wide"),
];

pub fn cluster_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    help::of(
        &mut context.reply,
        "CLUSTER",
        &[
            ("COUNTKEYSINSLOT <slot>", "Return the number of keys in <slot>."),
            ("GETKEYSINSLOT <slot> <count>", "Return key names stored by current node in a slot."),
            ("INFO", "Return information about the cluster."),
            ("KEYSLOT <key>", "Return the hash slot for <key>."),
            ("MYID", "Return the node id."),
            ("MYSHARDID", "Return the node's shard id."),
            ("NODES", "Return cluster configuration seen by node. Output format:"),
            ("REPLICAS <node-id>", "Return <node-id> replicas."),
            ("SLOTS", "Return information about slots range mappings."),
            ("SHARDS", "Return information about slot range mappings and the nodes associated with them."),
        ],
    );
    Ok(())
}

/// Handles `ASKING`, which clients send during a Redis slot migration. It has no effect, because a slot always has
/// exactly one owner.
pub fn asking(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    context.reply.ok();
    Ok(())
}

/// Handles `READONLY`, which lets sufficiently up-to-date local replicas serve the client's reads. Reads that they
/// cannot serve are forwarded.
pub fn readonly(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    context.client.reads_replicas = true;
    context.reply.ok();
    Ok(())
}

pub fn readwrite(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    require_cluster(context)?;
    context.client.reads_replicas = false;
    context.reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::ReplyOutcome;
    use crate::session::Step;
    use crate::tests::fixture::{self, Cluster, id, key_of};
    use dcache_protocol::NodeState;
    use dcache_protocol::resp::parse::Limits;
    use dcache_protocol::resp::value::{Value, encode_request, parse_value};
    use dcache_state::sub_request::ForwardError;
    use dcache_state::view::HANDING_OVER;
    use std::sync::Arc;

    fn value_of(reply: &str) -> Value {
        parse_value(reply.as_bytes(), &Limits::default()).expect("a reply").expect("a complete reply").0
    }

    fn array_of(value: &Value) -> &[Value] {
        value.as_slice().expect("an array")
    }

    fn with_second_down() -> dcache_cluster::metadata::Metadata {
        let mut metadata = fixture::metadata(3);
        metadata.nodes.get_mut(&id(1)).expect("a member").state = NodeState::Down;
        metadata
    }

    #[test]
    fn cluster_slots_matches_redis() {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        let node = |number: usize, map: &str| {
            format!("*4\r\n$8\r\n10.0.0.{}\r\n:7400\r\n$40\r\n{}\r\n{map}\r\n", number + 1, id(number).redis_id())
        };
        let expected =
            |map: &str| format!("*2\r\n*3\r\n:0\r\n:8191\r\n{}*3\r\n:8192\r\n:16383\r\n{}", node(0, map), node(1, map));
        assert_eq!(client.run("CLUSTER SLOTS"), expected("*0"));
        client.run("HELLO 3");
        assert_eq!(client.run("CLUSTER SLOTS"), expected("%0"));
    }

    #[test]
    fn cluster_shards_matches_redis() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        let expected = |outer: &str, inner: &str| {
            format!(
                "*1\r\n{outer}\r\n$5\r\nslots\r\n*2\r\n:0\r\n:16383\r\n$5\r\nnodes\r\n*1\r\n{inner}\r\n\
                 $2\r\nid\r\n$40\r\n{}\r\n$4\r\nport\r\n:7400\r\n$2\r\nip\r\n$8\r\n10.0.0.1\r\n$8\r\nendpoint\r\n$8\r\n10.0.0.1\r\n\
                 $4\r\nrole\r\n$6\r\nmaster\r\n$18\r\nreplication-offset\r\n:0\r\n$6\r\nhealth\r\n$6\r\nonline\r\n",
                id(0).redis_id()
            )
        };
        assert_eq!(client.run("CLUSTER SHARDS"), expected("*4", "*14"));
        client.run("HELLO 3");
        assert_eq!(client.run("CLUSTER SHARDS"), expected("%2", "%7"));
    }

    #[test]
    fn topology_is_complete_and_identical_on_all_nodes() {
        let cluster = Cluster::new(3);
        for metadata in [fixture::metadata(3), with_second_down()] {
            cluster.publish(&metadata);
            for line in ["CLUSTER SLOTS", "CLUSTER SHARDS"] {
                for hello in ["HELLO 2", "HELLO 3"] {
                    let text: Vec<String> = (0..3)
                        .map(|number| {
                            let mut client = cluster.client(number, ListenerKind::Cluster);
                            client.run(hello);
                            client.run(line)
                        })
                        .collect();
                    assert!(text.iter().all(|reply| *reply == text[0]), "{line} {hello}");
                }
            }
            let slots = value_of(&cluster.client(1, ListenerKind::Cluster).run("CLUSTER SLOTS"));
            let mut next = 0;
            for entry in array_of(&slots) {
                let entry = array_of(entry);
                assert_eq!(entry[0].as_integer(), Some(next));
                next = entry[1].as_integer().expect("last slot") + 1;
                assert_eq!(entry.len(), 3, "one node per range");
            }
            assert_eq!(next, 16384);
        }
    }

    #[test]
    fn cluster_nodes_lists_masters_and_marks_myself() {
        let cluster = Cluster::new(3);
        let mut metadata = with_second_down();
        let mut idle = fixture::record(3);
        idle.addresses.cluster = "cache-4.example:7400".into();
        metadata.nodes.insert(idle.id, idle);
        cluster.publish(&metadata);
        let lines = |number: usize| {
            let reply = cluster.client(number, ListenerKind::Cluster).run("CLUSTER NODES");
            let text = value_of(&reply).as_bytes().expect("text").to_vec();
            String::from_utf8(text).expect("text").lines().map(String::from).collect::<Vec<String>>()
        };
        let expected = |me: usize| {
            let line = |number: usize, flags: &str, link: &str, slots: &str| {
                let myself = if number == me { "myself," } else { "" };
                let address = format!("10.0.0.{}:7400@7402", number + 1);
                format!("{} {address} {myself}{flags} - 0 0 5 {link}{slots}", id(number).redis_id())
            };
            vec![
                line(0, "master", "connected", " 0-6143"),
                line(1, "master,fail", "disconnected", " 6144-11263"),
                line(2, "master", "connected", " 11264-16383"),
                format!("{} cache-4.example:7400@7402,cache-4.example master - 0 0 5 connected", id(3).redis_id()),
            ]
        };
        assert_eq!(lines(0), expected(0));
        assert_eq!(lines(2), expected(2));
        let slots = cluster.client(0, ListenerKind::Cluster).run("CLUSTER SLOTS");
        let shards = cluster.client(0, ListenerKind::Cluster).run("CLUSTER SHARDS");
        assert!(
            !slots.contains("cache-4") && !shards.contains("cache-4"),
            "nodes without slots appear only in CLUSTER NODES"
        );
        assert!(shards.contains("$6\r\nhealth\r\n$4\r\nfail\r\n"));
    }

    #[test]
    fn cluster_info_reports_served_slots() {
        let cluster = Cluster::new(3);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        let head = |reply: String| reply.lines().skip(1).take(9).map(String::from).collect::<Vec<String>>();
        let expected = |served: u32| {
            [
                "cluster_state:ok".to_string(),
                "cluster_slots_assigned:16384".into(),
                format!("cluster_slots_ok:{served}"),
                "cluster_slots_pfail:0".into(),
                format!("cluster_slots_fail:{}", 16384 - served),
                "cluster_known_nodes:3".into(),
                "cluster_size:3".into(),
                "cluster_current_epoch:5".into(),
                "cluster_my_epoch:5".into(),
            ]
        };
        assert_eq!(head(client.run("CLUSTER INFO")), expected(16384));
        cluster.publish(&with_second_down());
        assert_eq!(head(client.run("CLUSTER INFO")), expected(16384 - 5120));
        cluster.nodes[0].publish(Arc::new(dcache_cluster::metadata::Metadata::empty()), None);
        assert!(client.run("CLUSTER INFO").contains("cluster_state:fail\r\ncluster_slots_assigned:0\r\n"));
    }

    #[test]
    fn node_without_metadata_replies_loading() {
        let cluster = Cluster::new(2);
        cluster.nodes[0].publish(Arc::new(dcache_cluster::metadata::Metadata::empty()), None);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        for line in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"] {
            assert_eq!(client.run(line), "-LOADING dcache does not know its cluster yet\r\n");
        }
    }

    #[test]
    fn remote_keys_are_redirected() {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        let [mine, other] = [0, 1].map(|number| key_of(number, 2, 0));
        assert_eq!(client.call(&["SET", &mine, "v"]), "+OK\r\n");
        let slot = slot_of(other.as_bytes());
        assert_eq!(client.call(&["SET", &other, "v"]), format!("-MOVED {slot} 10.0.0.2:7400\r\n"));
        let cross = "-CROSSSLOT Keys in request don't hash to the same slot\r\n";
        assert_eq!(client.call(&["MGET", &mine, &other]), cross);
        assert_eq!(client.call(&["DEL", &mine, &key_of(0, 2, 1)]), cross, "even if one node has both");
        let tagged = format!("{{{mine}}}.2");
        assert_eq!(client.call(&["MGET", &mine, &tagged]), "*2\r\n$1\r\nv\r\n$-1\r\n");
        assert_eq!(client.call(&["DBSIZE"]), ":1\r\n");
        assert_eq!(cluster.carried.get(), 0, "the cluster port does not forward these requests");
        assert_eq!(client.node.stats().errors().get("MOVED"), Some(&1));
    }

    /// Returns metadata in which node 1 owns every partition.
    fn all_moved() -> Arc<dcache_cluster::metadata::Metadata> {
        let mut metadata = fixture::metadata(2);
        metadata.epoch = Epoch(metadata.epoch.0 + 1);
        metadata.table.iter_mut().for_each(|partition| *partition = fixture::held_by(1));
        Arc::new(metadata)
    }

    /// The old owner may learn of a switchover first. If it replied with `MOVED`, the two nodes would redirect to each
    /// other, and clients give up after 5 to 16 redirections.
    #[test]
    fn old_owner_forwards_requests_after_switchover() {
        let cluster = Cluster::new(2);
        let key = key_of(0, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        fixture::lease_for(&client.node, HANDING_OVER * 3);
        fixture::pass(HANDING_OVER);
        client.node.publish(all_moved(), None);
        let mut request = Vec::new();
        encode_request(&[&b"SET"[..], key.as_bytes(), b"v"], &mut request);
        let step = client.session.advance(&client.node, &request, &mut Vec::new()).step;
        let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
        let early = vec![cluster.carry(&pending_reply.sub_requests[0])];
        assert_eq!(early, [Err(ForwardError::NotOwner)]);
        let mut reply = Vec::new();
        let ReplyOutcome::Again(again) = pending_reply.finish(&client.node, early, &mut reply) else {
            panic!("{reply:?}")
        };
        cluster.nodes[1].publish(all_moved(), None);
        cluster.finish(&client.node, again, &mut reply);
        assert_eq!(reply, b"+OK\r\n");
        assert_eq!(client.call(&["GET", &key]), "$1\r\nv\r\n");
        fixture::pass(HANDING_OVER);
        let slot = slot_of(key.as_bytes());
        assert_eq!(
            client.call(&["GET", &key]),
            format!("-MOVED {slot} 10.0.0.2:7400\r\n"),
            "the node redirects once the forwarding period is over"
        );
    }

    #[test]
    fn switchover_soon_after_startup_also_forwards() {
        let cluster = Cluster::new(2);
        let key = key_of(0, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        fixture::lease_for(&client.node, HANDING_OVER);
        client.node.publish(all_moved(), None);
        let mut request = Vec::new();
        encode_request(&[&b"SET"[..], key.as_bytes(), b"v"], &mut request);
        let step = client.session.advance(&client.node, &request, &mut Vec::new()).step;
        assert!(matches!(step, Step::Forward(_)), "{step:?}");
    }

    /// A write that sat in the socket of a stalled node must not run long after its client gave up.
    #[test]
    fn stalled_node_does_not_forward_after_failover() {
        let cluster = Cluster::new(2);
        let key = key_of(0, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        fixture::lease_for(&client.node, HANDING_OVER);
        fixture::pass(HANDING_OVER * 3);
        fixture::lease_for(&client.node, HANDING_OVER);
        cluster.publish(&all_moved());
        let slot = slot_of(key.as_bytes());
        assert_eq!(client.call(&["SET", &key, "v"]), format!("-MOVED {slot} 10.0.0.2:7400\r\n"));
    }

    /// Returns metadata for `epoch`. If `has_replicas` is set, node 0's partitions get a replica on node 1.
    fn of_epoch(epoch: u64, has_replicas: bool) -> dcache_cluster::metadata::Metadata {
        let mut metadata = fixture::metadata(2);
        metadata.epoch = Epoch(epoch);
        for partition in metadata.table.iter_mut().filter(|partition| has_replicas && partition.holder() == Some(id(0)))
        {
            partition.replicas.push(id(1));
        }
        metadata
    }

    /// Sends a request, asserts that it gets no immediate reply, and returns the session's next step.
    fn step_of(client: &mut fixture::Caller<'_>, args: &[&str]) -> Step {
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        encode_request(args, &mut request);
        let step = client.session.advance(&client.node, &request, &mut reply).step;
        assert_eq!(String::from_utf8_lossy(&reply), "");
        step
    }

    /// The wait of an earlier request that was eventually forwarded must not count against a later request.
    #[test]
    fn paused_request_gets_its_full_timeout() {
        let cluster = Cluster::new(2);
        let key = key_of(0, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let without_lease = |client: &mut fixture::Caller<'_>| {
            let step = step_of(client, &["SET", &key, "v"]);
            assert!(matches!(step, Step::Pause), "{step:?}");
        };
        cluster.publish(&of_epoch(6, true));
        without_lease(&mut client);
        let elsewhere = dcache_cluster::metadata::Metadata { epoch: Epoch(7), ..(*all_moved()).clone() };
        cluster.publish(&elsewhere);
        assert_eq!(client.call(&["SET", &key, "v"]), "+OK\r\n", "the request is forwarded");
        fixture::pass(client.node.failure_timeout().gateway_retry() * 2);
        cluster.publish(&of_epoch(8, false));
        cluster.publish(&of_epoch(9, true));
        without_lease(&mut client);
    }

    /// A demoted node may discard its unreplicated keys before it starts routing to the new primary. A local read in
    /// that window would return a false miss.
    #[test]
    fn demoted_primary_does_not_serve_reads() {
        let cluster = Cluster::new(2);
        let key = key_of(0, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        fixture::lease_for(&client.node, HANDING_OVER);
        cluster.publish(&of_epoch(6, true));
        assert_eq!(client.call(&["GET", &key]), "$-1\r\n");
        let next = dcache_state::view::View::new(all_moved(), None, fixture::member(0), &Default::default(), None);
        client.node.replicator().configure_replication(&next);
        let step = step_of(&mut client, &["GET", &key]);
        assert!(matches!(step, Step::Pause), "{step:?}");
        cluster.publish(&dcache_cluster::metadata::Metadata { epoch: Epoch(7), ..(*all_moved()).clone() });
        assert_eq!(cluster.client(1, ListenerKind::Cluster).call(&["SET", &key, "v"]), "+OK\r\n");
        assert_eq!(client.call(&["GET", &key]), "$1\r\nv\r\n", "served by the new primary");
    }

    #[test]
    fn keys_in_slot_are_counted_and_listed() {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        let key = key_of(0, 2, 0);
        let slot = slot_of(key.as_bytes());
        client.call(&["SET", &key, "v"]);
        client.call(&["SET", &format!("{{{key}}}2"), "v"]);
        assert_eq!(client.call(&["CLUSTER", "KEYSLOT", &key]), format!(":{slot}\r\n"));
        assert_eq!(client.run(&format!("CLUSTER COUNTKEYSINSLOT {slot}")), ":2\r\n");
        assert_eq!(array_of(&value_of(&client.run(&format!("CLUSTER GETKEYSINSLOT {slot} 10")))).len(), 2);
        assert_eq!(array_of(&value_of(&client.run(&format!("CLUSTER GETKEYSINSLOT {slot} 1")))).len(), 1);
        assert_eq!(client.run("CLUSTER COUNTKEYSINSLOT 16384"), "-ERR Invalid slot\r\n");
        assert_eq!(client.run("CLUSTER COUNTKEYSINSLOT x"), "-ERR value is not an integer or out of range\r\n");
        assert_eq!(client.run("CLUSTER GETKEYSINSLOT 0 -1"), "-ERR Invalid slot or number of keys\r\n");
        assert_eq!(client.run("CLUSTER GETKEYSINSLOT -1 1"), "-ERR Invalid slot or number of keys\r\n");
    }

    #[test]
    fn node_ids_have_forty_digits() {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(1, ListenerKind::Cluster);
        assert_eq!(client.run("CLUSTER MYID"), format!("$40\r\n{}\r\n", id(1).redis_id()));
        assert_eq!(client.run("CLUSTER MYSHARDID"), format!("$40\r\n{}\r\n", id(1).redis_id()));
        assert_eq!(client.run(&format!("CLUSTER REPLICAS {}", id(0).redis_id())), "*0\r\n");
        assert_eq!(client.run(&format!("CLUSTER SLAVES {}", id(0).redis_id())), "*0\r\n");
        assert_eq!(client.run("CLUSTER REPLICAS nobody"), "-ERR Unknown node nobody\r\n");
        assert_eq!(client.run("CLUSTER BOGUS"), "-ERR unknown subcommand 'BOGUS'. Try CLUSTER HELP.\r\n");
        assert!(client.run("CLUSTER HELP").starts_with("*"));
    }

    #[test]
    fn rejected_subcommands_name_the_dcache_command() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        assert_eq!(
            client.run("CLUSTER MEET 10.0.0.9 7400"),
            "-ERR CLUSTER MEET is not available to clients in dcache; use: dcache cluster init -f \
                 cluster.yaml\r\n"
        );
        for line in [
            "ADDSLOTS 1",
            "ADDSLOTSRANGE 1 2",
            "BUMPEPOCH",
            "DELSLOTS 1",
            "DELSLOTSRANGE 1 2",
            "FAILOVER",
            "FLUSHSLOTS",
            "FORGET x",
            "REPLICATE x",
            "RESET",
            "SAVECONFIG",
            "SET-CONFIG-EPOCH 1",
            "SETSLOT 1 NODE x",
        ] {
            let name = line.split(' ').next().expect("a word");
            let reply = client.run(&format!("cluster {line}"));
            assert!(
                reply.starts_with(&format!("-ERR CLUSTER {name} is not available to clients in dcache; use: dcache ")),
                "{reply}"
            );
            assert!(OPERATOR_VERBS.iter().any(|(known, _)| *known == name), "{name}");
        }
    }

    #[test]
    fn gateway_port_rejects_cluster_commands() {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        for line in [
            "CLUSTER SLOTS",
            "CLUSTER SHARDS",
            "CLUSTER NODES",
            "CLUSTER INFO",
            "CLUSTER MYID",
            "CLUSTER KEYSLOT k",
            "CLUSTER MEET a 1",
            "CLUSTER COUNTKEYSINSLOT 1",
            "CLUSTER GETKEYSINSLOT 1 1",
            "READONLY",
            "READWRITE",
            "ASKING",
        ] {
            assert_eq!(client.run(line), "-ERR This instance has cluster support disabled\r\n", "{line}");
        }
        let mut client = cluster.client(0, ListenerKind::Cluster);
        for line in ["READONLY", "READWRITE", "ASKING"] {
            assert_eq!(client.run(line), "+OK\r\n");
        }
    }
}
