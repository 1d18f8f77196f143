"""Compares dcache's write log with the peer's append-only file.

Both servers start from the same arguments and receive the same requests, in alternating rounds. The files are in TMPDIR,
which must be on a real disk for syncs to cost anything.
"""

import collections
import contextlib
import functools
import itertools
import os
import random
import statistics
import tempfile
import threading
import time
from pathlib import Path

from benchmarks.cpu_workloads import uniform, zipf
from dcache_support import Redis, ReplyError, encode, wait_until
from harness.load import batches, open_connections, send_pipelines
from harness.measure import Peak, alternate, cpu_seconds_with_children, median_ratio
from harness.registry import benchmark

CONNECTIONS = 48
DEPTH = 16
JOBS_PER_PIPELINE = 8

# Longer than the interval of `appendfsync everysec`, so that the last sync is included.
QUIET_SECONDS = 1.2
QUIET_CPU_SHARE = 0.05


@benchmark("write-log-cpu")
def cpu(run):
    """CPU of a pipelined SET for each `appendfsync`, including checkpoints and rewrites."""
    count = run.size(1_000_000, smoke=800)
    choosers = {"random keys": uniform, "Zipf": zipf}
    workloads = {name: set_pipelines((choose("string") for _ in range(count)), 100) for name, choose in choosers.items()}
    row = run.table("CPU per SET, µs", run.peer_name, "dcache", "ratio")

    for appendfsync in (None, "no", "everysec", "always"):
        setting = f"`{appendfsync}`" if appendfsync else "no log"

        with logged_server(run.peer_program, appendfsync) as theirs, logged_server(run.dcache, appendfsync) as ours:
            for name, pipelines in workloads.items():
                sample = functools.partial(cpu_microseconds, run, pipelines=pipelines)
                results = alternate(sample, (theirs, ours), run.rounds(7), warm_up=run.size(1, smoke=0))
                row(f"{setting}, {name}", *summarize(*results, digits=2))


