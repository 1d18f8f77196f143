"""Resident memory, beside that of every peer."""

import functools
import random

from dcache_support import peak_resident_bytes, reset_peak, resident_bytes
from harness.load import send_all
from harness.measure import MIB, ratio
from harness.registry import benchmark

# Large enough that nothing is evicted.
AMPLE_MIB = 4096

# The number of keys, the bytes of a key and of a value, and the options of SET.
STRINGS = [(2_000_000, 16, 32, ()), (1_000_000, 24, 128, ()), (1_000_000, 24, 128, ("EX", 86400))]

# The command that creates each collection, its length, and a function that returns the arguments for one element.
COLLECTIONS = {
    "hash of 10 fields of 10 + 20 B": ("HSET", 10, lambda rng: (text(rng, 10), text(rng, 20))),
    "set of 16 members of 12 B": ("SADD", 16, lambda rng: (text(rng, 12),)),
    "sorted set of 32 members of 12 B": ("ZADD", 32, lambda rng: (rng.randrange(1_000_000), text(rng, 12))),
    "list of 32 elements of 20 B": ("RPUSH", 32, lambda rng: (text(rng, 20),)),
}


@benchmark("memory-strings")
def strings(run):
    """Memory per string beyond its key and value, on a fresh server."""
    starters = cache_starters(run, AMPLE_MIB)
    row = run.table("key + value", "keys", *starters)

    for full_count, key_bytes, value_bytes, options in STRINGS:
        count = run.size(full_count, smoke=5000)
        overheads = []

        for start in starters.values():
            # No server can pack binary values as text or numbers.
            rng = random.Random(1)
            keys = (b"k%0*d" % (key_bytes - 1, number) for number in range(count))
            commands = (("SET", key, rng.randbytes(value_bytes), *options) for key in keys)
            overheads.append(bytes_per_key(run, start, commands, count) - key_bytes - value_bytes)

        title = f"{key_bytes} + {value_bytes} B{', with a TTL' if options else ''}"
        row(title, f"{count:,}", *(f"{overhead:.1f} B" for overhead in overheads))


@benchmark("memory-collections")
def collections(run):
    """Memory per small collection, on a fresh server."""
    count = run.size(200_000, smoke=1000)
    starters = cache_starters(run, AMPLE_MIB)
    row = run.table(f"{count:,} collections", *starters, "ratio")

    for title, shape in COLLECTIONS.items():
        sizes = [bytes_per_key(run, start, create_collections(count, *shape), count) for start in starters.values()]
        row(title, *(f"{size:.1f} B" for size in sizes), f"{ratio(sizes[-1], sizes[0]):.2f}")


@benchmark("memory-shifts")
def shifts(run):
    """Stored bytes and peak memory of a full cache while the size of its values changes."""
    limit_mib = run.size(256, smoke=16)
    limit = limit_mib * MIB
    row = run.table(f"limit of {limit_mib} MiB", "values", "keys", "stored, of the limit", "peak")

    for name, start in cache_starters(run, limit_mib).items():
        phases = [
            ("100 B", b"a", [100] * run.size(4_000_000, smoke=5000)),
            ("4 KiB", b"b", [4096] * (3 * limit // 4096)),
            ("50 B to 64 KiB", b"c", mixed_sizes(3 * limit)),
        ]

        with start() as server:
            for title, prefix, sizes in phases:
                reset_peak(server.pid)
                send_all(server.port, writes(prefix, sizes), depth=64)
                peak = peak_resident_bytes(server.pid)

                keys, stored = stored_bytes(server)
                row(name, title, f"{keys:,}", f"{stored / limit:.0%}", f"{peak / MIB:.0f} MiB")


def cache_starters(run, limit_mib):
    """Returns a function that starts a cache with this limit, for each peer and then for dcache."""
    flags = ["--maxmemory", f"{limit_mib}mb", "--maxmemory-policy", "allkeys-lru"]
    peers = {name: functools.partial(run.peer, *flags, program=program) for name, program in run.peers.items()}

    return {**peers, "dcache": functools.partial(run.node, memory=f"{limit_mib}MiB")}


def bytes_per_key(run, start, commands, count):
    """Returns the growth in resident memory per key of a new server, while `commands` create `count` keys."""
    with start() as server:
        run.pause(1)
        before = resident_bytes(server.pid)

        send_all(server.port, commands, depth=500)
        # Incremental rehashing must finish first.
        run.pause(2)
        growth = resident_bytes(server.pid) - before

        assert server.call("DBSIZE") == count, f"{server.name} did not keep every key"
        return growth / count


def text(rng, length):
    return bytes(rng.choices(b"abcdefghijklmnopqrstuvwxyz0123456789", k=length))


def create_collections(count, command, length, element):
    rng = random.Random(7)
    for number in range(count):
        yield command, f"key:{number:012}", *(word for _ in range(length) for word in element(rng))


def mixed_sizes(total):
    rng = random.Random(11)
    while total > 0:
        size = rng.randint(50, 64 << 10)
        total -= size
        yield size


def writes(prefix, sizes):
    noise = random.Random(7).randbytes(128 << 10)
    for number, size in enumerate(sizes):
        start = number * 31 % 4096
        yield "SET", b"%s:%08d" % (prefix, number), noise[start : start + size]


def stored_bytes(server):
    """Returns the number of keys, and the total length of the keys and their values."""
    cursor, count, total = 0, 0, 0

    with server.connect() as client:
        while True:
            cursor, keys = client.call("SCAN", cursor, "COUNT", 1000)
            count += len(keys)
            total += sum(map(len, keys)) + sum(client.pipeline(("STRLEN", key) for key in keys))

            if int(cursor) == 0:
                return count, total
