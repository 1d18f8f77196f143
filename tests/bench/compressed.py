#!/usr/bin/env python3
"""Measures compression: the keys that fit and the accuracy of `advise` (capacity), the CPU per request (cpu), and whether a full
cluster keeps its keys through restarts, a join and a restore (loads). The values of each set repeat under new keys."""

import argparse
import itertools
import json
import os
import random
import statistics
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import compression_data
from restarts import Cluster, Node, Wire, wait_until
from tags import request, start


def operate(node, words):
    command = [node.dcache, *words.split(), "--yes", "-o", "json", "--endpoint", node.control]
    done = subprocess.run(command, check=False, capture_output=True, text=True, env={**os.environ, "HOME": node.home})
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def stats(node):
    return json.loads(operate(node, "namespace show default"))["figures"]


@contextmanager
def running(server):
    with server.process:
        try:
            yield server
        finally:
            server.process.kill()


@contextmanager
def standalone(args):
    with tempfile.TemporaryDirectory() as home, running(Node(args.dcache, home, "n1", 256)) as node:
        wait_until("the node is ready", lambda: node.get("/readyz")[0] == 200)
        yield node


def entry(values, number):
    prefix, value = values[number % len(values)]
    return b"%s:%012d" % (prefix, number), value


def write(wire, values, numbers):
    """Returns the numbers of the keys that were stored."""
    replies = wire.ask([(b"SET", *entry(values, number)) for number in numbers])
    assert all(reply.startswith((b"+OK", b"-OOM")) for reply in replies), set(replies)
    return [number for number, reply in zip(numbers, replies, strict=True) if reply == b"+OK"]


def keys_held(address, values):
    """Writes until a fifth of the keys have been evicted."""
    wire = Wire(address)
    for first in itertools.count(0, 2000):
        write(wire, values, range(first, first + 2000))
        if (held := int(wire.ask([(b"DBSIZE",)])[0][1:])) < first * 0.8:
            return held
    return 0


def capacity(args, sets):
    print("| values | mean size | Valkey | dcache | dcache : Valkey | ratio | predicted | peak MiB |")
    valkey = f"{args.valkey} --bind 127.0.0.1 --port {{port}} --save '' --maxmemory 256mb --maxmemory-policy allkeys-lru"
    for name, values in sets.items():
        with standalone(args) as node, running(start(valkey, node.home)) as other:
            write(Wire(node.gateway), values, range(30_000))
            [forecast] = json.loads(operate(node, "advise"))["compression"]
            operate(node, "namespace set default --compress auto")
            ours, theirs = keys_held(node.gateway, values), keys_held(f"127.0.0.1:{other.port}", values)
            size, ratio = statistics.mean(len(value) for _, value in values), stats(node)["compression"]["ratio"]
            cells = f"{size:.0f} B | {theirs:,} | {ours:,} | {ours / theirs:.2f} | {ratio:.2f} | {forecast['ratio']:.2f}"
            print(f"| {name} | {cells} | {node.peak_mib()} |", flush=True)


def cpu_us(node, wires, batches):
    """Sends pipelines of 16 requests over all connections, and returns the CPU time of all threads per request."""

    def total_ns():
        return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{node.process.pid}/task").glob("*/schedstat"))

    before = total_ns()
    for first in range(0, len(batches), len(wires)):
        turn = list(zip(wires, batches[first : first + len(wires)], strict=False))
        for wire, (requests, _) in turn:
            wire.stream.write(requests)
            wire.stream.flush()
        for wire, (_, replies) in turn:
            assert wire.stream.read(len(replies)) == replies
    return (total_ns() - before) / len(batches) / 16_000


