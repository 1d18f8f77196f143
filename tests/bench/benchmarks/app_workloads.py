"""The workloads of the `apps` benchmarks: the traffic of common uses of a cache. `harness/clients.py` defines an operation."""

import hashlib
import itertools
import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.cpu_workloads import KEYS, collections, strings, uniform, zipf
from harness.load import VALUE

PAGE = "p" * 300
WRITE_SHARE = 0.05
LARGE_KEYS = 20
MANY_KEYS = 1_000_000
QUEUES = ("jobs:high", "jobs:default", "jobs:low")
SUBSCRIBERS = 300

# The memory of each server in the workload that evicts, in MiB, and the values that fill it.
SMALL_MEMORY = 64
EVICTED_VALUE = "e" * 1000
EVICTED_KEYS = 200_000

TOKEN_BUCKET = """
local now, rate, burst = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local saved = redis.call('HMGET', KEYS[1], 'tokens', 'at')
local tokens = math.min(burst, (tonumber(saved[1]) or burst) + (now - (tonumber(saved[2]) or now)) * rate)
local granted = tokens >= 1 and 1 or 0
redis.call('HSET', KEYS[1], 'tokens', tokens - granted, 'at', now)
redis.call('EXPIRE', KEYS[1], 60)
return granted
"""
UNLOCK = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
SCRIPTS = {script: hashlib.sha1(script.encode()).hexdigest() for script in (TOKEN_BUCKET, UNLOCK)}

serial_numbers = itertools.count()


@dataclass
class Workload:
    """`operation` and `consume` take the client, and return an operation."""

    name: str
    operation: Callable
    # Number of operations in one sample, and per second if the rate is fixed.
    count: int
    rate: int | None = None
    clients: int = 60
    protocol: str = "resp"
    # Returns the commands that create the keys.
    setup: Callable = list
    # The commands that each client sends first.
    greeting: tuple = ()

    # The clients that take the items which the operations produce, and the number of items per operation.
    consumers: int = 0
    consume: Callable | None = None
    consumer_greeting: tuple = ()
    deliveries: int = 0

    # Time after the last reply that still counts, because the servers have work left.
    settle_seconds: float = 0.03
    is_memory_small: bool = False
    # Whether each command has one key and no state, so that twemproxy and cluster-aware clients can route it.
    is_portable: bool = False


def pages():
    return strings("page", value=PAGE)


def is_write():
    return random.random() < WRITE_SHARE


def read_page(_):
    yield [("GET", zipf("page"))]


def write_page(_):
    yield [("SET", zipf("page"), PAGE, "EX", 600)]


def cache_aside(_):
    key = zipf("page")
    [value] = yield [("GET", key)]

    if value is None or is_write():
        yield [("SET", key, PAGE, "EX", 600)]


def auto_pipelined(_):
    """The requests of concurrent tasks that share a connection."""
    keys = [zipf("page") for _ in range(random.randint(4, 40))]

    yield [("SET", key, PAGE, "EX", 600) if is_write() else ("GET", key) for key in keys]


def tracked_cache_aside(client):
    key = zipf("page")

    if is_write():
        yield [("SET", key, PAGE)]
    elif key.encode() not in client.cache:
        [client.cache[key.encode()]] = yield [("GET", key)]


def multi_get(_):
    yield [("MGET", *(zipf("page") for _ in range(100)))]


def large_value(_):
    yield [("GET", uniform("report", LARGE_KEYS))]


def sliding_session(_):
    key = uniform("page")

    yield [("SET", key, PAGE, "EX", 1800)] if is_write() else [("GET", key), ("EXPIRE", key, 1800)]


def hash_session(_):
    key = uniform("session", 5000)

    yield [("HGETALL", key)]
    yield [("HSET", key, "seen", time.time_ns()), ("EXPIRE", key, 1800)]


def sliding_window(_):
    key = uniform("window", 2000)
    now = time.time_ns() // 1000

    trim = ("ZREMRANGEBYSCORE", key, 0, now - 1_000_000)
    yield [("MULTI",), trim, ("ZADD", key, now, next(serial_numbers)), ("ZCARD", key), ("EXPIRE", key, 60), ("EXEC",)]


def token_bucket(_):
    yield [("EVALSHA", SCRIPTS[TOKEN_BUCKET], 1, uniform("bucket", 2000), time.time(), 10, 20)]


def lock(_):
    key = uniform("lock", 2000)
    token = next(serial_numbers)

    [is_locked] = yield [("SET", key, token, "NX", "PX", 5000)]
    if is_locked:
        yield [("EVALSHA", SCRIPTS[UNLOCK], 1, key, token)]


def optimistic_update(_):
    key = uniform("balance", 2000)
    results = None

    while results is None:
        _, balance = yield [("WATCH", key), ("GET", key)]
        *_, results = yield [("MULTI",), ("SET", key, int(balance or 0) + 1), ("EXEC",)]


def leaderboard(_):
    board = uniform("board", 4)
    player = uniform("element", 20_000)

    yield [("ZINCRBY", board, random.randrange(1000), player), ("ZREVRANK", board, player), ("ZREVRANGE", board, 0, 9, "WITHSCORES")]


