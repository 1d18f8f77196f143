//! The templates from which commands are generated, and the commands that are left out.
//!
//! | token | meaning |
//! |---|---|
//! | `$K`, `$k` | a key of the template's family; any key |
//! | `$v` | a new value |
//! | `$m`, `$n`, `$i` | one of a few members; a small positive number; a small index |
//! | `$I`, `$P` | many integers; as many pairs of an integer and itself |
//! | `$t`, `$e`, `$c` | a TTL in milliseconds; a new stream ID; a channel |
//! | `$x` | the expiry of a memcached item, in seconds |
//! | `$b` | the timeout of a blocking command, in seconds. `$B` is the same in milliseconds |
//! | `A\|B,C\|` | either `A`, or `B C`, or nothing |

use dcache_commands::{COMMANDS, lookup};
use std::collections::BTreeSet;

/// A group of commands that work on one type of value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Strings,
    Counters,
    Bitmaps,
    HyperLogLogs,
    Lists,
    Hashes,
    Sets,
    SortedSets,
    Streams,
    Places,
}

/// The families, repeated according to their weight.
pub const FAMILIES: &[Family] = {
    use Family::*;
    &[
        Strings,
        Strings,
        Counters,
        Counters,
        Bitmaps,
        HyperLogLogs,
        Lists,
        Lists,
        Hashes,
        Sets,
        SortedSets,
        Streams,
        Places,
    ]
};

/// The commands for keys of any type.
pub const GENERIC: &[&str] = &[
    "DEL $k",
    "DEL|UNLINK $k $k $k|",
    "EXISTS|TOUCH $k $k| $k|",
    "TYPE|DUMP $k",
    "RENAME|RENAMENX $K $K",
    "COPY $K $K REPLACE|",
    "TTL|PTTL|EXPIRETIME|PEXPIRETIME|PERSIST $k",
    "KEYS k*|*",
];

/// The commands that move a value in parts if it is large enough.
pub const MOVING: &[&str] = &["RENAME|RENAME|RENAMENX $K $K", "COPY $K $K REPLACE|REPLACE|"];

pub const EXPIRING: &[&str] = &["PEXPIRE $K $t", "PEXPIRE $K $t NX|XX", "EXPIRE $k 1000", "EXPIREAT|PEXPIREAT $k 1"];

pub const PUBLISH: &str = "PUBLISH $c $v";

/// A `SCAN` whose first page is also its last, even beside the keys of other databases.
pub const WHOLE_SCAN: &str = "SCAN 0 MATCH k*|* COUNT 10000";

pub const FLUSH: &str = "FLUSHDB";

/// The memcached commands, in the form that `memcached::encode` takes. The first is not sent if memory can run out: it
/// then deletes the old value, as in memcached, but the oracle expects a refused command to have no effect.
pub const MEMCACHED: &[&str] = &[
    "set $K 0|$n $x $v|$n",
    "add|replace $K 0|$n $x $v|$n",
    "append|prepend $K 0 0 $v|$n",
    "get $K $K| $K|",
    "gets $K",
    "incr|decr $K $n",
    "delete $K",
    "touch $K $x",
    "gat $x $K",
];

/// Two commands that are sent only outside transactions and scripts.
pub const FLUSH_ALL: &str = "FLUSHALL";
pub const COUNT_KEYS: &str = "DBSIZE";

/// The commands on the TTLs of fields. The clocks of a run start at 1,700,000,000 s.
pub const FIELD_TTLS: &[&str] = &[
    "HEXPIRE|HPEXPIRE $K 100000000 NX|XX|| FIELDS 2 $m $m",
    "HEXPIREAT $K 1800000000|1800000000|1 FIELDS 1 $m",
    "HPEXPIREAT $K 1800000000000|1800000000000|1 FIELDS 1 $m",
    "HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST $K FIELDS 2 $m $m",
    "HGETEX $K EX,100000|PERSIST FIELDS 1 $m",
    "HSETEX $K EX,100000|KEEPTTL FIELDS 1 $m $v",
];

