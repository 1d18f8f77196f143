"""A data set with every type and encoding, and functions that read and compare the whole contents of a server.

Run as a program, it writes a small RDB file like those in tests/fixtures/rdb:

    PYTHONPATH=tests/support python3 tests/compat/rdb_data.py SERVER FILE

The functions take a `Client` that decodes strings.
"""

import shutil
import sys
from typing import NamedTuple

from dcache_support import Redis, ReplyError

DATABASES = [0, 3, 9]
FOREVER_MS = 4102444800000  # the year 2100
LIBRARY = "#!lua name=mine\nredis.register_function('f', function() return 1 end)"


class Contents(NamedTuple):
    # The type, expiry time and value of each key, by database and name.
    keys: dict
    # The source code of the function libraries, sorted.
    libraries: list


def fill(client, database, counts=(3, 700)):
    """Writes every type in each of its encodings. Field TTLs are left out if the server lacks them."""
    client.call("SELECT", database)
    for name, value in {
        "short": "a", "empty": "", "number": 12345, "negative": -7, "large number": 1 << 40, "repeated": "abc" * 5000,
        "binary": bytes(range(256)) * 300, "\udcff\udcfe {tag}": "odd name", "of": database,
    }.items():
        client.call("SET", name, value)

    for count in counts:
        items = [f"item {number}" if number % 3 else str(number * 1000003) for number in range(count)]
        client.call("RPUSH", f"list {count}", *items)
        client.call("SADD", f"set {count}", *items)
        client.call("SADD", f"integers {count}", *range(-5, count))
        client.call("HSET", f"hash {count}", *[word for item in items for word in (item, item * 2)])
        client.call("ZADD", f"sorted {count}", *[word for number, item in enumerate(items) for word in (number / 7 - 9, item)])
        client.call("HSET", f"passing {count}", *[word for item in items for word in (item, "v")])
        client.call("HPEXPIREAT", f"passing {count}", FOREVER_MS, "FIELDS", 2, *items[:2], check=False)

        for number in range(count):
            client.call("XADD", f"stream {count}", f"{number // 3 + 1}-{number + 1}", "f", number, *(["g", "x"] if number % 5 == 0 else []))
        for group in ("one", "two"):
            client.call("XGROUP", "CREATE", f"stream {count}", group, "0")
            client.call("XREADGROUP", "GROUP", group, "ann", "COUNT", 2, "STREAMS", f"stream {count}", ">")
            client.call("XREADGROUP", "GROUP", group, "bob", "COUNT", 1, "STREAMS", f"stream {count}", ">")
        client.call("XACK", f"stream {count}", "one", "1-1")
        client.call("XDEL", f"stream {count}", "1-3")

    client.call("HSET", "passing long", "stays", "x" * 2000, "goes", "y")
    client.call("HPEXPIREAT", "passing long", FOREVER_MS, "FIELDS", 1, "goes", check=False)
    client.call("RPUSH", "list of long items", "x" * 20000, "short", "y" * 70000)
    client.call("ZADD", "infinite", "-inf", "a", "inf", "b", "1e300", "c")
    client.call("PFADD", "visitors", *range(1000))
    client.call("SET", "passing", "v", "PXAT", FOREVER_MS + database)
    client.call("SADD", "passing set", "a", "b")
    client.call("PEXPIREAT", "passing set", FOREVER_MS)


