#!/usr/bin/env python3
"""Files of real servers, into dcache and out of it again, every value compared.

    tests/clients/rdb.py DCACHE GATEWAY SERVER...     SERVER: the path of a redis-server or valkey-server
    tests/clients/rdb.py --sample SERVER FILE         writes a small file, as those in tests/fixtures/rdb

Each server is filled with every type in every encoding that it writes, and saves. `dcache import` brings the file in, `dcache export` and
`redis-cli --rdb` write one that the same server loads. Not here: a cluster's start, which is `run-rdb`'s.
"""
import contextlib
import json
import os
import pathlib
import shutil
import socket
import subprocess
import sys
import tempfile
import time

from wire import Error, Wire, info

DATABASES = [0, 3, 9]
FOREVER_MS = 4102444800000  # the year 2100
LIBRARY = "#!lua name=mine\nredis.register_function('f', function() return 1 end)"


def free_port():
    """One of a hundred that are kept for these servers."""
    for port in range(7500, 7600):
        with socket.socket() as free, contextlib.suppress(OSError):
            free.bind(("127.0.0.1", port))
            return port
    raise SystemExit("ports 7500 to 7599 are all in use")


@contextlib.contextmanager
def server(program, home):
    """A server on what `home` has as dump.rdb."""
    port = free_port()
    words = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(home), "--dbfilename", "dump.rdb"]
    with open(pathlib.Path(home, "log"), "w") as log:
        process = subprocess.Popen([program, *words], stdout=log, stderr=log)
    try:
        until = time.monotonic() + 20
        while True:
            if process.poll() is not None:
                raise SystemExit(f"{program} ended: {pathlib.Path(home, 'log').read_text()[-2000:]}")
            try:
                wire = Wire(f"127.0.0.1:{port}")
                if wire("PING") == "PONG":
                    break
            except OSError:
                pass
            if time.monotonic() > until:
                raise SystemExit(f"{program} does not answer")
            time.sleep(0.05)
        yield wire
    finally:
        process.terminate()
        process.wait()


def fill(wire, database, counts=(3, 700)):
    """Every type and encoding, small and large; what the server does not know is left out."""
    wire("SELECT", database)
    for name, value in {
        "short": "a", "empty": "", "number": 12345, "negative": -7, "large number": 1 << 40, "repeated": "abc" * 5000,
        "binary": bytes(range(256)) * 300, "\udcff\udcfe {tag}": "odd name", "of": database,
    }.items():
        wire("SET", name.encode("utf-8", "surrogateescape"), value)
    for count in counts:
        items = [f"item {number}" if number % 3 else str(number * 1000003) for number in range(count)]
        wire("RPUSH", f"list {count}", *items)
        wire("SADD", f"set {count}", *items)
        wire("SADD", f"integers {count}", *range(-5, count))
        wire("HSET", f"hash {count}", *[word for item in items for word in (item, item * 2)])
        wire("ZADD", f"sorted {count}", *[word for number, item in enumerate(items) for word in (number / 7 - 9, item)])
        wire("HSET", f"passing {count}", *[word for item in items for word in (item, "v")])
        wire("HPEXPIREAT", f"passing {count}", FOREVER_MS, "FIELDS", 2, *items[:2])
        for number in range(count):
            wire("XADD", f"stream {count}", f"{number // 3 + 1}-{number + 1}", "f", number, *(["g", "x"] if number % 5 == 0 else []))
        for group in ("one", "two"):
            wire("XGROUP", "CREATE", f"stream {count}", group, "0")
            wire("XREADGROUP", "GROUP", group, "ann", "COUNT", 2, "STREAMS", f"stream {count}", ">")
            wire("XREADGROUP", "GROUP", group, "bob", "COUNT", 1, "STREAMS", f"stream {count}", ">")
        wire("XACK", f"stream {count}", "one", "1-1")
        wire("XDEL", f"stream {count}", "1-3")
    wire("HSET", "passing long", "stays", "x" * 2000, "goes", "y")
    wire("HPEXPIREAT", "passing long", FOREVER_MS, "FIELDS", 1, "goes")
    wire("RPUSH", "list of long items", "x" * 20000, "short", "y" * 70000)
    wire("ZADD", "infinite", "-inf", "a", "inf", "b", "1e300", "c")
    wire("PFADD", "visitors", *range(1000))
    wire("SET", "passing", "v", "PXAT", FOREVER_MS + database)
    wire("SADD", "passing set", "a", "b")
    wire("PEXPIREAT", "passing set", FOREVER_MS)


