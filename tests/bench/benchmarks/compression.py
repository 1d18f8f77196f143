"""The gain and the cost of `--compress auto`. The values of each set repeat under new keys."""

import contextlib
import functools
import itertools
import random
import statistics

from benchmarks import compression_values
from dcache_support import encode
from harness.load import batches, raise_unless_full, send_all
from harness.measure import System, alternate, on_core
from harness.registry import benchmark

DEPTH = 16
CONNECTIONS = 50
FILL_BATCH = 2000


@benchmark("compression-capacity")
def capacity(run):
    """Keys that fit with compression, and the ratio that `dcache advise` predicts."""
    limit_mib = run.size(256, smoke=12)
    peer_flags = ["--maxmemory", f"{limit_mib}mb", "--maxmemory-policy", "allkeys-lru"]
    row = run.table("values", "mean size", run.peer_name, "dcache", "dcache : peer", "ratio", "predicted")

    for title, (prefix, values) in value_sets(run).items():
        entry = functools.partial(make_entry, prefix, values)

        with run.node(memory=f"{limit_mib}MiB") as node, run.peer(*peer_flags) as peer:
            send_all(node.port, (("SET", *entry(number)) for number in range(run.size(30_000, smoke=5000))))
            [forecast] = node.cli.json("advise")["compression"]
            node.cli.run("namespace", "set", "default", "--compress", "auto")

            ours, theirs = keys_held(node, entry), keys_held(peer, entry)
            achieved = node.cli.json("namespace", "show", "default")["figures"]["compression"]["ratio"]

        ratios = (f"{value:.2f}" for value in (ours / theirs, achieved, forecast["ratio"]))
        row(title, f"{statistics.mean(map(len, values)):.0f} B", f"{theirs:,}", f"{ours:,}", *ratios)


@benchmark("compression-cpu")
def cpu(run):
    """CPU that compression adds to a request at pipeline 16, with servers and client on one core."""
    count = run.size(100_000, smoke=800)
    numbers = random.sample(range(count), count)
    run.enter_context(on_core(0))
    row = run.table("values", "request", "off", "auto", "difference")

    for title, (prefix, values) in value_sets(run).items():
        entry = functools.partial(make_entry, prefix, values)
        groups = list(batches(map(entry, numbers), DEPTH))

        with run.node() as plain, run.node() as compressing, contextlib.ExitStack() as clients:
            compressing.cli.run("namespace", "set", "default", "--compress", "auto")
            for node in (plain, compressing):
                send_all(node.port, (("SET", *entry(number)) for number in range(count)), FILL_BATCH)
            sides = [(System(node), [clients.enter_context(node.connect()) for _ in range(CONNECTIONS)]) for node in (plain, compressing)]

            for verb, make_exchange in (("SET", write_exchange), ("GET", read_exchange)):
                sample = functools.partial(cpu_microseconds, exchanges=[make_exchange(group) for group in groups])
                off, auto = alternate(sample, sides, run.rounds(9), warm_up=2)

                differences = [after - before for before, after in zip(off, auto, strict=True)]
                row(title, verb, *(f"{statistics.median(samples):.2f} µs" for samples in (off, auto, differences)))


def value_sets(run):
    return compression_values.load(run.options.values, run.size(20_000, smoke=500))


def make_entry(prefix, values, number):
    return b"%s:%012d" % (prefix, number), values[number % len(values)]


def keys_held(server, entry):
    """Writes until a fifth of the keys have been evicted or refused. Returns the number of remaining keys."""
    with server.connect() as client:
        for first in itertools.count(0, FILL_BATCH):
            commands = (("SET", *entry(number)) for number in range(first, first + FILL_BATCH))
            for reply in client.pipeline(commands, check=False):
                raise_unless_full(reply)

            if (held := client.call("DBSIZE")) < first * 0.8:
                return held


def write_exchange(entries):
    """Returns an encoded pipeline and its expected replies."""
    return encode(("SET", *entry) for entry in entries), b"+OK\r\n" * len(entries)


def read_exchange(entries):
    replies = b"".join(b"$%d\r\n%s\r\n" % (len(value), value) for _, value in entries)
    return encode(("GET", key) for key, _ in entries), replies


def cpu_microseconds(side, exchanges):
    """Sends one pipeline on every connection at a time, and returns the CPU time per request."""
    system, clients = side

    def send():
        for turn in batches(exchanges, len(clients)):
            for client, (requests, _) in zip(clients, turn, strict=False):
                client.socket.sendall(requests)
            for client, (_, replies) in zip(clients, turn, strict=False):
                assert client.reader.read(len(replies)) == replies, "the node returned a wrong reply"

    return system.cpu_microseconds(send, len(exchanges) * DEPTH)
