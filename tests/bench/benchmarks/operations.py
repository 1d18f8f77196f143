"""The effect on clients of a full sync, rolling restarts, rebalancing and partition splits."""

import contextlib
import itertools
import os
import random
import statistics
import time
from http import HTTPStatus

from dcache_support import (
    Client,
    ReplyError,
    peak_resident_bytes,
    reset_peak,
    resident_bytes,
    wait_until,
)
from harness.load import (
    FixedRateLoad,
    batches,
    keys_by_primary,
    latencies_ms,
    reads_and_writes,
    send_all,
)
from harness.measure import MIB, Background, quantile
from harness.registry import benchmark

REQUESTS_PER_SECOND = 1000
OPERATION_TIMEOUT_SECONDS = 900
RETRY_INTERVAL_SECONDS = 0.01


@benchmark("full-sync")
def full_sync(run):
    """Speed, memory and client latency while an empty node syncs, after a first attempt that is killed halfway."""
    node_mib = run.size(2048, smoke=16)
    # With one replica, each of three nodes holds two thirds of the data.
    data_mib = node_mib * 3 // 2
    cluster = run.cluster(memory=f"{data_mib + 512}MiB", partitions=run.size(1024, smoke=64), consistency="eventual")
    fill_with_pages(cluster, data_mib)

    # Each client uses only the partitions of its own node, which stay available.
    *sources, target = cluster.nodes
    keys = keys_by_primary(cluster, (f"load:{number}" for number in range(30_000)))
    loads = [start_load(run, node, keys[node.cluster_port]) for node in sources]
    run.pause(1)
    quiet = quiet_latencies_ms(run, loads)

    def kill_target():
        target.kill()
        wait_until(lambda: member(sources[0], target.name)["state"] != "up", "the node to be reported as down")
        run.pause(2)
        return [resident_bytes(node.pid) for node in sources]

    full = max(kill_target())
    target.start()
    wait_until(lambda: resident_bytes(target.pid) > full / 2, "half of the sync", OPERATION_TIMEOUT_SECONDS)

    baselines = kill_target()
    for node in sources:
        reset_peak(node.pid)

    began = time.monotonic()
    target.start()
    cluster.wait_until_healthy(OPERATION_TIMEOUT_SECONDS)
    ended = time.monotonic()
    run.pause(1)

    # The cluster is also healthy if the other two nodes have replaced the target's replicas.
    synced = resident_bytes(target.pid)
    assert synced > 0.9 * node_mib * MIB, f"{target.name} holds only {synced / MIB:.0f} MiB"

    peaks = [peak_resident_bytes(node.pid) for node in cluster.nodes]
    extra = max(peak - baseline for peak, baseline in zip(peaks, [*baselines, synced], strict=True))
    p99s = (f"{quantile(samples, 0.99):.1f} ms" for samples in (quiet, latencies_ms(loads, began, ended)))

    row = run.table("synced", "speed", "extra memory", "p99 before", "p99 during", "errors")
    speed = synced / MIB / (ended - began)
    row(f"{synced / MIB:,.0f} MiB", f"{speed:.0f} MiB/s", f"{extra / MIB:.0f} MiB", *p99s, sum(load.errors for load in loads))


