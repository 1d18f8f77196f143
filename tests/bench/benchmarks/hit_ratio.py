"""Hit ratios of a cache-aside client that replays traces: it reads a key, and writes it after a miss.

A trace is a gzipped CSV file with the header `time_s,key_id,key_size,value_size,op,ttl_s`. The key is `key_id` in decimal,
padded with zeros to `key_size`. `op` is `g` for get, `s` for set or `d` for delete. Times and TTLs are ignored.

Requests are pipelined in batches, and a batch's misses are written after it. If a key misses twice in one batch, its second
read is repeated after the write. Hits are therefore counted as a serial client would see them, except that accesses can be
reordered within a batch.
"""

import csv
import functools
import gzip
import random
from dataclasses import dataclass
from typing import NamedTuple

from dcache_support import Memcached, ReplyError
from harness.load import batches, raise_unless_full
from harness.registry import benchmark

BATCH = 32
BLOB_BYTES = 1 << 22

# The replies to a write that memcached has no room for.
MEMCACHED_REFUSALS = (b"SERVER_ERROR out of memory", b"SERVER_ERROR object too large")


@dataclass
class Trace:
    name: str
    limit_mib: int
    # Whether every request counts as a read, as in the eviction simulator.
    is_read_only: bool = False
    value_scale: float = 1


TRACES = [Trace("tw52-a", 16), Trace("oltp", 24), Trace("w92", 64, is_read_only=True, value_scale=0.125)]


class Request(NamedTuple):
    op: str
    key: bytes
    value_bytes: int


@benchmark("hit-ratio")
def hit_ratio(run):
    """Hit ratio at a memory limit from a cold start, beside memcached and every peer with LRU and LFU."""
    if run.options.traces:
        traces = run.select(TRACES, lambda trace: trace.name)
        read = functools.partial(read_trace, run.options.traces)
    else:
        traces = [Trace("generated", 16)]
        read = functools.partial(generate_trace, run.size(2_000_000, smoke=5000))

    row = run.table("trace", "limit", "server", "hit ratio", "refused writes")
    for trace in traces:
        for name, server, execute in start_caches(run, trace.limit_mib):
            with server, server.connect() as client:
                replay = Replay(functools.partial(execute, client))
                for batch in batches(read(trace), BATCH):
                    replay.send(batch)

            row(trace.name, f"{trace.limit_mib} MiB", name, f"{replay.hits / replay.reads:.3f}", replay.refused_writes)


def start_caches(run, limit_mib):
    """Yields the name of each cache, its new server, and the function that executes requests on it."""
    yield "dcache", run.node(memory=f"{limit_mib}MiB"), execute_resp

    for name, program in run.peers.items():
        for policy in ("allkeys-lru", "allkeys-lfu"):
            server = run.peer("--maxmemory", f"{limit_mib}mb", "--maxmemory-policy", policy, program=program)
            yield f"{name}, {policy}", server, execute_resp

    yield "memcached", run.enter_context(Memcached(f"--memory-limit={limit_mib}", "--threads=1")), execute_memcached


def read_trace(directory, trace):
    with gzip.open(directory / f"{trace.name}.csv.gz", "rt") as file:
        for line in csv.DictReader(file):
            key = line["key_id"].zfill(int(line["key_size"])).encode()
            value_bytes = int(line["value_size"])
            if trace.value_scale != 1:
                value_bytes = max(1, int(value_bytes * trace.value_scale))

            yield Request("g" if trace.is_read_only else line["op"], key, value_bytes)


def generate_trace(count, _trace):
    """Yields requests whose keys have roughly a Zipf distribution."""
    rng = random.Random(1)
    for op in rng.choices("gsd", weights=(95, 4, 1), k=count):
        yield Request(op, b"%016d" % int(count ** rng.random()), 512)


class Replay:
    """Counts the hits of one cache, and fails if it returns a value that was overwritten or deleted."""

    def __init__(self, execute):
        self.execute = execute
        self.rng = random.Random(1)
        self.blob = self.rng.randbytes(BLOB_BYTES)
        # The slice of `blob` that was last stored under each key.
        self.stored = {}
        self.reads = 0
        self.hits = 0
        self.refused_writes = 0

    def send(self, batch):
        self.reads += sum(request.op == "g" for request in batch)

        filled = set()
        retries = []
        for request in self.send_once(batch):
            retries.append(request if request.key in filled else request._replace(op="s"))
            filled.add(request.key)

        if retries:
            self.send_once(retries)

    def send_once(self, requests):
        """Returns the reads that missed."""
        parts = [self.choose_part(size) if op == "s" else None for op, _, size in requests]
        commands = [(op, key, part and self.blob[part]) for (op, key, _), part in zip(requests, parts, strict=True)]
        results = self.execute(commands)

        misses = []
        for request, part, result in zip(requests, parts, results, strict=True):
            match request.op:
                case "s" if result:
                    self.stored[request.key] = part
                case "s":
                    self.refused_writes += 1
                case "d":
                    self.stored.pop(request.key, None)
                case "g" if result is None:
                    misses.append(request)
                case "g":
                    assert request.key in self.stored, f"{request.key} was deleted or never stored"
                    assert result == self.blob[self.stored[request.key]], f"wrong value for {request.key}"
                    self.hits += 1

        return misses

    def choose_part(self, size):
        """Returns a random slice of the incompressible `blob`, so that each write of a key has a different value."""
        offset = self.rng.randrange(BLOB_BYTES - size)
        return slice(offset, offset + size)


def execute_resp(client, requests):
    """Returns the value or None for each read, and whether it succeeded for each other request."""
    verbs = {"g": "GET", "d": "DEL"}
    commands = [("SET", key, value) if op == "s" else (verbs[op], key) for op, key, value in requests]
    replies = client.pipeline(commands, check=False)
    for reply in replies:
        raise_unless_full(reply)

    return [reply if op == "g" else not isinstance(reply, ReplyError) for (op, *_), reply in zip(requests, replies, strict=True)]


def execute_memcached(client, requests):
    """Does the same as `execute_resp` in memcached's text protocol, on the client's socket."""
    verbs = {"g": b"get", "d": b"delete"}
    commands = [
        b"set %s 0 0 %d\r\n%s\r\n" % (key, len(value), value) if op == "s" else b"%s %s\r\n" % (verbs[op], key)
        for op, key, value in requests
    ]
    client.socket.sendall(b"".join(commands))

    results = []
    for op, *_ in requests:
        line = client.reader.readline()
        if op != "g":
            succeeded = line in (b"STORED\r\n", b"DELETED\r\n", b"NOT_FOUND\r\n")
            assert succeeded or line.startswith(MEMCACHED_REFUSALS), f"unexpected reply from memcached: {line!r}"
            results.append(succeeded)
        elif line == b"END\r\n":
            results.append(None)
        else:
            assert line.startswith(b"VALUE "), f"unexpected reply from memcached: {line!r}"
            results.append(client.reader.read(int(line.split()[3])))
            client.reader.read(len(b"\r\nEND\r\n"))

    return results