impl Family {
    /// Returns the commands that create a value. They are chosen more often than the others.
    pub fn writes(self) -> &'static [&'static str] {
        match self {
            Family::Strings => &["SET $K $v|$m", "APPEND $K $v", "MSET $K $v $K $v $K,$v|"],
            Family::Counters => &["INCR|DECR $K", "INCRBY|DECRBY $K $n"],
            Family::Bitmaps => &["SETBIT $K $n 0|1"],
            Family::HyperLogLogs => &["PFADD $K $v $m"],
            Family::Lists => &["LPUSH|RPUSH $K $v|$m $v|"],
            Family::Hashes => &["HSET $K $m $v $v,$m|"],
            Family::Sets => &["SADD $K $m $m|$v|"],
            Family::SortedSets => &["ZADD $K $n $m $n,$v|"],
            Family::Streams => &["XADD $K $e $m $v", "XADD $K $e $m $v", "XGROUP CREATE $K g 0 MKSTREAM"],
            Family::Places => &["GEOADD $K $n $n $m"],
        }
    }

    /// Returns the commands that set a TTL.
    pub fn expiring(self) -> &'static [&'static str] {
        match self {
            Family::Strings | Family::Counters => &[
                "SET $K $n PX $t NX|XX||",
                "PSETEX $K $t $n",
                "SETEX $K 1000 $n",
                "GETEX $K PX,$t|PERSIST",
                "MSETEX 2 $K $n $K $n PX $t",
                "INCREX $K PX $t",
            ],
            _ => EXPIRING,
        }
    }

    pub fn blocking(self) -> &'static [&'static str] {
        match self {
            Family::Lists => &[
                "BLPOP|BRPOP $K $K| $b",
                "BLMOVE $K $K LEFT|RIGHT LEFT|RIGHT $b",
                "BRPOPLPUSH $K $K $b",
                "BLMPOP $b 2 $K $K LEFT|RIGHT",
            ],
            Family::SortedSets => &["BZPOPMIN|BZPOPMAX $K $K| $b", "BZMPOP $b 2 $K $K MIN|MAX"],
            Family::Streams => &["XREAD BLOCK $B STREAMS $K 0", "XREADGROUP GROUP g $m BLOCK $B STREAMS $K >"],
            _ => &[],
        }
    }

    /// Returns the commands of `Feature::RareCommands`. The values in the payloads make their checksums ASCII.
    pub fn rare(self) -> &'static [&'static str] {
        match self {
            Family::Strings | Family::Counters => &["RESTORE $K 0 \x00\x0282\x0a\x00YR\x06JlC}Y REPLACE|"],
            Family::Lists => &["RESTORE $K 0 \x01\x02\x01x\x03161\x0a\x00*%y\x11Sqdt REPLACE|"],
            Family::Sets => &["RESTORE $K 0 \x02\x02\x01x\x03126\x0a\x007ZH/CWhP REPLACE|"],
            Family::Hashes => &["RESTORE $K 0 \x04\x01\x01x\x0233\x0a\x00\x0f\x05\x13>\x0aiMU REPLACE|"],
            Family::Streams => &["XINFO GROUPS $K"],
            Family::Bitmaps | Family::HyperLogLogs | Family::SortedSets | Family::Places => &["OBJECT REFCOUNT $k"],
        }
    }

    /// Returns the commands of `Feature::LargeValues`.
    pub fn large(self) -> &'static [&'static str] {
        match self {
            Family::Lists => &["RPUSH|LPUSH $K $I", "RPUSH|LPUSH $K $n", "LREM $K $i $n", "LSET $K $i $n"],
            Family::Hashes => &["HSET $K $P", "HSET $K $n $v", "HDEL $K $n"],
            Family::Sets => &["SADD $K $I", "SADD|SREM $K $n", "SINTERCARD 2 $K $K LIMIT $n"],
            Family::SortedSets => &["ZADD $K $P", "ZINCRBY $K $n $n", "ZRANGESTORE $K $K $n 9"],
            Family::HyperLogLogs => &["PFADD $K $I"],
            _ => self.writes(),
        }
    }

    pub fn others(self) -> &'static [&'static str] {
        match self {
            Family::Strings => STRINGS,
            Family::Counters => &["GET $K", "MGET $K $K", "SET $K $n KEEPTTL|", "INCRBYFLOAT $K 2"],
            Family::Bitmaps => BITMAPS,
            Family::HyperLogLogs => &["PFCOUNT $K $K|", "PFMERGE $K $K $K|"],
            Family::Lists => LISTS,
            Family::Hashes => HASHES,
            Family::Sets => SETS,
            Family::SortedSets => SORTED_SETS,
            Family::Streams => STREAMS,
            Family::Places => PLACES,
        }
    }
}