@benchmark("rolling-restarts")
def rolling_restarts(run):
    """Duration of restarting each node once the previous one is ready, as a StatefulSet does. Fails if a key is lost."""
    node_count, data_mib = run.size((5, 1024), smoke=(3, 4))
    strong = {"name": "strong", "match": {"prefix": "s:"}, "consistency": "strong"}
    memory = f"{data_mib * 4 // node_count + 256}MiB"
    cluster = run.cluster(node_count, memory=memory, consistency="eventual", namespaces=[strong])

    value = b"v" * 10_000
    keys = [f"{'s' if number % 2 else 'e'}:{number}" for number in range(data_mib * MIB // len(value))]
    send_all(cluster.nodes[0].port, (("SET", key, value) for key in keys))
    cluster.wait_until_healthy()

    row = run.table("round", "duration", "keys lost")
    with checked_writers(cluster, count=2, key_count=3000, interval=0.001):
        for number in range(run.rounds(20)):
            began = time.monotonic()
            for node in cluster.nodes:
                restart_gracefully(node)
            seconds = time.monotonic() - began

            cluster.wait_until_healthy()
            lost = count_missing(cluster, keys)
            row(number + 1, f"{seconds:.1f} s", f"{lost} of {len(keys):,}")
            assert lost == 0, "a rolling restart lost keys"


@benchmark("rebalancing")
def rebalancing(run):
    """Client latency while a fourth node is added and drained in turn, at the default rate."""
    data_mib = run.size(512, smoke=4)
    cluster = run.cluster(memory=f"{data_mib + 512}MiB", partitions=run.size(1024, smoke=64))
    fill_with_pages(cluster, data_mib)
    newcomer = cluster.join()

    keys = [f"load:{number}" for number in range(10_000)]
    loads = [start_load(run, node, keys) for node in cluster.nodes[:2]]

    before, during = [], []
    for operation in itertools.islice(itertools.cycle(("add", "drain")), run.rounds(4)):
        run.pause(3)
        before.append(quiet_latencies_ms(run, loads))

        began = time.monotonic()
        cluster.cli.run("cluster", operation, newcomer.name, "--yes", timeout=OPERATION_TIMEOUT_SECONDS)
        during.append(latencies_ms(loads, began, time.monotonic()))
        cluster.wait_until_healthy()

    row = run.table("", "before", "during")
    for title, share in (("p50", 0.5), ("p99", 0.99)):
        medians = (statistics.median(quantile(samples, share) for samples in rounds) for rounds in (before, during))
        row(title, *(f"{median:.2f} ms" for median in medians))
    row("errors", "", sum(load.errors for load in loads))


@benchmark("splitting")
def splitting(run):
    """Slowest write while a cluster grows from 1 partition on three nodes to 128 on six. Fails if a write is lost."""
    data_mib = run.size(2048, smoke=2)
    cluster = run.cluster(memory=f"{data_mib * 3 // 2 + 256}MiB", partitions=1, consistency="strong")

    value = os.urandom(10_000)
    keys = [f"data:{number}" for number in range(data_mib * MIB // len(value))]
    send_all(cluster.nodes[0].port, (("SET", key, value) for key in keys), depth=100)

    def operate(*words):
        cluster.cli.run(*words, "--yes", "--guard-p99=off", timeout=OPERATION_TIMEOUT_SECONDS)

    def check_partitions(count):
        assert cluster.status()["partitions"] == count, f"the split into {count} did not finish"

    def split(count):
        operate("rebalance", "--partitions", count)
        check_partitions(count)

    def split_during_crash():
        status = cluster.status()
        victim = next(node["name"] for node in status["nodes"] if node["partitions"] > 0 and node["name"] != status["leader"])

        operate("rebalance", "--partitions", 8, "--no-wait")
        cluster.node(victim).kill()
        run.pause(5)
        cluster.node(victim).start()

        def is_settled():
            return not cluster.nodes[0].api("/v1/cluster").get("operation") and cluster.is_healthy()

        wait_until(is_settled, "the split", OPERATION_TIMEOUT_SECONDS, ignoring=(OSError,), interval=0.5)
        check_partitions(8)

    def add_nodes():
        for _ in range(run.size(3, smoke=1)):
            operate("cluster", "add", cluster.join().name)

    steps = {
        "no operation": lambda: run.pause(5),
        "split into 2, and move": lambda: split(2),
        "split into 4, and move": lambda: split(4),
        "split into 8 while a primary is killed and restarted": split_during_crash,
        "add three nodes": add_nodes,
        "split into 128, and move": lambda: split(128),
    }

    row = run.table("step", "duration", "slowest write", "retries")
    with checked_writers(cluster, count=3, key_count=1000, interval=0.002) as writers:
        for title, step in steps.items():
            for writer in writers:
                writer.reset_stats()

            began = time.monotonic()
            step()
            seconds = time.monotonic() - began

            # A write that is still being retried belongs to this step.
            for writer in writers:
                writer.wait_for_next_write()
            slowest = max(writer.slowest_seconds for writer in writers)
            row(title, f"{seconds:.1f} s", f"{slowest * 1000:.0f} ms", sum(writer.retries for writer in writers))

    assert count_missing(cluster, keys) == 0, "the splits lost keys"


def fill_with_pages(cluster, mebibytes):
    """Writes this much data in values of 4 KiB, not counting replicas."""
    value = os.urandom(2048).hex()
    count = mebibytes * MIB // (len(value) + 16)

    send_all(cluster.nodes[0].port, (("SET", f"fill:{number}", value) for number in range(count)), depth=64)


def count_missing(cluster, keys):
    with cluster.nodes[0].connect() as client:
        return sum(client.pipeline(("EXISTS", key) for key in batch).count(0) for batch in batches(keys, 1000))


def member(node, name):
    """Returns the status of the node `name`, as `node` reports it."""
    return next(member for member in node.api("/v1/cluster")["nodes"] if member["name"] == name)


def restart_gracefully(node):
    code = node.stop()
    assert code == 0, f"{node.name} exited with {code}"

    node.start()
    wait_until(lambda: node.request("GET", "/readyz")[0] == HTTPStatus.OK, f"{node.name} to be ready", OPERATION_TIMEOUT_SECONDS)


def start_load(run, node, keys):
    return run.enter_context(FixedRateLoad(node.port, REQUESTS_PER_SECOND, reads_and_writes(keys)))


def quiet_latencies_ms(run, loads):
    began = time.monotonic()
    run.pause(10)

    return latencies_ms(loads, began, time.monotonic())


@contextlib.contextmanager
def checked_writers(cluster, count, key_count, interval):
    """Runs writers on keys with the prefix `s:`, which must be strong. Fails if an acknowledged write is lost."""
    ports = [node.port for node in cluster.nodes]

    with contextlib.ExitStack() as stack:
        writers = []
        for number in range(count):
            keys = [f"s:counter:{number}:{index}" for index in range(key_count)]
            writers.append(stack.enter_context(Writer(ports[number:] + ports[:number], keys, interval)))
        yield writers

    with cluster.nodes[0].connect() as client:
        for writer in writers:
            assert writer.acknowledged, "no write was acknowledged"
            for key in writer.acknowledged:
                writer.check(key, client.call("GET", key))


class Writer(Background):
    """Sets its keys to increasing numbers. It retries a write for up to a minute, on the next gateway if the connection fails."""

    def __init__(self, ports, keys, interval):
        super().__init__()
        self.ports = itertools.cycle(ports)
        self.keys = keys
        self.interval = interval
        self.client = None
        self.acknowledged = {}
        self.last_version = 0
        self.reset_stats()

    def __exit__(self, *_):
        try:
            super().__exit__()
        finally:
            self.disconnect()

    def reset_stats(self):
        self.slowest_seconds = 0.0
        self.retries = 0

    def wait_for_next_write(self):
        before = self.last_version
        wait_until(lambda: self.last_version > before or self.error, "the next write", OPERATION_TIMEOUT_SECONDS)

    def step(self):
        key = random.choice(self.keys)
        version = self.last_version + 1

        began = time.monotonic()
        wait_until(lambda: self.write(key, version), f"a write of {key}", ignoring=(ReplyError, OSError), interval=RETRY_INTERVAL_SECONDS)

        self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - began)
        self.acknowledged[key] = version
        self.last_version = version
        time.sleep(self.interval)

    def write(self, key, version):
        """Returns True, or counts a retry and raises the error."""
        try:
            self.client = self.client or Client(next(self.ports))
            previous = self.client.call("SET", key, version, "GET")
        except (ReplyError, OSError) as error:
            self.retries += 1
            if isinstance(error, OSError):
                self.disconnect()
            raise

        self.check(key, previous)
        return True

    def disconnect(self):
        if self.client:
            self.client.close()
        self.client = None

    def check(self, key, value):
        # A write whose outcome is unknown can leave a later version than the acknowledged one.
        assert int(value or 0) >= self.acknowledged.get(key, 0), f"an acknowledged write of {key} was lost"