def fill_large(client):
    """Writes values of about 10 MiB, which an import sends in parts."""
    text = "x" * 200
    client.call("SET", "large string", "0123456789" * (1 << 20))
    for first in range(0, 50000, 1000):
        names = [f"{number} {text}" for number in range(first, first + 1000)]
        client.call("RPUSH", "large list", *names)
        client.call("SADD", "large set", *names)
        client.call("ZADD", "large sorted set", *[word for number, name in enumerate(names, first) for word in (number / 3, name)])
        client.call("HSET", "large hash", *[word for name in names for word in (name, "v")])
        client.pipeline([("XADD", "large stream", f"{number + 1}-1", "f", name) for number, name in enumerate(names, first)])

    client.call("HPEXPIREAT", "large hash", FOREVER_MS, "FIELDS", 2, f"0 {text}", f"49999 {text}", check=False)
    client.call("XGROUP", "CREATE", "large stream", "one", "0")
    client.call("XREADGROUP", "GROUP", "one", "ann", "COUNT", 10, "STREAMS", "large stream", ">")
    client.call("PEXPIREAT", "large stream", FOREVER_MS)


def read(client, databases=DATABASES):
    """Returns the server's `Contents`."""
    keys = {}
    for database in databases:
        client.call("SELECT", database)
        cursor = None
        while cursor != "0":
            cursor, names = client.call("SCAN", cursor or 0, "COUNT", 1000)
            for name in names:
                kind = client.call("TYPE", name)
                keys[database, name] = (kind, client.call("PEXPIRETIME", name), read_value(client, name, kind))

    libraries = [as_dict(library)["library_code"] for library in client.call("FUNCTION", "LIST", "WITHCODE")]
    return Contents(keys, sorted(libraries))


def assert_equal(expected, actual):
    missing = expected.keys.keys() - actual.keys.keys()
    unexpected = actual.keys.keys() - expected.keys.keys()
    assert not missing and not unexpected, f"missing keys: {sorted(missing)[:5]}; unexpected keys: {sorted(unexpected)[:5]}"

    for key, value in expected.keys.items():
        assert actual.keys[key] == value, f"{key} is {actual.keys[key]!s:.500}, not {value!s:.500}"
    assert actual.libraries == expected.libraries, f"the libraries are {actual.libraries}, not {expected.libraries}"


def read_value(client, key, kind):
    """Returns everything that can be read from a key, sorted if its type has no order."""
    match kind:
        case "string":
            return client.call("GET", key)
        case "list":
            return client.call("LRANGE", key, 0, -1)
        case "set":
            return sorted(client.call("SMEMBERS", key))
        case "zset":
            return [(member, float(score)) for member, score in pairs(client.call("ZRANGE", key, 0, -1, "WITHSCORES"))]
        case "hash":
            fields = sorted(pairs(client.call("HGETALL", key)))
            expiry_times = client.call("HPEXPIRETIME", key, "FIELDS", len(fields), *(field for field, _ in fields), check=False)
            # Redis 7.0 has no field TTLs.
            if isinstance(expiry_times, ReplyError):
                expiry_times = [-1] * len(fields)
            return fields, expiry_times
        case "stream":
            return client.call("XRANGE", key, "-", "+"), read_stream_state(client, key)
        case _:
            raise AssertionError(f"{key!r} has the type {kind}")


def read_stream_state(client, key):
    """Returns a stream's counters, groups and pending entries, without the fields that describe its memory layout."""
    info = as_dict(client.call("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    counters = [info[name] for name in ("length", "last-generated-id", "max-deleted-entry-id", "entries-added")]

    groups = []
    for group in map(as_dict, info["groups"]):
        pending = [(consumer["name"], [entry[0] for entry in consumer["pending"]]) for consumer in map(as_dict, group["consumers"])]
        groups.append((group["name"], group["last-delivered-id"], group["entries-read"], group["pel-count"], sorted(pending)))

    return counters, sorted(groups)


def pairs(reply):
    return zip(reply[::2], reply[1::2], strict=True)


def as_dict(reply):
    return dict(pairs(reply))


def write_sample(program, target):
    with Redis(program=program) as server, server.connect(decode=True) as client:
        fill(client, 0, counts=(3,))
        client.call("FUNCTION", "LOAD", LIBRARY)
        client.call("SAVE")

        shutil.copy(server.directory / "dump.rdb", target)


if __name__ == "__main__":
    write_sample(*sys.argv[1:])