const STRINGS: &[&str] = &[
    "GET|STRLEN|DIGEST $K",
    "GET|GETDEL $K",
    "MGET $K $K $K|",
    "SET $K $v NX|XX|GET|KEEPTTL|IFEQ,$m",
    "GETSET|SETNX $K $v",
    "MSETNX $K $v $K $v",
    "GETRANGE|SUBSTR $K $i $i",
    "SETRANGE $K $n $m",
    "DELIFEQ $K $m",
    "DELEX $K IFNE $m",
    "LCS $K $K LEN",
];

const BITMAPS: &[&str] = &[
    "GETBIT $K $n",
    "BITCOUNT $K",
    "BITPOS $K 0|1",
    "BITOP AND|OR|XOR $K $K $K",
    "BITFIELD $K INCRBY u4 $n $n",
    "BITFIELD_RO $K GET u4 $n",
];

const LISTS: &[&str] = &[
    "LPOP|RPOP $K $n|",
    "LPOP|RPOP|LLEN $K",
    "LPUSHX|RPUSHX $K $v",
    "LRANGE $K 0 -1",
    "LINDEX $K $i",
    "LSET $K $i $v",
    "LTRIM $K $i $i",
    "LREM $K $i $m",
    "LPOS $K $m",
    "LINSERT $K BEFORE|AFTER $m $v",
    "LMOVE $K $K LEFT|RIGHT LEFT|RIGHT",
    "RPOPLPUSH $K $K",
    "LMPOP 2 $K $K LEFT|RIGHT",
    "SORT $K ALPHA STORE,$K|",
    "SORT_RO $K ALPHA",
];

const HASHES: &[&str] = &[
    "HGET|HDEL|HEXISTS|HSTRLEN $K $m",
    "HMGET|HDEL $K $m $m",
    "HGETALL|HKEYS|HVALS|HLEN $K",
    "HSETNX|HMSET $K $m $v",
    "HINCRBY|HINCRBYFLOAT $K count $n",
    "HRANDFIELD $K 1000",
    "HGETDEL|HGETEX|HPERSIST $K FIELDS 1 $m",
    "HSETEX $K FNX|FXX FIELDS 1 $m $v",
];

const SETS: &[&str] = &[
    "SREM|SISMEMBER|SMISMEMBER $K $m",
    "SMEMBERS|SCARD $K",
    "SPOP|SRANDMEMBER $K 1000",
    "SMOVE $K $K $m",
    "SINTER|SUNION|SDIFF $K $K",
    "SINTERSTORE|SUNIONSTORE|SDIFFSTORE $K $K $K",
    "SINTERCARD 2 $K $K",
];

const SORTED_SETS: &[&str] = &[
    "ZREM|ZSCORE|ZMSCORE|ZRANK|ZREVRANK $K $m",
    "ZINCRBY $K $n $m",
    "ZCARD|ZPOPMIN|ZPOPMAX $K",
    "ZRANGE|ZREVRANGE $K 0 -1 WITHSCORES",
    "ZCOUNT|ZRANGEBYSCORE|ZREVRANGEBYSCORE|ZREMRANGEBYSCORE $K $n $n",
    "ZLEXCOUNT|ZRANGEBYLEX $K - +",
    "ZREVRANGEBYLEX|ZREMRANGEBYLEX $K + -",
    "ZREMRANGEBYRANK $K $i $i",
    "ZRANDMEMBER $K 1000",
    "ZMPOP 2 $K $K MIN|MAX",
    "ZUNION|ZINTER|ZDIFF|ZINTERCARD 2 $K $K",
    "ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE $K 2 $K $K",
    "ZRANGESTORE $K $K 0 $i",
];

const STREAMS: &[&str] = &[
    "XLEN $K",
    "XRANGE $K - +",
    "XREVRANGE $K + -",
    "XREAD STREAMS $K $K 0 0",
    "XREADGROUP GROUP g $m COUNT 1 STREAMS $K >|0",
    "XREADGROUP GROUP g $m STREAMS $K $K > >",
    "XACK $K g $n-0",
    "XACKDEL $K g IDS 1 $n-0",
    "XDEL $K $n-0",
    "XDELEX $K IDS 1 $n-0",
    "XTRIM $K MAXLEN $n",
    "XPENDING $K g",
    "XCLAIM $K g $m 0 $n-0 JUSTID",
    "XAUTOCLAIM $K g $m 0 0 JUSTID",
    "XGROUP CREATECONSUMER|DELCONSUMER $K g $m",
    "XGROUP SETID $K g 0",
    "XGROUP DESTROY $K g",
    "XSETID $K $e",
];

