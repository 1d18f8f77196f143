//! Differences from Redis 7.2, for the command reference: general differences, per-command differences and missing
//! commands.
//!
//! An entry applies to a command, a subcommand, or a container and all its subcommands. Gateway behavior is derived
//! from the command table ([`super::manual::at_gateway`]) and is not repeated here.

use super::{Command, Routing};

/// Differences that affect many commands, as pairs of a heading and its text.
pub const GENERAL: &[(&str, &str)] = &[
    (
        "Two ports",
        "The gateway port behaves like one standalone Redis server with 16 databases and serves the whole \
             cluster. The cluster port is for cluster-aware clients: it has only database 0, requires all keys \
             of a request to be in one slot, and serves only that node's keys.",
    ),
    (
        "Multi-key commands",
        "These commands are atomic, as in Redis, wherever their keys are. In an eventual namespace, a failover can \
         keep a part of one that only sets or deletes evictable values: see dcache help guarantees. The keyspace \
         events of one command are grouped by node.",
    ),
    (
        "Namespaces",
        "A namespace can set a default TTL, a maximum TTL and a memory limit. A write that exceeds the \
             memory limit evicts cached values, or fails with -OOM if none may be evicted.",
    ),
    (
        "Errors",
        "A request for a key whose owner is down fails with -CLUSTERDOWN, on the gateway port too. A write \
             whose reply was lost between nodes fails with -TIMEOUT and may have been applied. For a script or \
             transaction, the connection is closed instead. A write with \
             too few in-sync replicas fails with -NOREPLICAS.",
    ),
    (
        "Limits",
        "A request can have at most 640 MiB and 16,777,216 arguments, each at most 512 MiB. Client output \
             buffers always have a limit, because they count towards the node's memory.",
    ),
    (
        "Keyspace events",
        "Setting notify-keyspace-events on one node applies it to all nodes. Subscribers on any gateway \
             port receive events for the keys of all nodes. Subscribers on a cluster port receive only that \
             node's events, so they must subscribe on every node, as in Redis Cluster.",
    ),
];

const REDIS_7_4: &str = "Added in Redis 7.4.";
const REDIS_8: &str = "Added in Redis 8.";
const VALKEY_8_1: &str = "Added in Valkey 8.1. Applies only to the receiving node, like SLOWLOG.";
const AS_REDIS_SERVER: &str = "Available on a standalone node with a Redis configuration, unless its keys are encrypted at rest. \
         Otherwise use dcache snapshot.";
const OF_NODE: &str = "Applies only to the receiving node, because it describes one process.";
const REPLICAS: &str = "Refused: nodes replicate each other's keys automatically. See dcache cluster init --replicas and \
         dcache cluster failover.";
const PLACED: &str = "Refused: dcache cluster init assigns slots, and dcache rebalance moves them.";
const FLUSH: &str = "ASYNC behaves like SYNC: everything is deleted before the reply is sent.";
const CHANGES: &str = "Replies once all nodes have applied the committed change.";
const MESSAGES: &str = "Receives messages from the whole cluster, whichever node the client is connected to. Each message is \
     delivered once. A subscriber that may have missed one is disconnected.";
const SHARD: &str = "On the cluster port, a shard channel is served by the owner of its slot. On the gateway port, any node \
     serves it.";
const MOVES_DATA: &str = "Fails with -OOM, and changes nothing, if the destination does not fit.";
const PATTERNS: &str =
    "On the cluster port, BY and GET patterns need a hash tag that maps to the same slot as the sorted key.";

