"""The workloads of the `cpu` benchmarks. An operation is one command, or a few that an application would send together."""

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass

from harness.load import VALUE

KEYS = 20_000
ZIPF_WEIGHTS = list(itertools.accumulate(rank**-0.99 for rank in range(1, KEYS + 1)))

RATE_LIMITER = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('EXPIRE', KEYS[1], 60) end
return count
"""


@dataclass
class Workload:
    """`operation` returns the commands of one random operation. Their replies must always have the same number of lines."""

    name: str
    operation: Callable
    # Number of operations in one sample, and in one pipeline.
    count: int = 12_800
    depth: int = 16
    connections: int = 48
    # Returns the commands that create the keys. The keys `string:N` always exist.
    setup: Callable = list
    uses_tls: bool = False
    # Whether each operation opens its own connection.
    reconnects: bool = False


def uniform(prefix, count=KEYS):
    return f"{prefix}:{random.randrange(count)}"


def zipf(prefix):
    [rank] = random.choices(range(KEYS), cum_weights=ZIPF_WEIGHTS)
    return f"{prefix}:{rank}"


def strings(prefix="string", count=KEYS, value=VALUE):
    return [("SET", f"{prefix}:{index}", value) for index in range(count)]


def collections(command, prefix, count, size):
    """Returns a setup for `count` keys, each with the elements `element:0` to `element:SIZE-1`."""

    def words_of(index):
        element = f"element:{index}"
        return {"HSET": (element, "value"), "ZADD": (index, element)}.get(command, (element,))

    def setup():
        commands = []
        for start in range(0, size, 1000):
            words = [word for index in range(start, min(start + 1000, size)) for word in words_of(index)]
            commands += [(command, f"{prefix}:{index}", *words) for index in range(count)]
        return commands

    return setup


def streams():
    return [("XADD", f"stream:{index}", "*", "field", "value") for index in range(100) for _ in range(20)]


def get():
    return [("GET", uniform("string"))]


def set_():
    return [("SET", uniform("string"), VALUE)]


def mostly_reads():
    reads = [("GET", zipf("string")) for _ in range(7)]
    return [*reads, ("SET", zipf("string"), VALUE)]


def mset():
    pairs = [(uniform("string"), VALUE) for _ in range(10)]
    return [("MSET", *itertools.chain(*pairs))]


def counter():
    key = uniform("counter")
    return [("MULTI",), ("INCR", key), ("EXPIRE", key, 600), ("EXEC",)]


def shared_counter():
    return [("MULTI",), ("SET", uniform("string"), VALUE), ("INCR", "total"), ("EXEC",)]


def capped_list():
    key = uniform("list", 1000)
    return [("LPUSH", key, "element"), ("LTRIM", key, 0, 99)]


def membership():
    key = uniform("set", 2000)
    return [("SADD", key, "guest"), ("SREM", key, "guest")]


def leaderboard():
    return [("ZINCRBY", "board:0", 977, uniform("element", 100_000)), ("ZRANK", "board:0", uniform("element", 100_000))]


def large_values(kilobytes, keys, count):
    prefix = f"{kilobytes}kB"
    value = "x" * kilobytes * 1000
    shape = {"count": count, "depth": 1, "connections": 8, "setup": lambda: strings(prefix, keys, value)}

    return [
        Workload(f"GET of {kilobytes:,} kB", lambda: [("GET", uniform(prefix, keys))], **shape),
        Workload(f"SET of {kilobytes:,} kB", lambda: [("SET", uniform(prefix, keys), value)], **shape),
    ]


def all_workloads():
    """Returns the workloads in the order in which they run."""
    hashes = collections("HSET", "hash", 2000, 10)
    lists = collections("RPUSH", "list", 1000, 100)

    return [
        Workload("KEYS among 20,000", lambda: [("KEYS", "string:12345*")], count=10, depth=1, connections=1),
        Workload("GET, pipeline 16", get, count=32_000),
        Workload("SET, pipeline 16", set_, count=32_000),
        Workload("GET", get, count=4000, depth=1),
        Workload("SET", set_, count=4000, depth=1),
        Workload("SET, Zipf, pipeline 16", lambda: [("SET", zipf("string"), VALUE)]),
        Workload("7 GETs and a SET, Zipf", mostly_reads, count=2000, depth=2),
        Workload("SET with a TTL of 50 ms, pipeline 16", lambda: [("SET", uniform("brief", 10**9), VALUE, "PX", 50)]),
        Workload("MGET of 100 keys", lambda: [("MGET", *(uniform("string") for _ in range(100)))], count=500, depth=1),
        Workload("MSET of 10 keys", mset, count=2000, depth=1),
        Workload("MULTI with INCR and EXPIRE", counter, count=3000, depth=1),
        Workload("MULTI with a key that all clients share", shared_counter, count=2000, depth=1),
        Workload("rate limiter script, pipeline 16", lambda: [("EVAL", RATE_LIMITER, 1, uniform("limit"))], count=4800),
        *large_values(16, keys=1000, count=2000),
        *large_values(1000, keys=20, count=60),
        Workload("HSET, pipeline 16", lambda: [("HSET", uniform("hash", 2000), uniform("element", 10), "new")], setup=hashes),
        Workload("HGETALL of 10 fields, pipeline 16", lambda: [("HGETALL", uniform("hash", 2000))], setup=hashes),
        Workload("LPUSH and LTRIM, pipeline 16", capped_list, count=6400, depth=8, setup=lists),
        Workload("LRANGE of 100, pipeline 16", lambda: [("LRANGE", uniform("list", 1000), 0, 99)], count=4800, setup=lists),
        Workload("SADD and SREM, pipeline 16", membership, count=6400, depth=8, setup=collections("SADD", "set", 2000, 16)),
        Workload(
            "ZINCRBY and ZRANK among 100,000, pipeline 16",
            leaderboard,
            count=6400,
            depth=8,
            setup=collections("ZADD", "board", 1, 100_000),
        ),
        Workload("capped XADD, pipeline 16", lambda: [("XADD", "log", "MAXLEN", "~", 1000, "*", "field", VALUE)]),
        Workload(
            "XRANGE of 10, pipeline 16",
            lambda: [("XRANGE", uniform("stream", 100), "-", "+", "COUNT", 10)],
            count=6400,
            setup=streams,
        ),
        Workload(
            "PFADD, pipeline 16",
            lambda: [("PFADD", uniform("visitors", 100), uniform("user", 10**9))],
            count=6400,
            setup=collections("PFADD", "visitors", 100, 1000),
        ),
        Workload("GET over TLS, pipeline 16", get, count=32_000, uses_tls=True),
        Workload("connect and GET", get, count=300, depth=1, reconnects=True),
        Workload("connect over TLS and GET", get, count=60, depth=1, uses_tls=True, reconnects=True),
    ]