def cpu(args, sets):
    print("| values | request | off, µs | auto, µs | difference | ratio |")
    cores, keys = os.sched_getaffinity(0), random.Random(1).sample(range(100_000), 100_000)
    os.sched_setaffinity(0, {min(cores)})
    for name, values in sets.items():
        groups = [[entry(values, number) for number in keys[first : first + 16]] for first in range(0, len(keys), 16)]
        writes = [(b"".join(request(b"SET", *pair) for pair in group), b"+OK\r\n" * 16) for group in groups]
        reads = [(b"".join(request(b"GET", key) for key, _ in group), request(*dict(group).values())[5:]) for group in groups]
        with standalone(args) as plain, standalone(args) as compressed:
            operate(compressed, "namespace set default --compress auto")
            sides = [(node, [Wire(node.gateway) for _ in range(50)]) for node in (plain, compressed)]
            for (_, wires), first in itertools.product(sides, range(0, len(keys), 2000)):
                write(wires[0], values, range(first, first + 2000))
            for verb, batches in (("SET", writes), ("GET", reads)):
                rounds = [[cpu_us(*side, batches) for side in sides] for _ in range(args.rounds + 2)][2:]
                columns = zip(*((off, on, on - off, on / off) for off, on in rounds), strict=True)
                print(f"| {name} | {verb} |", *(f"{statistics.median(column):.2f} |" for column in columns), flush=True)
    os.sched_setaffinity(0, cores)


def check(step, cluster, values, stored):
    wait_until("all nodes are ready", lambda: all(node.get("/readyz")[0] == 200 for node in cluster.nodes))
    wait_until("replicas are in sync", cluster.is_whole)
    wire, lost = Wire(cluster.nodes[0].gateway), 0
    for first in range(0, len(stored), 1000):
        expected = dict(entry(values, number) for number in stored[first : first + 1000])
        lost += sum(a != b for a, b in zip(wire.ask([(b"GET", key) for key in expected]), expected.values(), strict=True))
    peak, bound, now = max(node.peak_mib() for node in cluster.nodes), cluster.nodes[0].mib * 1.15 + 28, stats(cluster.nodes[0])
    print(f"{step}: {lost} of {len(stored):,} keys lost, {now['items']:,} entries, ratio {now['compression']['ratio']:.2f},", end=" ")
    print(f"peak {peak} of {bound:.0f} MiB", flush=True)
    assert lost == 0 and now["items"] >= 2 * len(stored)


def loads(args, sets):
    values = sets["mixed"]
    with ExitStack() as cleanup:
        cluster = cleanup.enter_context(Cluster(args.dcache, 3, args.mib))
        first, stored = cluster.nodes[0], []
        operate(first, "namespace set default --compress auto --eviction none")
        wait_until("replicas are in sync", cluster.is_whole)
        wire, numbers = Wire(first.gateway), itertools.count(0, 500)
        while more := write(wire, values, range(number := next(numbers), number + 500)):
            stored += more
        check("filled until every node refuses", cluster, values, stored)
        for node in cluster.nodes:
            node.stop()
            node.start()
            wait_until("the node is ready", lambda node=node: node.get("/readyz")[0] == 200)
        check("rolling restart", cluster, values, stored)
        operate(first, "namespace set default --persist stop")
        for node in cluster.nodes:
            node.process.terminate()
        assert not any(node.process.wait() for node in cluster.nodes)
        for node in cluster.nodes:
            node.start()
        check("warm start", cluster, values, stored)
        backups = cleanup.enter_context(tempfile.TemporaryDirectory())
        operate(first, f"snapshot create --to {backups}")
        cluster.nodes.append(Node(args.dcache, cluster.home, "n4", args.mib, "--join", first.peers))
        wait_until("the node has joined", lambda: len(json.loads(first.get("/v1/cluster")[1])["nodes"]) == 4)
        operate(first, "rebalance")
        check("join", cluster, values, stored)
        cluster.close()
        other = cleanup.enter_context(Cluster(args.dcache, 3, args.mib))
        operate(other.nodes[0], "namespace set default --compress auto --eviction none")
        operate(other.nodes[0], f"snapshot restore {next(Path(backups).glob('2*'))}")
        check("restore into a new cluster", other, values, stored)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", default="capacity,cpu,loads")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--mib", type=int, default=128, help="memory per node in the part `loads`")
    parser.add_argument("--valkey", default="valkey-server")
    parser.add_argument("--data", type=Path, default=Path("target/compression-data"), help="directory for the downloads")
    parser.add_argument("dcache", type=os.path.realpath)
    args = parser.parse_args()
    sets = compression_data.load(args.data)
    for part in args.parts.split(","):
        {"capacity": capacity, "cpu": cpu, "loads": loads}[part](args, sets)


if __name__ == "__main__":
    main()