/// Per-command differences, sorted by command name.
pub const DIFFERENCES: &[(&str, &str)] = &[
    (
        "acl",
        "Users are cluster-wide and survive restarts. There can be at most 1,000 users, and rules must be valid \
         UTF-8, because they are stored in the cluster metadata. A blocked client gets an error as soon as it loses \
         access to a key that it is waiting for.",
    ),
    ("acl|deluser", CHANGES),
    ("acl|load", "Refused in a cluster, whose members share their users: use dcache user import."),
    (
        "acl|log",
        "Shows only the receiving node's log, because each node groups and numbers its own entries. Denials inside a \
         script are logged on the node that owns the script's keys. dcache user log merges the logs of all nodes.",
    ),
    (
        "acl|save",
        "Writes the file of the receiving node. Without an aclfile it returns OK, because users are always stored.",
    ),
    ("acl|setuser", CHANGES),
    ("asking", "Has no effect, because a slot has exactly one owner at any time."),
    ("auth", "The reply to a wrong password is delayed by 100 ms, to slow down guessing."),
    ("bgrewriteaof", "Takes a checkpoint, which is not in Redis's format. Needs a write log or Redis's save points."),
    ("bgsave", AS_REDIS_SERVER),
    ("client|capa", "Added in Valkey 8. Any capability is accepted, and none affects replies."),
    ("client|id", "IDs are unique in the cluster, and increase on each node."),
    (
        "client|kill",
        "Fails with -TRYAGAIN if a node does not reply. MAXAGE was added in Redis 7.4. TYPE MASTER and TYPE REPLICA \
         match no clients, because nodes do not connect to each other as clients.",
    ),
    (
        "client|list",
        "Omits the clients of a node that does not reply, and also accepts the filters of CLIENT KILL. fd is \
         always -1, and memory fields that have no equivalent in dcache are 0.",
    ),
    (
        "client|maint_notifications",
        "Added in Redis 8. Available only on the cluster port with RESP3. The gateway port treats it as an \
             unknown subcommand.",
    ),
    (
        "client|no-touch",
        "The client's reads also count as neither hits nor misses, because the engine counts these when it records an \
         access.",
    ),
    (
        "client|pause",
        "Lasts at most 24 hours. Requests already in progress between nodes still finish. Keys still expire, because \
         reads and background work delete them regardless of the pause. If a node does not reply, the others stay \
         paused and the reply is -TRYAGAIN. The pause ends when the receiving node stops, and does not cover a node \
         that starts during it. On the cluster port, it pauses only the receiving node.",
    ),
    (
        "client|tracking",
        "Tracks keys on all nodes, whichever node the client is connected to. A client can register up to \
             1,024 prefixes. On the gateway port, the REDIRECT target may be a client of any node; if another node \
             does not have it, tracking is off after the error. With NOLOOP, a key remains \
             tracked after the client's own write. An invalidation caused by a client's own request may arrive \
             before that request's reply. A script on pinned keys of another node tracks its declared keys instead of \
             the keys that it reads, because it runs on that node. If a transaction turns tracking on and then reads \
             keys of other nodes, its reply is followed by an invalidation of all keys.",
    ),
    ("client|unpause", "Covers the same nodes as CLIENT PAUSE, and fails with -TRYAGAIN if one does not reply."),
    (
        "cluster",
        "Available only on the cluster port. The gateway port replies like a Redis server with cluster support \
         disabled.",
    ),
    ("cluster|addslots", PLACED),
    ("cluster|addslotsrange", PLACED),
    ("cluster|bumpepoch", "Refused: the epoch increases automatically when the metadata changes."),
    ("cluster|delslots", PLACED),
    ("cluster|delslotsrange", PLACED),
    ("cluster|failover", "Refused: use dcache cluster failover NODE to switch over a node's partitions."),
    ("cluster|flushslots", PLACED),
    ("cluster|forget", "Refused: use dcache cluster remove NODE or dcache cluster forget NODE."),
    ("cluster|getkeysinslot", "Returns at most 1,048,576 keys, to bound the size of the reply."),
    (
        "cluster|info",
        "The state is ok as long as the node serves requests. Message counters are always 0, because there is no \
         cluster bus.",
    ),
    ("cluster|meet", "Refused: use dcache cluster init or dcache cluster add."),
    ("cluster|myshardid", "Returns the node ID, because every node is its own shard."),
    (
        "cluster|nodes",
        "Every node is listed as a master with the slots that it serves. Replicas are not shown, because many clients \
         fail if one address is both a master and a replica. Ping times are 0, because not all pairs of nodes \
         exchange heartbeats.",
    ),
    ("cluster|replicas", "Always empty, because replicas are not shown to clients."),
    ("cluster|replicate", REPLICAS),
    ("cluster|reset", "Refused: use dcache cluster destroy."),
    ("cluster|saveconfig", "Refused: metadata is saved automatically."),
    ("cluster|set-config-epoch", "Refused: the epoch increases automatically when the metadata changes."),
    ("cluster|setslot", PLACED),
    ("cluster|shards", "Every node is listed as a shard with one master. Replicas are not shown, as in CLUSTER NODES."),
    ("cluster|slaves", "Always empty, like CLUSTER REPLICAS."),
    ("cluster|slots", "Each range lists one node. Replicas are not shown, as in CLUSTER NODES."),
    ("commandlog", VALKEY_8_1),
    ("command|docs", "The history field is omitted, because it describes Redis's releases."),
    ("config|get", "Supports the settings that clients commonly query, and returns the receiving node's values."),
    (
        "config|resetstat",
        "INFO counters are reset. Metrics and reports are not affected, because their counters must never decrease.",
    ),
    ("config|rewrite", "Refused: dcache never modifies a node's configuration file."),
    (
        "config|set",
        "Changes apply to all nodes. The supported settings are maxmemory and maxmemory-policy (for the \
             current database's namespace), requirepass, notify-keyspace-events, acllog-max-len, \
             client-output-buffer-limit, timeout, the COMMANDLOG, SLOWLOG and LATENCY settings, and the size \
             limits for compact collections. A standalone node with a Redis configuration also accepts save, \
             appendonly, appendfsync and stop-writes-on-bgsave-error, until its next start. Tuning parameters such \
             as hz and maxmemory-samples are remembered by the receiving node, \
             and have no effect. For other settings, the error names the dcache command to use.",
    ),
    (
        "copy",
        "Copying between a pinned database and another database fails with -CROSSSLOT unless one node owns both keys, \
         because a request is routed by its keys' slots in the selected database.",
    ),
    (
        "debug",
        "Available only on nodes started with --debug-commands. OBJECT, SET-ACTIVE-EXPIRE and SLEEP are \
         supported.",
    ),
    ("debug|jmap", "Refused: dcache has no equivalent."),
    ("debug|object", "The address and the lru field are always 0."),
    ("delex", "Added in Redis 8.4. A condition requires read permission on the key."),
    ("delifeq", "Added in Valkey 9."),
    ("digest", "Added in Redis 8.4."),
    (
        "dump",
        "The payload can be read by Redis 7.0 and later. Hashes with field TTLs use the Redis 7.4 format. The active \
         time of stream consumers is omitted, because Redis 7.0 could not read it.",
    ),
    (
        "eval",
        "A script is atomic on the keys that it uses, and requests for other slots continue to run. On the \
         gateway port, its keys may be on any node, whether declared or not. A script that meets another one may \
         be undone and restarted, which repeats its redis.log calls. The memory limit is never exceeded: a script \
         with allow-oom starts, but any write that does not fit is rejected.",
    ),
    ("evalsha", "A script loaded on one node can be called on any node."),
    (
        "exec",
        "Atomic across nodes. Commands that need other nodes but no keys, such as PUBLISH and INFO, run after the \
         others, except for PUBLISH beside a script. See dcache help transactions.",
    ),
    ("failover", REPLICAS),
    (
        "fcall",
        "The differences listed for EVAL apply. Each script thread has its own copy of the variables that a library \
         keeps between calls, because threads cannot share a Lua state. Undoing a call does not restore them.",
    ),
    ("flushall", FLUSH),
    ("flushdb", FLUSH),
    (
        "function",
        "Libraries are cluster-wide and survive restarts. A node's libraries are discarded when it joins a cluster. \
         There can be at most 64 libraries with a total size of 2 MiB. Each is limited to 512 KiB and 1,024 \
         functions, and its code must be valid UTF-8, because libraries are stored in the cluster metadata.",
    ),
    ("function|delete", CHANGES),
    ("function|flush", "ASYNC behaves like SYNC: everything is deleted before the reply is sent."),
    (
        "function|kill",
        "Stops every function that has run for more than 20 ms, on all nodes, because several can run at once.",
    ),
    ("function|load", CHANGES),
    ("function|restore", CHANGES),
    (
        "function|stats",
        "Reports the longest-running function on the receiving node, even if other scripts are running at the \
         same time.",
    ),
    (
        "hello",
        "The version is the Redis version that dcache is compatible with, as in INFO, which also reports \
             dcache_version. The role is always master.",
    ),
    ("hexpire", REDIS_7_4),
    ("hexpireat", REDIS_7_4),
    ("hexpiretime", REDIS_7_4),
    ("hgetdel", REDIS_8),
    ("hgetex", REDIS_8),
    ("hpersist", REDIS_7_4),
    ("hpexpire", REDIS_7_4),
    ("hpexpireat", REDIS_7_4),
    ("hpexpiretime", REDIS_7_4),
    ("hpttl", REDIS_7_4),
    ("hscan", "NOVALUES was added in Redis 7.4."),
    ("hsetex", REDIS_8),
    ("httl", REDIS_7_4),
    ("increx", "Added in Redis 8.8."),
    (
        "info",
        "Fields with a Redis equivalent use the Redis name, and other fields have the prefix dcache_. \
             There is an extra section for namespaces. The gateway port reports statistics for the whole \
             cluster, and the cluster port for its own node. Every node appears as a master without replicas.",
    ),
    ("lastsave", "Without a Redis configuration, returns the node's start time."),
    ("latency", OF_NODE),
    ("latency|doctor", "Reports the sample count, mean and maximum of each event. The wording differs from Redis."),
    ("latency|graph", "Draws one horizontal bar per sample, proportional to its latency."),
    ("lease", "Specific to dcache, like the LEASE option of SET. See dcache help invalidation."),
    ("lolwut", "Prints the version without any artwork."),
    ("memory", OF_NODE),
    ("memory|doctor", "Reports used and resident memory. The wording differs from Redis."),
    ("memory|malloc-stats", "Only reports that entries are stored in pages that the node manages itself."),
    ("memory|purge", "Has no effect, because unused memory is released automatically."),
    (
        "memory|stats",
        "Returns a subset of the Redis fields. The overhead of each database is estimated from its key count.",
    ),
    (
        "memory|usage",
        "Returns the bytes that the key counts against its namespace's memory. SAMPLES is validated but ignored.",
    ),
    ("migrate", "Refused: use dcache rebalance or dcache cluster add to move keys between nodes."),
    (
        "monitor",
        "Shows only the commands run by clients of the receiving node, because one connection cannot carry the \
         traffic of every node.",
    ),
    (
        "move",
        "Refused between a pinned database and another database, because the key's slot would change. Use COPY, then \
         delete the original key.",
    ),
    ("msetex", "Added in Redis 8.4 and Valkey 9.1."),
    (
        "multi",
        "A transaction is limited to 1,048,576 commands and 256 MiB in total, because it is held in memory and may be \
         sent to another node.",
    ),
    (
        "object|encoding",
        "A string with a TTL that was modified in place is reported as int or embstr, depending on its value, instead \
         of raw, because the entry does not record the modification.",
    ),
    (
        "object|freq",
        "Returns the access counter of the lfu policy, at most 255, if the key's namespace uses that policy.",
    ),
    (
        "object|idletime",
        "Wraps around to zero after 49 days without an access, because an entry stores the time in 32 bits.",
    ),
    ("object|refcount", "Always 1, because values are never shared."),
    ("persist", "If the namespace has a maximum TTL, the key gets that TTL instead."),
    ("psubscribe", MESSAGES),
    (
        "publish",
        "Returns the number of subscribers in the whole cluster on the gateway port, and the number on the \
             receiving node on the cluster port.",
    ),
    ("pubsub", "On the cluster port, it covers only the receiving node's subscribers, as in Redis Cluster."),
    (
        "randomkey",
        "Every node that has keys is equally likely to be chosen, regardless of how many keys it has, because \
         weighting would need a key count from every node.",
    ),
    (
        "readonly",
        "Works on the cluster port of any node. Sufficiently up-to-date replicas serve reads, and reads \
             that they cannot serve are forwarded.",
    ),
    ("readwrite", "Available only on the cluster port, as in Redis Cluster."),
    ("rename", MOVES_DATA),
    ("renamenx", MOVES_DATA),
    ("replconf", "Supports only the options that redis-cli --rdb sends."),
    ("replicaof", REPLICAS),
    (
        "restore",
        "Reads payloads of Redis 5 to 8 and of Valkey, except for types that dcache does not have, such as those of \
         modules.",
    ),
    (
        "role",
        "Always reports a master without replicas, because every node is a primary for some keys and a replica for \
         others.",
    ),
    ("save", AS_REDIS_SERVER),
    (
        "scan",
        "The gateway scans the slots in order, and the cursor is valid on every gateway. COUNT is limited to \
         10,000 keys per range of slots.",
    ),
    ("script|debug", "Refused: script debugging is not supported, because a paused script would keep its keys locked."),
    ("script|flush", FLUSH),
    (
        "script|kill",
        "Stops every script that has run for more than 20 ms, on all nodes, because several can run at once. Any \
         script that exceeds script-time-max (30 s by default) is stopped, and its writes are undone.",
    ),
    (
        "set",
        "IFEQ was added in Valkey 8.1, and IFNE, IFDEQ and IFDNE in Redis 8.4. They require read permission on \
             the key. LEASE is specific to dcache: if the key has changed in any way since LEASE GET, SET stores \
             nothing and returns nil.",
    ),
    (
        "shutdown",
        "Available on a node with a Redis configuration. Otherwise send SIGTERM, optionally after dcache cluster drain NODE.",
    ),
    ("slaveof", REPLICAS),
    (
        "slowlog",
        "Applies only to the receiving node, because each node numbers its own entries, of which it keeps at most \
         100,000. dcache slowlog merges the logs of all nodes. The duration of a forwarded request includes the round \
         trip to the other node.",
    ),
    ("smove", MOVES_DATA),
    ("sort", PATTERNS),
    ("sort_ro", PATTERNS),
    ("spublish", SHARD),
    ("ssubscribe", SHARD),
    ("subscribe", MESSAGES),
    (
        "swapdb",
        "Refused: the database number is part of every stored, replicated and saved key, and selects its namespace, \
         so a swap would rewrite both databases on all nodes at once.",
    ),
    (
        "sync",
        "Sends redis-cli --rdb one file with the keys of all nodes as of one instant; on the cluster port, with those of \
         that node. No replication stream follows, so Redis cannot be a replica of dcache. If a node fails during the \
         transfer, the connection closes before the end of the file.",
    ),
    ("time", "Returns the median of the nodes' clocks. A node never returns the same microsecond twice."),
    (
        "wait",
        "Counts the other nodes that have received all of the connection's writes. Waits for at most one hour. A \
         script counts as a write to every partition. If a failover may have lost one of the writes, the reply is 0 \
         and the connection is closed.",
    ),
    (
        "waitaof",
        "In a cluster, the first number is 1 once all primaries have synced the connection's writes, and the second counts \
         replicas as WAIT does. In a transaction, both may be 0 there. It fails if the connection has written to \
         a namespace that has no write log.",
    ),
    (
        "watch",
        "At most 65,536 keys can be watched. Changes to a stream's groups and consumers count as changes to the key. \
         If a watched key gets a new primary, the transaction is aborted even if none of its keys changed, because \
         only the old primary counted the writes. Retry it as after any other conflict.",
    ),
    ("xackdel", "Added in Redis 8.2."),
    ("xadd", "KEEPREF, DELREF and ACKED were added in Redis 8.2. IDMP and IDMPAUTO are not supported."),
    ("xdelex", "Added in Redis 8.2."),
    ("xinfo|stream", "There is no radix tree, so radix-tree-nodes is always radix-tree-keys plus one."),
    (
        "xreadgroup",
        "A read that returns no entries is not replicated, so the consumer's idle time may be higher after a \
         failover. CLAIM was added in Redis 8.4. It scans the group's pending entries, and returns equally idle ones \
         in ID order. A blocked client looks for idle entries at intervals of a tenth of min-idle-time, between 50 ms \
         and 1 s.",
    ),
    ("xtrim", "KEEPREF, DELREF and ACKED were added in Redis 8.2."),
];

