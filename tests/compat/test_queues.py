"""Runs queue and lock libraries with default settings, and checks that every job runs exactly once.

A script in queues/ is started as four consumers and one producer, spread over the gateways. `harness.py` and `harness.cjs` read
the settings from the environment. The processes report on standard output, so the check does not depend on the server:

    @ready          the process is set up; once all are, each receives a line on standard input
    @done JOB PART  a job ran; PART numbers the steps of a flow or the recipients of a message
    @error TEXT     the library raised or logged an error

The producer must exit with status 0. Consumers are killed at the end. Other output is shown only after a failure.
"""

import contextlib
import os
import queue
import subprocess
import tempfile
import threading
import time
from collections import deque

import pytest
from dcache_support import Cluster
from programs import COMPAT, kill_group

pytestmark = pytest.mark.ci

# The script and the packages of each library. Each has its own environment, because Celery and arq need different redis-py versions.
LIBRARIES = {
    "celery": ("celery_tasks.py", ["celery[redis]"]),
    "bullmq": ("bullmq.cjs", ["bullmq", "ioredis"]),
    "bullmq-flow": ("bullmq_flow.cjs", ["bullmq", "ioredis"]),
    "arq": ("arq_jobs.py", ["arq"]),
    "channels_redis": ("channels_group.py", ["channels_redis"]),
    "bee-queue": ("bee_queue.cjs", ["bee-queue"]),
    "bottleneck": ("bottleneck.cjs", ["bottleneck", "ioredis"]),
    "python-redis-lock": ("python_redis_lock.py", ["python-redis-lock"]),
}

CONSUMERS = 4
PARTS = {"bullmq-flow": 2, "channels_redis": CONSUMERS}
# Seconds allowed between reports. The whole run is allowed this plus TIMEOUT_PER_JOB for each job.
PROGRESS_TIMEOUT = 60.0
TIMEOUT_PER_JOB = 0.1
# Seconds to watch for duplicates and errors after the last job.
GRACE_PERIOD = 1.0


class Failure(Exception):
    """A library error, a duplicate job or a missed deadline."""


class Run(contextlib.ExitStack):
    """The processes of one library and their reports. Leaving the context kills them."""

    def __init__(self, jobs: int, parts: int) -> None:
        super().__init__()
        self.pending = {f"{job} {part}" for job in range(jobs) for part in range(parts)}
        self.deadline = time.monotonic() + PROGRESS_TIMEOUT + jobs * TIMEOUT_PER_JOB
        self.processes: list[subprocess.Popen[str]] = []
        self.reports: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()
        self.output: deque[str] = deque(maxlen=20)
        self.ready = 0
        self.producer_finished = False

    def spawn(self, name: str, command: list[str], settings: dict[str, str]) -> None:
        process = subprocess.Popen(command, env=os.environ | settings, cwd=COMPAT / "queues", stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                   stderr=subprocess.STDOUT, text=True, errors="replace", start_new_session=True)
        self.callback(kill_group, process)
        self.processes.append(process)
        threading.Thread(target=self.read_output, args=(name, process), daemon=True).start()

    def read_output(self, name: str, process: subprocess.Popen[str]) -> None:
        assert process.stdout
        for line in process.stdout:
            if line.startswith("@"):
                self.reports.put((name, line.rstrip()))
            else:
                self.output.append(f"  {name}: {line.rstrip()[:300]}\n")
        self.reports.put((name, f"@exit {process.wait()}"))

    def start(self) -> None:
        for process in self.processes:
            # A process that has exited is reported by `read_output`.
            with contextlib.suppress(BrokenPipeError):
                assert process.stdin
                os.write(process.stdin.fileno(), b"start\n")

    def receive(self, timeout: float) -> bool:
        """Handles the next report. Returns False if none arrives within `timeout` seconds."""
        try:
            name, line = self.reports.get(timeout=timeout)
        except queue.Empty:
            return False
        kind, _, text = line.partition(" ")
        if kind == "@ready":
            self.ready += 1
        elif kind == "@done":
            if text not in self.pending:
                raise Failure(f"{name}: duplicate or unknown job and part: {text}")
            self.pending.remove(text)
        elif line == "@exit 0":
            self.producer_finished |= name == "producer"
        else:
            raise Failure(f"{name}: {line[1:400]}")
        return True

    def await_progress(self) -> None:
        remaining = self.deadline - time.monotonic()
        if remaining <= 0 or not self.receive(min(remaining, PROGRESS_TIMEOUT)):
            raise Failure(f"timed out with {self.ready} processes ready and {len(self.pending)} jobs or parts missing: "
                          f"{sorted(self.pending)[:5]}")


