"""Compares a cluster's snapshot with the peer's `BGSAVE`, followed by a copy of its file to the same place."""

import random
import shutil
import time

from dcache_support import S3Server, wait_until
from harness.load import (
    FixedRateLoad,
    batches,
    latencies_ms,
    reads_and_writes,
    send_all,
)
from harness.measure import MIB
from harness.registry import benchmark

VALUE_BYTES = 4096
REQUESTS_PER_SECOND = 500
TIMEOUT_SECONDS = 900

LOAD_KEYS = [f"load:{number}" for number in range(1000)]


@benchmark("backup")
def backup(run):
    """Time and longest pause of a backup under load, and the time to restore it into a cluster of another size."""
    mebibytes = run.size(2048, smoke=4)
    count = mebibytes * MIB // VALUE_BYTES
    memory = f"{mebibytes + 512}MiB"

    directory = run.directory()
    s3 = run.options.s3_server and run.enter_context(S3Server(run.options.s3_server, directory))
    variables = s3.client_variables if s3 else {}
    row = run.table(f"{mebibytes} MiB to {'S3' if s3 else 'a directory'}", "seconds", "slowest request, ms")

    with run.peer() as peer:

        def save_and_copy():
            peer.call("BGSAVE")
            wait_until(lambda: peer.info("persistence")["rdb_bgsave_in_progress"] == "0", "the save", TIMEOUT_SECONDS)

            dump = peer.directory / "dump.rdb"
            assert s3.put("backups/dump.rdb", dump) if s3 else shutil.copy(dump, directory)

        fill(peer, count)
        row(f"{run.peer_name}, `BGSAVE` and a copy", *measure(peer, save_and_copy))

    destination = "s3://backups/cluster" if s3 else directory
    with run.cluster(3, memory=memory, variables=variables) as cluster:
        reports = []

        def create():
            reports.append(cluster.cli.json("snapshot", "create", "--to", destination, timeout=TIMEOUT_SECONDS))

        fill(cluster.nodes[0], count)
        row("dcache, three nodes", *measure(cluster.nodes[0], create))

    with run.cluster(4, memory=memory) as cluster:
        began = time.monotonic()
        cluster.cli.run("snapshot", "restore", reports[0]["snapshot"], "--yes", variables=variables, timeout=TIMEOUT_SECONDS)
        row("restore into four nodes", f"{time.monotonic() - began:.1f}", "")

        with cluster.nodes[0].connect() as client:
            for batch in batches(pages(count), 64):
                keys, values = zip(*batch, strict=True)
                assert client.call("MGET", *keys) == list(values), f"the restore has changed one of {keys}"


def pages(count):
    """Yields keys with values that cannot be compressed. Every call yields the same ones."""
    generator = random.Random(1)

    for number in range(count):
        yield f"page:{number}", generator.randbytes(VALUE_BYTES)


def fill(server, count):
    send_all(server.port, (("SET", key, value) for key, value in pages(count)), depth=64)


def measure(server, action):
    """Returns the duration of `action`, and the latency of the slowest request meanwhile."""
    with FixedRateLoad(server.port, REQUESTS_PER_SECOND, reads_and_writes(LOAD_KEYS)) as load:
        began = time.monotonic()
        action()
        ended = time.monotonic()

    assert load.errors == 0, f"{load.errors} requests failed"
    return f"{ended - began:.1f}", f"{max(latencies_ms([load], began, time.monotonic()), default=0):.0f}"