/// Redis 7.2 commands that dcache does not implement, sorted by name, each with the reason or an alternative.
pub const ABSENT: &[(&str, &str)] = &[
    (
        "cluster|count-failure-reports",
        "There is no gossip protocol. Use dcache cluster status to see which nodes are down.",
    ),
    ("cluster|links", "There is no cluster bus. Use dcache stats or the metrics to inspect peer connections."),
    ("module|load", "Modules are not supported."),
    ("module|loadex", "Modules are not supported."),
    ("module|unload", "Modules are not supported."),
    ("pfdebug", "Only used for testing Redis itself."),
    ("pfselftest", "Only used for testing Redis itself."),
    ("psync", "Nodes replicate with their own protocol, so Redis and dcache cannot be replicas of each other."),
    ("restore-asking", "Nodes move keys with their own protocol. Use dcache rebalance."),
];

/// Returns the differences that apply to a command: first its container's, then its own.
pub fn of(command: &Command) -> impl Iterator<Item = &'static str> + use<> {
    let names = [command.container(), Some(command.name)];
    names.into_iter().flatten().filter_map(|name| text_of(DIFFERENCES, name))
}

/// Returns `true` if the command differs from Redis, or may behave differently on a gateway when its keys are on
/// several nodes.
pub fn is_different(command: &Command) -> bool {
    let is_spread = matches!(command.routing, Routing::Split(_) | Routing::SameSlot | Routing::Everywhere(_));
    is_spread || of(command).next().is_some()
}

/// Returns the reason that a Redis command is not implemented, or `None` if it is not listed in [`ABSENT`].
pub fn why_absent(name: &str) -> Option<&'static str> {
    text_of(ABSENT, name)
}

fn text_of(rows: &'static [(&str, &str)], name: &str) -> Option<&'static str> {
    let found = rows.binary_search_by_key(&name, |(of, _)| of);
    found.ok().and_then(|at| rows.get(at)).map(|(_, text)| *text)
}

#[cfg(test)]
mod tests;