@benchmark("write-log-replay")
def replay(run):
    """Time from a start after `kill -9` to the first served read, with the files in the page cache."""
    row = run.table("start after a crash, ms", run.peer_name, "dcache", "ratio")

    # The first log stays below 64 MiB, so neither server compacts it. The second is compacted.
    for count in run.size((250_000, 2_000_000), smoke=(1600,)):
        pipelines = set_pipelines((uniform("string", count // 2) for _ in range(count)), 100)

        sample = functools.partial(replay_milliseconds, run, pipelines=pipelines)
        results = alternate(sample, (run.peer_program, run.dcache), run.rounds(3), warm_up=0)
        row(f"{count:,} SETs", *summarize(*results, digits=0))


@benchmark("write-log-disk")
def disk(run):
    """Peak size of the files while values of 1,000 B are overwritten."""
    megabytes, overwrites = run.size((100, 50), smoke=(1, 2))
    keys = [f"string:{index}" for index in range(megabytes * 1000)]

    # Two sets of values alternate, so that every write changes its key. The first pass creates the keys.
    versions = [set_pipelines(keys, 1000) for _ in range(2)]

    def peak_megabytes(program):
        with logged_server(program, "everysec") as server, Peak(lambda: disk_bytes(server.directory)) as peak:
            for index in range(overwrites + 1):
                send(server, versions[index % 2])
            wait_until_quiet(run, server)

        return peak.value / 1e6

    row = run.table("peak disk use, MB", run.peer_name, "dcache", "ratio")
    results = alternate(peak_megabytes, (run.peer_program, run.dcache), run.rounds(1), warm_up=0)
    row(f"{megabytes} MB overwritten {overwrites} times", *summarize(*results, digits=0))


@benchmark("write-log-crashes")
def crashes(run):
    """Transactions that are lost or torn by `kill -9`. Fails if dcache loses or tears one."""
    durations = [random.uniform(0.1, 1) * run.size(1, smoke=0.3) for _ in range(run.rounds(50))]
    columns = ("acknowledged", "lost", "torn")
    row = run.table(f"{len(durations)} kills", *columns)

    for appendfsync in ("everysec", "always"):
        for name, program in ((run.peer_name, run.peer_program), ("dcache", run.dcache)):
            totals = collections.Counter()
            for seconds in durations:
                with logged_server(program, appendfsync) as server:
                    totals += crash_once(server, seconds)

            row(f"{name}, `{appendfsync}`", *(f"{totals[column]:,}" for column in columns))

            assert totals["acknowledged"] > 0, f"{name} acknowledged no transaction"
            if program == run.dcache:
                assert totals["lost"] == totals["torn"] == 0, "dcache must log every transaction before it replies"


@contextlib.contextmanager
def logged_server(program, appendfsync):
    """Runs `program` under the name `redis-server` with the given `appendfsync`, or without a log if it is None."""
    flags = ["--appendonly", "yes", "--appendfsync", appendfsync] if appendfsync else []

    with tempfile.TemporaryDirectory() as home:
        link = Path(home, "redis-server")
        link.symlink_to(program)
        data = Path(home, "data")

        with Redis("--dir", data, *flags, program=link, directory=data) as server:
            yield server


def summarize(theirs, ours, digits):
    medians = [f"{statistics.median(samples):,.{digits}f}" for samples in (theirs, ours)]
    return [*medians, f"{median_ratio(ours, theirs):.2f}"]


def set_pipelines(keys, value_bytes):
    """Returns full pipelines that set the keys to random values, which cannot be compressed."""
    commands = (("SET", key, random.randbytes(value_bytes)) for key in keys)
    return [encode(batch) for batch in batches(commands, DEPTH) if len(batch) == DEPTH]


def send(server, pipelines):
    with open_connections([server.port] * CONNECTIONS) as connections:
        send_pipelines(connections, pipelines, DEPTH)


def wait_until_quiet(run, server):
    """Waits until syncs, rewrites and checkpoints have ended. Returns the idle CPU time per second."""
    rates = []

    def is_quiet():
        before = cpu_seconds_with_children(server.pid)
        run.pause(QUIET_SECONDS)
        is_rewriting = server.info("persistence")["aof_rewrite_in_progress"] == "1"

        rates.append((cpu_seconds_with_children(server.pid) - before) / run.duration(QUIET_SECONDS))
        return rates[-1] < QUIET_CPU_SHARE and not is_rewriting

    wait_until(is_quiet, "the server to become idle")
    return rates[-1]


def cpu_microseconds(run, server, pipelines):
    """Returns the CPU time per SET, including the background work that follows, less the idle rate."""
    began = time.monotonic()
    before = cpu_seconds_with_children(server.pid)

    send(server, pipelines)
    idle_rate = wait_until_quiet(run, server)

    used = cpu_seconds_with_children(server.pid) - before
    idle = idle_rate * (time.monotonic() - began)
    return (used - idle) * 1e6 / (len(pipelines) * DEPTH)


def replay_milliseconds(run, program, pipelines):
    with logged_server(program, "everysec") as server:
        send(server, pipelines)
        wait_until_quiet(run, server)
        # Redis postpones writing its log while a sync is in progress.
        wait_until(lambda: server.info("persistence")["aof_buffer_length"] == "0", "the log to be written")
        keys = server.call("DBSIZE")

        server.kill()
        began = time.monotonic()
        server.start()
        seconds = time.monotonic() - began

        assert server.call("DBSIZE") == keys, f"{program} lost keys"
        return seconds * 1000


def disk_bytes(directory):
    """Returns the allocated size of the files, which the server may delete at any time."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_blocks * 512

    return total


def crash_once(server, seconds):
    """Counts the acknowledged, lost and torn jobs. An unacknowledged job counts only if it is torn."""
    acknowledged = add_jobs_until_killed(server, seconds)
    server.start()

    hashes = []
    with server.connect() as client:
        queued = collections.Counter(map(int, client.call("LRANGE", "wait", 0, -1)))
        for jobs in batches(range(acknowledged + JOBS_PER_PIPELINE), 1000):
            hashes += client.pipeline(("EXISTS", f"job:{job}") for job in jobs)

    counts = collections.Counter(acknowledged=acknowledged)
    for job, has_hash in enumerate(hashes):
        if has_hash != queued[job]:
            counts["torn"] += 1
        elif job < acknowledged and not has_hash:
            counts["lost"] += 1

    return counts


def add_jobs_until_killed(server, seconds):
    """Returns the number of acknowledged jobs."""
    is_killed = threading.Event()

    def kill():
        is_killed.set()
        server.kill()

    timer = threading.Timer(seconds, kill)
    acknowledged = 0

    with server.connect() as client:
        timer.start()
        try:
            while True:
                jobs = [transaction(acknowledged + offset) for offset in range(JOBS_PER_PIPELINE)]
                client.socket.sendall(encode(itertools.chain(*jobs)))

                for commands in jobs:
                    for _ in commands:
                        if isinstance(reply := client.read(), ReplyError):
                            raise reply
                    acknowledged += 1
        except OSError:
            if not is_killed.is_set():
                raise
        finally:
            timer.cancel()
            timer.join()

    return acknowledged


def transaction(job):
    """Returns the commands that add a job: a hash, and an element of a list."""
    return [("MULTI",), ("HSET", f"job:{job}", "data", "x" * 100), ("RPUSH", "wait", job), ("EXEC",)]
