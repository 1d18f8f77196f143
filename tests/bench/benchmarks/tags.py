"""Tags and their invalidation, on one node and in a cluster."""

import contextlib
import functools
import multiprocessing
import random
import signal
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from dcache_support import Node, ReplyError, cpu_seconds, resident_bytes, wait_until
from harness.load import batches, send_all
from harness.measure import Background
from harness.registry import benchmark

KEY_BYTES = 24
VALUE = b"v" * 100
BATCH = 1000
SHARED_TAG = "home"
CLUSTER_MEMORY = "1GiB"
READ_INTERVAL_SECONDS = 0.004

# The readers inherit their state, which cannot be pickled.
FORKING = multiprocessing.get_context("fork")

# Invalidates a tag on a peer, which keeps a set of keys per tag as frameworks do.
DELETE_MEMBERS = """
local keys = redis.call('SMEMBERS', KEYS[1])
for from = 1, #keys, 5000 do redis.call('UNLINK', unpack(keys, from, math.min(from + 4999, #keys))) end
redis.call('UNLINK', KEYS[1])
return #keys
"""


@benchmark("tags-node")
def one_node(run):
    """Memory and CPU of tags, and the invalidation of a tag that all keys share, beside peers that use sets."""
    count = run.size(1_000_000, smoke=5000)
    starters = {name: functools.partial(run.peer, program=program) for name, program in run.peers.items()}
    starters["dcache"] = functools.partial(run.node, memory="4GiB")

    columns = ("overhead per key", "with tags", "CPU per write", "with tags", "invalidation", "longest wait", "memory afterwards")
    row = run.table(f"{count:,} keys", *columns)

    for name, start in starters.items():
        with start() as server:
            plain_bytes, plain_cpu = fill_server(server, count, is_tagged=False)

        with start() as server:
            empty = resident_bytes(server.pid)
            tagged_bytes, tagged_cpu = fill_server(server, count, is_tagged=True)
            duration_ms, wait_ms = invalidate_beside_reader(run, server)
            remaining = resident_bytes(server.pid) - empty

        costs = (f"{plain_bytes:.1f} B", f"{tagged_bytes:.1f} B", f"{plain_cpu:.2f} µs", f"{tagged_cpu:.2f} µs")
        row(name, *costs, f"{duration_ms:.1f} ms", f"{wait_ms:.1f} ms", f"{remaining / 1e6:.0f} MB")


@benchmark("tags-cluster")
def in_cluster(run):
    """Time to invalidate a tag that all keys share on three nodes, also during faults. Fails on a stale read."""
    cluster = run.cluster(memory=CLUSTER_MEMORY)
    rounds = InvalidationRounds(run, cluster)
    row = run.table("event", "invalidation")

    durations = [rounds.measure(lambda: None) for _ in range(run.rounds(20))]
    row("none, median", f"{statistics.median(durations):.1f} ms")
    row("none, maximum", f"{max(durations):.1f} ms")

    victim = cluster.node("n2")
    newcomer = cluster.join()
    outage_seconds = run.size(3, smoke=0.2)

    def kill():
        victim.kill()
        time.sleep(outage_seconds)
        victim.start()

    def suspend():
        victim.send_signal(signal.SIGSTOP)
        time.sleep(outage_seconds)
        victim.send_signal(signal.SIGCONT)

    def operate(*words):
        return lambda: cluster.cli.run("cluster", *words, "--yes")

    events = {
        "a node is killed": kill,
        "a node is paused": suspend,
        "a switchover": operate("failover", victim.name),
        "a node is added": operate("add", newcomer.name, "--rate=2GiB/s"),
        "a node is drained": operate("drain", newcomer.name, "--rate=2GiB/s"),
    }
    for title, event in events.items():
        row(title, f"{rounds.measure(event):.1f} ms")


