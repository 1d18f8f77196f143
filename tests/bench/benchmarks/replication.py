"""The cost of one replica, for a cluster-aware client. CPU time is the total of all nodes, less what they use when idle."""

import functools
import random
import statistics
import time

from dcache_support import Client
from harness.load import VALUE, ClusterAwareLoad, keys_by_primary
from harness.measure import System, alternate, measure_idle_rates, median_ratio
from harness.registry import benchmark

SETTLE_SECONDS = 0.2

NAMESPACES = [
    {"name": "unreplicated", "match": {"prefix": "n:"}, "replicas": 0},
    {"name": "eventual", "match": {"prefix": "e:"}, "consistency": "eventual"},
    {"name": "strong", "match": {"prefix": "s:"}, "consistency": "strong"},
]
PREFIXES = {namespace["name"]: namespace["match"]["prefix"] for namespace in NAMESPACES}

# Each comparison has two clusters, given as their nodes and partitions, and a number of rounds.
GROWTH = [((3, 256), (3, 4096), 5), ((3, 1024), (9, 1024), 5), ((3, 1024), (30, 1024), 3)]


@benchmark("replication-cpu")
def cpu(run):
    """CPU per request in an unreplicated, an eventual and a strong namespace, on three nodes."""
    cluster = start_cluster(run)
    system = System(*cluster.nodes)
    run.pause(3)
    measure_idle_rates([system], run.duration(3))

    loads = {name: ClusterAwareLoad(cluster, prefix, key_count(run)) for name, prefix in PREFIXES.items()}
    samples = {verb: {name: [] for name in loads} for verb in ("SET", "GET")}

    for _ in range(run.rounds(5) + 1):
        for verb, by_name in samples.items():
            for name in random.sample(list(loads), len(loads)):
                by_name[name].append(cpu_microseconds(run, (system, loads[name]), verb, requests=400_000, connections=50))

    row = run.table("request", *loads)
    for verb, by_name in samples.items():
        # The first round warms up.
        results = [rounds[1:] for rounds in by_name.values()]
        row(verb, *(f"{statistics.median(rounds):.2f} µs, {median_ratio(rounds, results[0]):.2f} x" for rounds in results))


@benchmark("replication-latency")
def latency(run):
    """Median latency of one write at a time to the key's primary, beside that of PING."""
    cluster = start_cluster(run)
    port = cluster.nodes[0].cluster_port
    client = run.enter_context(Client(port))

    commands = {"PING": ("PING",)}
    for name, prefix in PREFIXES.items():
        local_keys = keys_by_primary(cluster, (f"{prefix}{number}" for number in range(1000)))[port]
        commands[f"{name} SET"] = ("SET", local_keys[0], VALUE)

    def median_microseconds(command):
        durations = []
        for _ in range(run.size(20_000, smoke=100)):
            began = time.perf_counter()
            client.call(*command)
            durations.append(time.perf_counter() - began)

        return statistics.median(durations) * 1e6

    row = run.table("request", "latency")
    for name, samples in zip(commands, alternate(median_microseconds, commands.values(), run.rounds(7)), strict=True):
        row(name, f"{statistics.median(samples):.0f} µs")


@benchmark("scaling-cluster")
def scaling(run):
    """CPU per request in an eventual namespace with more partitions and nodes."""
    row = run.table("nodes × partitions", "request", "smaller", "larger", "ratio")

    for *shapes, rounds in run.size(GROWTH, smoke=[((3, 16), (4, 64), 1)]):
        title = " to ".join(f"{count} × {partitions:,}" for count, partitions in shapes)
        clusters = [run.cluster(count, partitions=partitions, consistency="eventual") for count, partitions in shapes]
        systems = [System(*cluster.nodes) for cluster in clusters]
        run.pause(5)
        measure_idle_rates(systems, run.duration(10))

        loads = [ClusterAwareLoad(cluster, "e:", key_count(run)) for cluster in clusters]
        for verb in ("SET", "GET"):
            sample = functools.partial(cpu_microseconds, run, verb=verb, requests=200_000, connections=60)
            smaller, larger = alternate(sample, list(zip(systems, loads, strict=True)), run.rounds(rounds))

            medians = (f"{statistics.median(samples):.2f} µs" for samples in (smaller, larger))
            row(title, verb, *medians, f"{median_ratio(larger, smaller):.2f}")

        for cluster in clusters:
            cluster.close()


def start_cluster(run):
    return run.cluster(memory="1GiB", partitions=1024, namespaces=NAMESPACES)


def key_count(run):
    return run.size(100_000, smoke=1000)


def cpu_microseconds(run, case, verb, requests, connections):
    system, load = case
    requests = run.size(requests, smoke=1600)

    return system.cpu_microseconds(lambda: load.send(verb, requests, connections), requests, run.duration(SETTLE_SECONDS))