def metrics(_):
    def event():
        page = uniform("page", 500)
        user = random.randrange(100_000)
        counters = [("INCR", f"views:{page}"), ("HINCRBY", f"status:{page}", random.choice((200, 304, 404)), 1)]
        return [*counters, ("PFADD", f"visitors:{page}", user), ("SETBIT", uniform("active", 7), user, 1)]

    yield [command for _ in range(12) for command in event()]


def consumer_groups():
    return [("XGROUP", "CREATE", "events", "workers", "$", "MKSTREAM")]


def add_event(_):
    yield [("XADD", "events", "MAXLEN", "~", 100_000, "*", "payload", VALUE)]


def take_events(client):
    [[(_, entries)]] = yield [("XREADGROUP", "GROUP", "workers", id(client), "COUNT", 10, "BLOCK", 0, "STREAMS", "events", ">")]

    yield [("XACK", "events", "workers", *(entry_id for entry_id, _ in entries))]
    return len(entries)


def add_job(_):
    yield [("LPUSH", random.choice(QUEUES), PAGE)]


def take_job(_):
    yield [("BRPOP", *QUEUES, 0)]
    return 1


def publish(_):
    yield [("PUBLISH", "news", VALUE)]


def write_and_publish(_):
    keys = [uniform("page") for _ in range(24)]

    yield [command for key in keys for command in (("SET", key, PAGE), ("PUBLISH", "news", key))]


def take_message(_):
    yield []
    return 1


def memcached_pages():
    return [("set", f"page:{number}", PAGE) for number in range(KEYS)]


def memcached_multi_get(_):
    yield [("set", zipf("page"), PAGE)] if is_write() else [("get", *(zipf("page") for _ in range(20)))]


def many_keys():
    return (("SET", f"item:{number}", VALUE) for number in range(MANY_KEYS))


def pipelined_get(_):
    yield [("GET", uniform("item", MANY_KEYS)) for _ in range(100)]


def brief_keys(_):
    yield [("SET", f"brief:{next(serial_numbers)}", VALUE, "PX", 500) for _ in range(50)]


def new_value():
    return "SET", f"new:{next(serial_numbers)}", EVICTED_VALUE, "EX", 3600


def full_memory():
    return (new_value() for _ in range(EVICTED_KEYS))


def evict(_):
    yield [new_value() for _ in range(8)]


def all_workloads():
    """Returns the workloads in the order in which they run."""
    cached = {"setup": pages, "is_portable": True}
    tracking = (("HELLO", 3), ("CLIENT", "TRACKING", "ON"))
    subscribed = {"consume": take_message, "consumer_greeting": (("SUBSCRIBE", "news"),)}

    def reports():
        return strings("report", LARGE_KEYS, "r" * 100_000)

    return [
        Workload("cache-aside", cache_aside, 12_000, **cached),
        Workload("cache-aside, 3,000 a second", cache_aside, 3000, rate=3000, **cached),
        Workload("cache-aside, auto-pipelined", auto_pipelined, 2000, clients=12, **cached),
        Workload("cache-aside over TLS", cache_aside, 8000, protocol="tls", setup=pages),
        Workload("2,000 mostly idle connections", cache_aside, 3000, rate=3000, clients=2000, setup=pages),
        Workload("client tracking", tracked_cache_aside, 12_000, greeting=tracking, setup=pages),
        Workload("MGET of 100, Zipf", multi_get, 1000, clients=12, setup=pages),
        Workload("hot values of 100 kB", large_value, 2000, clients=12, setup=reports, is_portable=True),
        Workload("sessions, sliding TTL", sliding_session, 8000, **cached),
        Workload("sessions in hashes", hash_session, 4000, setup=collections("HSET", "session", 5000, 8), is_portable=True),
        Workload("sliding-window limiter", sliding_window, 5000),
        Workload("token-bucket limiter", token_bucket, 6000, is_portable=True),
        Workload("locks", lock, 4000, is_portable=True),
        Workload("WATCH and MULTI", optimistic_update, 4000),
        Workload("leaderboard", leaderboard, 4000, setup=collections("ZADD", "board", 4, 20_000), is_portable=True),
        Workload("metrics pipeline", metrics, 800, clients=12, is_portable=True),
        Workload("streams with groups", add_event, 6000, clients=24, setup=consumer_groups, consumers=6, consume=take_events, deliveries=1),
        Workload("BRPOP on three queues", add_job, 4000, clients=6, consumers=24, consume=take_job, deliveries=1),
        Workload("fan-out to 300 subscribers", publish, 100, clients=3, consumers=SUBSCRIBERS, deliveries=SUBSCRIBERS, **subscribed),
        Workload("SET and PUBLISH pipelines", write_and_publish, 400, clients=12, consumers=3, deliveries=3 * 24, **subscribed),
        Workload("memcached multi-get", memcached_multi_get, 4000, protocol="memcached", setup=memcached_pages),
        Workload("pipelined GET in a million keys", pipelined_get, 600, clients=12, setup=many_keys, is_portable=True),
        Workload("mass expiry", brief_keys, 800, clients=12, settle_seconds=3, is_portable=True),
        Workload("eviction at the limit", evict, 3000, setup=full_memory, is_memory_small=True, is_portable=True),
    ]