@benchmark("tags-collisions")
def collisions(run):
    """Unrelated keys that hash collisions remove when many tags are invalidated."""
    count = run.size(1_000_000, smoke=2000)
    cluster = run.cluster(memory=CLUSTER_MEMORY)
    tags = [f"t:{number}" for number in range(count // 10)]

    port = cluster.nodes[0].port
    send_all(port, (("SET", grouped_key("kept", number), "v", "TAGS", 1, f"u:{number}") for number in range(count)), BATCH)
    send_all(port, (("SET", grouped_key("page", number), "v", "TAGS", 1, tags[number // 10]) for number in range(count)), BATCH)
    assert cluster.nodes[0].call("DBSIZE") == 2 * count, "keys were missing before the invalidation"

    send_all(port, (("INVALIDATE", "TAG", *batch) for batch in batches(tags, BATCH)))

    def count_existing(prefix):
        keys = (grouped_key(prefix, number) for number in range(count))
        with cluster.nodes[1].connect() as client:
            return sum(client.call("EXISTS", *batch) for batch in batches(keys, BATCH))

    assert count_existing("page") == 0, "keys survived the invalidation of their tag"
    row = run.table("invalidated tags", "unrelated keys", "removed")
    row(f"{len(tags):,}", f"{count:,}", count - count_existing("kept"))


def page_key(number):
    return b"page:%019d" % number


def fill_server(server, count, is_tagged):
    """Returns the memory per key beyond its key and value, in bytes, and the CPU time per key, in microseconds."""

    def writes(number):
        key = page_key(number)
        tags = (SHARED_TAG, f"t:{number % 100_000}") if is_tagged else ()
        if tags and isinstance(server, Node):
            return [("SET", key, VALUE, "TAGS", len(tags), *tags)]
        return [("SET", key, VALUE), *(("SADD", tag, key) for tag in tags)]

    memory, cpu = resident_bytes(server.pid), cpu_seconds(server.pid)
    with server.connect() as client:
        for numbers in batches(range(count), BATCH):
            client.pipeline(command for number in numbers for command in writes(number))

    overhead = (resident_bytes(server.pid) - memory) / count - KEY_BYTES - len(VALUE)
    return overhead, (cpu_seconds(server.pid) - cpu) / count * 1e6


def timed_ms(client, *words):
    began = time.perf_counter()
    client.call(*words)

    return (time.perf_counter() - began) * 1000


class Bystander(Background):
    """Reads an untagged key in a closed loop, and keeps its longest wait."""

    def __init__(self, client):
        super().__init__()
        self.client = client
        self.longest_ms = 0.0

    def step(self):
        self.longest_ms = max(self.longest_ms, timed_ms(self.client, "GET", "other"))


def invalidate_beside_reader(run, server):
    """Returns the duration of the invalidation, and another client's longest wait until 2 s later, in milliseconds."""
    command = ("INVALIDATE", "TAG", SHARED_TAG) if isinstance(server, Node) else ("EVAL", DELETE_MEMBERS, 1, SHARED_TAG)

    with server.connect() as client, server.connect() as other_client:
        client.call("SET", "other", "x")
        with Bystander(other_client) as bystander:
            run.pause(0.2)
            duration_ms = timed_ms(client, *command)
            run.pause(2)

        assert client.call("GET", page_key(7)) is None, "a key survived the invalidation of its tag"
        return duration_ms, bystander.longest_ms


def grouped_key(prefix, number):
    """Returns a key that shares its slot with the rest of its batch, so that writing a batch takes one round trip."""
    return f"{prefix}:{{{number // BATCH:05}}}{number:012}"


def fill_cluster(cluster, commands):
    """Sends the writes, and retries a batch while the cluster recovers from the last fault."""
    with cluster.nodes[0].connect() as client:
        for batch in batches(commands, BATCH):
            wait_until(functools.partial(client.pipeline, batch), "a batch to be written", ignoring=(ReplyError,))


class InvalidationRounds:
    """Writes and invalidates all keys, while other processes read them. Each value is the number of its round."""

    def __init__(self, run, cluster):
        self.run = run
        self.cluster = cluster
        self.key_count = run.size(1_000_000, smoke=1000)
        self.last_invalidated = FORKING.Value("i", 0)
        self.stale_reads = FORKING.Value("i", 0)
        # For each reader, the value of `last_invalidated` when its latest successful read began.
        self.checked_rounds = FORKING.Array("i", run.size(16, smoke=3))

    def measure(self, event):
        """Returns the duration of an invalidation that starts just after `event`, in milliseconds."""
        number = self.last_invalidated.value + 1
        keys = (grouped_key("page", index) for index in range(self.key_count))
        fill_cluster(self.cluster, (("SET", key, f"{number:0100}", "TAGS", 1, SHARED_TAG) for key in keys))
        self.cluster.wait_until_healthy()

        with self.readers(), ThreadPoolExecutor() as pool, self.cluster.nodes[0].connect() as client:
            client.call("PING")
            outcome = pool.submit(event)
            self.run.pause(0.1)

            duration_ms = timed_ms(client, "INVALIDATE", "TAG", SHARED_TAG)
            self.last_invalidated.value = number

            wait_until(lambda: client.call("DBSIZE") == 0, "the keys to be swept", ignoring=(ReplyError,))
            outcome.result()
            self.wait_for_reads()

        assert self.stale_reads.value == 0, f"{self.stale_reads.value} reads returned an invalidated value"
        return duration_ms

    @contextlib.contextmanager
    def readers(self):
        is_stopping = FORKING.Event()
        count = len(self.checked_rounds)
        self.checked_rounds[:] = [-1] * count
        processes = [FORKING.Process(target=self.read, args=(index, is_stopping), daemon=True) for index in range(count)]

        for process in processes:
            process.start()
        try:
            self.wait_for_reads()
            yield
        finally:
            is_stopping.set()
            for process in processes:
                process.join()

        assert not any(process.exitcode for process in processes), "a reader failed"

    def wait_for_reads(self):
        """Waits until every reader has checked a key since the last invalidation. Readers ignore errors, which faults cause."""
        wait_until(lambda: min(self.checked_rounds[:]) == self.last_invalidated.value, "a successful read by every reader")

    def read(self, index, is_stopping):
        node = self.cluster.nodes[index % 3]

        while not is_stopping.wait(READ_INTERVAL_SECONDS):
            with contextlib.suppress(OSError, ReplyError), node.connect() as client:
                while not is_stopping.wait(READ_INTERVAL_SECONDS):
                    invalidated = self.last_invalidated.value
                    self.check_one_key(client, invalidated)
                    self.checked_rounds[index] = invalidated

    def check_one_key(self, client, invalidated):
        value = client.call("GET", grouped_key("page", random.randrange(self.key_count)))

        if value is not None and int(value) <= invalidated:
            with self.stale_reads.get_lock():
                self.stale_reads.value += 1