const PLACES: &[&str] = &[
    "GEOPOS|GEOHASH $K $m",
    "GEODIST $K $m $m",
    "GEOSEARCH $K FROMLONLAT 2 2 BYRADIUS 300 km ASC",
    "GEOSEARCHSTORE $K $K FROMLONLAT 2 2 BYRADIUS 300 km",
    "GEORADIUS|GEORADIUS_RO $K 2 2 300 km ASC",
    "GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO $K $m 300 km ASC",
];

/// The commands that the request forms, the observers and the driver send.
const SENT_WITHOUT_TEMPLATE: &str = "eval eval_ro evalsha evalsha_ro script|load multi exec watch wait hello select \
    hscan sscan zscan subscribe psubscribe client|id client|tracking";

/// The commands that are never sent, and the reason. A container stands for its subcommands that are not sent.
const EXCLUDED: &[(&str, &str)] = &[
    ("move", "the model has one database"),
    ("randomkey", "its reply is random"),
    (
        "object|encoding object|freq object|idletime memory debug",
        "their replies depend on the representation or on use",
    ),
    ("xinfo|stream xinfo|consumers", "their replies depend on the representation or on the time"),
    ("fcall fcall_ro function", "a simulated process does not commit the libraries that clients load"),
    ("script", "the reference must keep the scripts that the cluster has loaded, and none is killed"),
    ("spublish ssubscribe sunsubscribe", "the observers use no shard channels"),
    ("unsubscribe punsubscribe pubsub", "the observers stay subscribed, and the reference does not have them"),
    ("tag stale lease invalidate", "a single Redis server has no equivalent"),
    ("ping echo auth quit reset client discard unwatch", "they concern only the connection"),
    ("cluster readonly readwrite asking", "only the subscriber uses the cluster port"),
    ("acl config", "the users and settings of a run are fixed"),
    ("info time role lastsave slowlog commandlog latency monitor", "they report on the server instead of its data"),
    ("command lolwut module object|help xgroup|help xinfo|help", "their replies are constant"),
    ("waitaof", "it never waits"),
    ("sync replconf", "the simulator does not transfer RDB files"),
    ("snapshot", "Redis has no equivalent; `snapshots_are_one_instant` covers it"),
    ("migrate swapdb save bgsave bgrewriteaof shutdown replicaof slaveof failover", "dcache refuses them"),
];

/// Returns the names of the command table's rows that a template can select.
fn rows_of(template: &str) -> Vec<String> {
    let template = template.to_lowercase();
    let tokens: Vec<&str> = template.split(' ').collect();

    let mut rows = Vec::new();
    for name in tokens[0].split('|') {
        if lookup(name.as_bytes()).is_some_and(|command| command.is_container) {
            rows.extend(tokens[1].split('|').map(|subcommand| format!("{name}|{subcommand}")));
        } else {
            rows.push(name.to_owned());
        }
    }
    rows
}

#[test]
fn every_command_is_generated_or_excluded() {
    let of_families =
        FAMILIES.iter().flat_map(|it| [it.writes(), it.expiring(), it.blocking(), it.rare(), it.large(), it.others()]);
    let templates =
        of_families.chain([GENERIC, FIELD_TTLS, &[PUBLISH, WHOLE_SCAN, FLUSH, FLUSH_ALL, COUNT_KEYS]]).flatten();

    let mut sent: BTreeSet<String> = templates.flat_map(|template| rows_of(template)).collect();
    sent.extend(SENT_WITHOUT_TEMPLATE.split(' ').map(String::from));
    let excluded: BTreeSet<String> =
        EXCLUDED.iter().flat_map(|(names, _)| names.split(' ')).map(String::from).collect();

    let mut missing = Vec::new();
    for command in COMMANDS.iter().filter(|command| !command.is_container) {
        let is_excluded =
            excluded.contains(command.name) || command.container().is_some_and(|it| excluded.contains(it));
        if !is_excluded && !sent.contains(command.name) {
            missing.push(command.name);
        }
    }
    assert!(missing.is_empty(), "add a template or a reason for {missing:?}");

    let unknown: Vec<_> =
        sent.union(&excluded).filter(|name| COMMANDS.iter().all(|it| it.name != name.as_str())).collect();
    assert!(unknown.is_empty(), "the command table has no {unknown:?}");

    let outdated: Vec<_> = sent.intersection(&excluded).collect();
    assert!(outdated.is_empty(), "remove the reason for {outdated:?}, which are sent");
}
