"""The cost of writing all keys to disk in the background, while a client overwrites 10,000 keys per second."""

import random
import time

from dcache_support import peak_resident_bytes, reset_peak, wait_until
from harness.load import FixedRateLoad, batches, latencies_ms, send_all
from harness.measure import MIB, cpu_seconds_with_children, quantile
from harness.registry import benchmark

VALUE_BYTES = 1000
PIPELINES_PER_SECOND = 1000
WRITES_PER_PIPELINE = 10

# A standalone node writes one file per partition.
PARTITIONS = 1024

SAVE_TIMEOUT_SECONDS = 900
SAVE_POLL_INTERVAL_SECONDS = 0.5


@benchmark("background-save")
def background_save(run):
    """Latency, CPU and memory during a periodic save, beside the peer's BGSAVE."""
    data_mib = run.size(4096, smoke=8)
    count = data_mib * MIB // VALUE_BYTES
    row = run.table(f"{data_mib:,} MiB", "p99 before", "p99 during", "cores before", "cores during", "duration", "extra memory")

    with run.peer("--rdbcompression", "no") as peer:

        def save_peer():
            peer.call("BGSAVE")
            wait_for_save(lambda: peer.info("persistence")["rdb_bgsave_in_progress"] == "0")
            assert peer.info("persistence")["rdb_last_bgsave_status"] == "ok", f"the peer's save failed:\n{peer.log()}"

        cells, growth = measure(run, peer, count, save_peer)
        copied = int(peer.info("persistence")["rdb_last_cow_size"])
        row(run.peer_name, *cells, f"{growth / MIB:,.0f} MiB, and {copied / MIB:,.0f} MiB of copied pages")

    with run.node(memory=f"{run.size(data_mib * 5 // 4, smoke=64)}MiB") as node:

        def save_node():
            node.cli.run("namespace", "set", "default", "--persist", "1s")
            wait_for_save(lambda: len(list(node.data_directory.glob("store/*.part"))) >= PARTITIONS)

        cells, growth = measure(run, node, count, save_node)
        row("dcache", *cells, f"{growth / MIB:,.0f} MiB")


def wait_for_save(is_complete):
    wait_until(is_complete, "the save", SAVE_TIMEOUT_SECONDS, interval=SAVE_POLL_INTERVAL_SECONDS)


def entry(number, version):
    return b"key:%012d" % number, (b"%d:%d:" % (number, version)).ljust(VALUE_BYTES, b"v")


def measure(run, server, count, save):
    """Returns the cells for latency, CPU and duration, and the growth of the peak resident memory in bytes."""
    groups = batches(range(count), 500)
    send_all(server.port, (("MSET", *(word for number in group for word in entry(number, 0))) for group in groups), depth=1)

    before = Overwrites(server, count, lambda: run.pause(15))
    during = Overwrites(server, count, save)
    assert server.call("DBSIZE") == count, f"{server.name} did not keep every key"

    cells = [f"{phase.p99_ms:.2f} ms" for phase in (before, during)] + [f"{phase.cores:.2f}" for phase in (before, during)]
    return [*cells, f"{during.seconds:.0f} s"], during.peak_bytes - before.peak_bytes


class Overwrites:
    """The results of overwriting random keys until `action` returns."""

    def __init__(self, server, count, action):
        def next_commands():
            return [("SET", *entry(number, 1)) for number in random.sample(range(count), WRITES_PER_PIPELINE)]

        began = time.monotonic()
        cpu = cpu_seconds_with_children(server.pid)
        reset_peak(server.pid)

        with FixedRateLoad(server.port, PIPELINES_PER_SECOND, next_commands) as load:
            action()
        assert load.errors == 0, f"{server.name} refused {load.errors} writes"

        self.seconds = time.monotonic() - began
        self.cores = (cpu_seconds_with_children(server.pid) - cpu) / self.seconds
        self.p99_ms = quantile(latencies_ms([load], began, time.monotonic()), 0.99)
        self.peak_bytes = peak_resident_bytes(server.pid)