def fill_large(wire):
    """Values of some 10 MiB, which go over in parts."""
    text = "x" * 200
    wire("SET", "large string", "0123456789" * (1 << 20))
    for first in range(0, 50000, 1000):
        names = [f"{number} {text}" for number in range(first, first + 1000)]
        wire("RPUSH", "large list", *names)
        wire("SADD", "large set", *names)
        wire("ZADD", "large sorted set", *[word for number, name in enumerate(names, first) for word in (number / 3, name)])
        wire("HSET", "large hash", *[word for name in names for word in (name, "v")])
        wire.pipeline(*[("XADD", "large stream", f"{number + 1}-1", "f", name) for number, name in enumerate(names, first)])
    wire("HPEXPIREAT", "large hash", FOREVER_MS, "FIELDS", 2, f"0 {text}", f"49999 {text}")
    wire("XGROUP", "CREATE", "large stream", "one", "0")
    wire("XREADGROUP", "GROUP", "one", "ann", "COUNT", 10, "STREAMS", "large stream", ">")
    wire("PEXPIREAT", "large stream", FOREVER_MS)


def value_of(wire, key):
    """All that can be read of a key, in an order of its own where the type has none."""
    def asked(*words):
        reply = wire(*words)
        if isinstance(reply, Error):
            raise AssertionError(f"{words[0]} {key!r}: {reply}")
        return reply

    kind, expires = asked("TYPE", key), asked("PEXPIRETIME", key)
    if kind == "string":
        value = asked("GET", key)
    elif kind == "list":
        value = asked("LRANGE", key, 0, -1)
    elif kind == "set":
        value = sorted(asked("SMEMBERS", key))
    elif kind == "zset":
        scored = asked("ZRANGE", key, 0, -1, "WITHSCORES")
        value = [(member, float(score)) for member, score in zip(scored[::2], scored[1::2])]
    elif kind == "hash":
        pairs = asked("HGETALL", key)
        value = sorted(zip(pairs[::2], pairs[1::2]))
        # Redis 7.0 has no such fields.
        ends = wire("HPEXPIRETIME", key, "FIELDS", len(value), *[as_bytes(field) for field, _ in value])
        value = value, [-1] * len(value) if isinstance(ends, Error) else ends
    elif kind == "stream":
        value = asked("XRANGE", key, "-", "+"), stream_facts(asked("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    else:
        raise AssertionError(f"{key!r} is a {kind}")
    return kind, expires, value


def stream_facts(info):
    """Groups, consumers and what is pending, without what servers tell of their own memory."""
    told = dict(zip(info[::2], info[1::2]))
    groups = []
    for group in told["groups"]:
        group = dict(zip(group[::2], group[1::2]))
        consumers = [dict(zip(consumer[::2], consumer[1::2])) for consumer in group["consumers"]]
        pending = [(consumer["name"], [entry[0] for entry in consumer["pending"]]) for consumer in consumers]
        groups.append((group["name"], group["last-delivered-id"], group["entries-read"], group["pel-count"], sorted(pending)))
    return [told[name] for name in ("length", "last-generated-id", "max-deleted-entry-id", "entries-added")], sorted(groups)


def as_bytes(text):
    return text.encode("utf-8", "surrogateescape")


def contents(wire):
    """Every value of every database, and the libraries."""
    found = {}
    for database in DATABASES:
        wire("SELECT", database)
        cursor = "0"
        while True:
            cursor, keys = wire("SCAN", cursor, "COUNT", 1000)
            for key in keys:
                found[database, key] = value_of(wire, as_bytes(key))
            if cursor == "0":
                break
    libraries = wire("FUNCTION", "LIST", "WITHCODE")
    return found, sorted(library[library.index("library_code") + 1] for library in libraries)


def compare(what, expected, found):
    (values, libraries), (others, other_libraries) = expected, found
    missing, more = values.keys() - others.keys(), others.keys() - values.keys()
    assert not missing and not more, f"{what}: without {sorted(missing)[:5]}, beside them {sorted(more)[:5]}"
    for key, value in values.items():
        assert others[key] == value, f"{what}: {key} is {str(others[key])[:500]}, not {str(value)[:500]}"
    assert libraries == other_libraries, f"{what}: {other_libraries}, not {libraries}"
    return len(values)


def dcache(program, *words):
    done = subprocess.run([program, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"dcache {' '.join(map(str, words))}: exit {done.returncode}: {done.stderr}"
    return done.stdout


def run(program, gateway, path):
    with tempfile.TemporaryDirectory() as home:
        with server(path, home) as wire:
            facts = info(wire("INFO", "server"))
            name = f"{pathlib.Path(path).name} {facts.get('valkey_version', facts['redis_version'])}"
            for database in DATABASES:
                fill(wire, database)
            wire("SELECT", 0)
            fill_large(wire)
            wire("FUNCTION", "LOAD", LIBRARY)
            assert wire("SAVE") == "OK"
            expected = contents(wire)
        own = Wire(gateway)
        own("FLUSHALL")
        own("FUNCTION", "FLUSH")
        report = json.loads(dcache(program, "import", pathlib.Path(home, "dump.rdb"), "-o", "json"))
        assert report["checksum"] is True and not report["skipped"], report
        keys = compare(f"import of {name}", expected, contents(own))
        print(f"{name}: {keys} keys are the same after import", flush=True)
        # Hashes with fields that expire are told in two ways.
        version = ["--version", "80"] if "valkey_version" in facts else []
        with tempfile.TemporaryDirectory() as other:
            dcache(program, "export", "--rdb", pathlib.Path(other, "dump.rdb"), *version)
            with server(path, other) as wire:
                compare(f"export for {name}", expected, contents(wire))
        print(f"{name}: and after export", flush=True)
        with tempfile.TemporaryDirectory() as other:
            file = pathlib.Path(other, "dump.rdb")
            host, port = gateway.rsplit(":", 1)
            subprocess.run(["redis-cli", "-h", host, "-p", port, "--rdb", file], capture_output=True, check=True)
            if "valkey_version" in facts:
                # It does not read hashes whose fields expire as Redis tells them.
                own("FLUSHALL")
                own("FUNCTION", "FLUSH")
                dcache(program, "import", file)
                compare(f"redis-cli --rdb beside {name}", expected, contents(own))
            else:
                with server(path, other) as wire:
                    compare(f"redis-cli --rdb for {name}", expected, contents(wire))
        print(f"{name}: and in the file of redis-cli --rdb", flush=True)


def sample(path, target):
    with tempfile.TemporaryDirectory() as home, server(path, home) as wire:
        fill(wire, 0, counts=(3,))
        wire("FUNCTION", "LOAD", LIBRARY)
        assert wire("SAVE") == "OK"
        shutil.copy(pathlib.Path(home, "dump.rdb"), target)


if __name__ == "__main__":
    if sys.argv[1] == "--sample":
        sys.exit(sample(*sys.argv[2:]))
    program, gateway, *servers = sys.argv[1:]
    for path in servers:
        run(program, gateway, os.fspath(path))
