//! The templates from which commands are generated, and the commands that are left out.
//!
//! | token | meaning |
//! |---|---|
//! | `$K`, `$k` | a key of the template's family; any key |
//! | `$v` | a new value |
//! | `$m`, `$n`, `$i` | one of a few members; a small positive number; a small index |
//! | `$t`, `$e`, `$c` | a TTL in milliseconds; a new stream ID; a channel |
//! | `$b` | the timeout of a blocking command, in seconds. `$B` is the same in milliseconds |
//! | `A\|B,C\|` | either `A`, or `B C`, or nothing |

use dcache_core::command::{COMMANDS, Gateway};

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

pub const EXPIRING: &[&str] = &["PEXPIRE $K $t", "PEXPIRE $K $t NX|XX", "EXPIRE $k 1000", "EXPIREAT|PEXPIREAT $k 1"];

pub const PUBLISH: &str = "PUBLISH $c $v";

pub const FLUSH: &str = "FLUSHDB";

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

/// The commands on keys that have no template, and the reason.
const WITHOUT_TEMPLATE: &[(&str, &str)] = &[
    ("eval watch scan hscan sscan zscan", "a request form or an observer sends them"),
    ("eval_ro evalsha evalsha_ro fcall fcall_ro script function", "they run like EVAL"),
    ("flushall move", "the reference has one database"),
    ("dbsize", "it counts expired keys until they are removed"),
    ("randomkey", "its reply is random"),
    ("object memory xinfo debug", "their replies depend on the representation or on the time"),
    ("hexpire hpexpire hexpireat hpexpireat httl hpttl hexpiretime hpexpiretime", "the model has no field TTLs"),
    ("restore", "the templates have no binary arguments"),
    ("spublish ssubscribe sunsubscribe", "the observers use no shard channels"),
    ("tag stale lease migrate", "a single Redis server has no equivalent"),
];

#[test]
fn every_command_on_keys_is_generated_or_excluded() {
    let of_families = FAMILIES.iter().flat_map(|it| [it.writes(), it.expiring(), it.blocking(), it.others()]);
    let templates = of_families.chain([GENERIC, &[FLUSH]]).flatten();
    let generated = templates.flat_map(|template| template.split(' ').take(1).flat_map(|names| names.split('|')));
    let excluded = WITHOUT_TEMPLATE.iter().flat_map(|(names, _)| names.split(' '));
    let known: Vec<String> = generated.chain(excluded).map(str::to_lowercase).collect();

    let on_keys = COMMANDS.iter().filter(|it| !it.keys.is_empty() || matches!(it.gateway, Gateway::Everywhere(_)));
    let mut missing: Vec<&str> = on_keys.map(|command| command.container().unwrap_or(command.name)).collect();
    missing.retain(|name| !known.iter().any(|known| known == name));

    assert!(missing.is_empty(), "add a template or a reason for {missing:?}");
}
