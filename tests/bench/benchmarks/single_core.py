"""The cost of requests to a node with one worker.

The CPU benchmarks run redis-benchmark on the server's core, so that the server never sleeps and wakes for a slow client.
"""

import statistics
from typing import NamedTuple

from dcache_support import Process, Server, wait_until
from harness.load import redis_benchmark
from harness.measure import System, alternate, median_ratio, on_core
from harness.registry import benchmark

MEMORY = "1GiB"
GET = ("GET", "key:__rand_int__")
SET = ("SET", "key:__rand_int__", "v" * 100)


class Case(NamedTuple):
    server: Server
    # The arguments of redis-benchmark.
    words: tuple


@benchmark("eviction")
def eviction(run):
    """CPU of a SET of a new key in a full cache, against a peer with LRU."""
    run.enter_context(on_core(0))
    servers = {run.peer_name: run.peer("--maxmemory-policy", "allkeys-lru"), "dcache": run.node(memory=MEMORY)}
    row = run.table("request", "server", "CPU", "ratio")

    for value_bytes, requests in ((100, 200_000), (1000, 60_000), (8000, 16_000)):
        words = ("-r", 100_000_000, "SET", "key:__rand_int__", "v" * value_bytes)
        for server in servers.values():
            server.call("FLUSHALL")
            server.call("CONFIG", "SET", "maxmemory", run.size("64mb", smoke="12mb"))
            fill_until_evicting(server, requests // 10, words)

        cases = {name: Case(server, words) for name, server in servers.items()}
        compare(run, row, f"SET of {value_bytes:,} B", cases, requests, run.rounds(21))


@benchmark("tags-cpu")
def tags(run):
    """CPU of requests for keys with two tags, against keys without tags."""
    run.enter_context(on_core(0))
    plain, tagged = run.node(memory=MEMORY), run.node(memory=MEMORY)
    row = run.table("request", "keys", "CPU", "ratio")

    cases = {"no tags": Case(plain, SET), "two tags": Case(tagged, (*SET, "TAGS", 2, "home", "t:__rand_int__"))}
    compare(run, row, "SET", cases, 160_000, run.rounds(21))

    # After an invalidation, a read must check its key's tags against the invalidation records.
    tagged.call("INVALIDATE", "TAG", "other")
    compare(run, row, "GET", {"no tags": Case(plain, GET), "two tags": Case(tagged, GET)}, 160_000, run.rounds(21))


@benchmark("scaling-node")
def scaling(run):
    """CPU of one node with more keys, connections and namespaces."""
    run.enter_context(on_core(0))
    small, large = run.node(memory=MEMORY), run.node(memory=MEMORY)
    redis_benchmark(large.port, run.size(4_000_000, smoke=1600), "-r", 1_000_000, *SET)

    few, many = run.size((20, 200), smoke=(2, 4))
    with_few, with_many = node_with_namespaces(run, few), node_with_namespaces(run, many)

    row = run.table("request", "configuration", "CPU", "ratio")
    for words in (SET, GET):
        sizes = {
            "100,000 keys, 50 connections": Case(small, words),
            "1 M keys": Case(large, ("-r", 1_000_000, *words)),
            "500 connections": Case(small, ("-c", 500, *words)),
        }
        namespaces = {f"{few} namespaces": Case(with_few, words), f"{many} namespaces": Case(with_many, words)}

        for cases in (sizes, namespaces):
            compare(run, row, words[0], cases, 640_000, run.rounds(5))


@benchmark("tail-latency")
def tail_latency(run):
    """Latency in an open loop at 70 % of the peer's maximum rate, with the client on another core."""
    with on_core(0):
        # `dcache bench` connects to the address that a node announces, so this node leads it to the peer.
        signpost = run.node("--announce=127.0.0.2", memory=MEMORY)
        peer = run.enter_context(Process([run.peer_program, "--bind", "127.0.0.2", "--port", signpost.port, "--save", ""]))
        node = run.node(memory=MEMORY)
    peer.wait_for_log("Ready to accept connections")

    def bench(target, *flags):
        size = run.size(["--duration=3s"], smoke=["--duration=200ms", "--keys=1000"])
        with on_core(1):
            report = target.cli.json("bench", *size, "--yes", *flags)

        assert not report["errors"], f"requests failed: {report['errors']}"
        return report

    rate = int(0.7 * bench(signpost)["rate"])
    assert "cmdstat_get" not in signpost.info("commandstats"), "the load did not reach the peer"
    results = alternate(lambda target: bench(target, "--rate", rate)["latencyUs"], (signpost, node), run.rounds(9), warm_up=0)

    row = run.table(f"{rate:,} requests/s", run.peer_name, "dcache", "ratio")
    for title, field in (("p50", "p50"), ("p99", "p99"), ("p99.9", "p999")):
        theirs, ours = ([latencies[field] / 1000 for latencies in rounds] for rounds in results)
        row(title, *(f"{statistics.median(samples):.2f} ms" for samples in (theirs, ours)), f"{median_ratio(ours, theirs):.2f}")


def fill_until_evicting(server, requests, words):
    """Runs redis-benchmark repeatedly, with `requests` requests each time, until the server has evicted a key."""
    before = server.info("stats")["evicted_keys"]

    def has_evicted():
        redis_benchmark(server.port, requests, *words)
        return server.info("stats")["evicted_keys"] != before

    wait_until(has_evicted, f"{server.name} to evict a key")


def node_with_namespaces(run, count):
    """Starts a node with `count` namespaces, whose prefixes each match 100 of redis-benchmark's 100,000 keys."""
    node = run.node(memory=MEMORY)
    for number in range(count):
        node.cli.run("namespace", "set", f"n{number}", "--prefix", f"key:{number * 1000 // count:010}")

    return node


def compare(run, row, title, cases, requests, rounds):
    """Prints the CPU time per request of each named case, and its ratio to the first."""
    requests = run.size(requests, smoke=800)
    for case in cases.values():
        redis_benchmark(case.server.port, 3 * requests, *case.words)

    def sample(case):
        return System(case.server).cpu_microseconds(lambda: redis_benchmark(case.server.port, requests, *case.words), requests)

    results = alternate(sample, cases.values(), rounds, warm_up=0)
    for name, samples in zip(cases, results, strict=True):
        row(title, name, f"{statistics.median(samples):.2f} µs", f"{median_ratio(samples, results[0]):.2f}")