def round_counters(cluster: Cluster) -> dict[str, int]:
    stats = cluster.nodes[0].info("stats")
    return {name: int(stats[f"dcache_{name}"]) for name in ("round_trips", "round_retries") if f"dcache_{name}" in stats}


def check(run: Run, jobs: int, cluster: Cluster, command: list[str]) -> str:
    """Runs the jobs and returns a summary, or raises `Failure`."""
    assert cluster.nodes[0].call("FLUSHALL") == b"OK"

    gateways = [node.address for node in cluster.nodes]
    marker = os.path.join(run.enter_context(tempfile.TemporaryDirectory()), "critical-section")
    for index in range(CONSUMERS + 1):
        settings = {"GATEWAY": gateways[index % len(gateways)], "JOBS": str(jobs), "CONSUMERS": str(CONSUMERS),
                    "INDEX": str(index), "MARKER": marker}
        run.spawn(f"consumer {index}" if index < CONSUMERS else "producer", command, settings)
    while run.ready < len(run.processes):
        run.await_progress()

    before, started = round_counters(cluster), time.monotonic()
    run.start()
    while run.pending or not run.producer_finished:
        run.await_progress()
    seconds, after = time.monotonic() - started, round_counters(cluster)
    while run.receive(GRACE_PERIOD):
        pass
    costs = "".join(f"  {(after[name] - before[name]) / jobs:6.2f} {name}/job" for name in before)
    return f"{jobs} jobs {seconds:6.1f} s{costs}"


def run_library(library, cluster, install, jobs):
    script, packages = LIBRARIES[library]
    if script.endswith(".py"):
        command = [install.python(*packages), script]
    else:
        command = ["env", f"NODE_PATH={install.node(*packages)}/node_modules", "node", script]

    with Run(jobs, PARTS.get(library, 1)) as run:
        try:
            print(check(run, jobs, cluster, command))
        except BaseException:
            print("".join(run.output.copy()))
            raise


def remote_calls(cluster):
    """Returns the number of calls that scripts have recently made to other nodes."""
    reports = [node["report"] for node in cluster.status()["nodes"]]
    return sum(scripts["calls"] for report in reports for scripts in report.get("remoteScripts", []))


@pytest.fixture(scope="module")
def cluster(dcache, node_variables, pytestconfig):
    with Cluster(dcache, pytestconfig.getoption("nodes"), variables=node_variables) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def unpinned_cluster(dcache, node_variables, pytestconfig):
    with Cluster(dcache, pytestconfig.getoption("nodes"), variables=node_variables) as cluster:
        for pattern in ("bull:*:", "bq:*:"):
            cluster.cli.run("pin", "delete", pattern, "--yes", "--confirm", pattern)
        yield cluster


@pytest.mark.parametrize("library", LIBRARIES)
def test_every_job_runs_exactly_once(library, cluster, install, pytestconfig):
    calls_before = remote_calls(cluster)
    run_library(library, cluster, install, pytestconfig.getoption("jobs"))

    if library in ("bullmq", "bee-queue"):
        assert remote_calls(cluster) <= calls_before, "the scripts called other nodes, although the queue is pinned"


@pytest.mark.parametrize("library", ["bullmq", "bullmq-flow", "bee-queue"])
def test_jobs_run_once_without_pin_rules(library, unpinned_cluster, install, pytestconfig):
    run_library(library, unpinned_cluster, install, pytestconfig.getoption("jobs"))
