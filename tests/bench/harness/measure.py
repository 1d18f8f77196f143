"""Measurements of CPU time and peaks, and the statistics of rounds."""

import contextlib
import math
import os
import statistics
import threading
import time
from pathlib import Path

from dcache_support import cpu_seconds

MIB = 1 << 20
PEAK_POLL_INTERVAL_SECONDS = 0.01


class System:
    """Server processes whose CPU time is measured together. Clients connect to the first."""

    def __init__(self, *servers):
        self.servers = servers
        self.port = servers[0].port
        # CPU time that heartbeats and other timers take, in seconds per second.
        self.idle_rate = 0.0

    @classmethod
    def from_cluster(cls, cluster):
        """Returns the cluster's nodes, starting with the one that is the primary of the most partitions."""
        members = sorted(cluster.status()["nodes"], key=lambda member: -member["partitions"])

        return cls(*(cluster.node(member["name"]) for member in members))

    def cpu_seconds(self):
        return cpu_seconds(*(server.pid for server in self.servers))

    def cpu_microseconds(self, action, operations, settle_seconds=0.0):
        """Returns the CPU time per operation that `action` causes, less the idle rate.

        The sample continues for `settle_seconds` after `action`, while replicas apply its writes.
        """
        began = time.monotonic()
        before = self.cpu_seconds()

        action()
        time.sleep(settle_seconds)

        used = self.cpu_seconds() - before
        idle = self.idle_rate * (time.monotonic() - began)
        return (used - idle) * 1e6 / operations


def measure_idle_rates(systems, seconds):
    began = time.monotonic()
    before = [system.cpu_seconds() for system in systems]

    time.sleep(seconds)
    for system, start in zip(systems, before, strict=True):
        system.idle_rate = (system.cpu_seconds() - start) / (time.monotonic() - began)


def cpu_seconds_with_children(pid):
    """Returns the CPU time of a process, and of its forked saves and rewrites that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    child_ticks = int(fields[13]) + int(fields[14])

    return cpu_seconds(pid) + child_ticks / os.sysconf("SC_CLK_TCK")


class Background:
    """Calls `step` repeatedly on another thread for the length of a `with` block, which raises any error of `step`."""

    def __init__(self):
        self.is_stopping = threading.Event()
        self.thread = threading.Thread(target=self.repeat, daemon=True)
        self.error = None

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_stopping.set()
        self.thread.join()
        if self.error:
            raise self.error

    def repeat(self):
        try:
            while not self.is_stopping.is_set():
                self.step()
        except Exception as error:  # noqa: BLE001 (raised again by __exit__)
            self.error = error

    def step(self):
        raise NotImplementedError


class Peak(Background):
    """The highest result of `read` during a `with` block, in `value`. It polls, so it can miss a short peak."""

    def __init__(self, read):
        super().__init__()
        self.read = read
        self.value = read()

    def step(self):
        self.is_stopping.wait(PEAK_POLL_INTERVAL_SECONDS)
        self.value = max(self.value, self.read())


@contextlib.contextmanager
def on_core(index):
    """Pins this thread, and the processes that it starts, to one core. An index beyond the last core selects the last."""
    allowed = os.sched_getaffinity(0)
    cores = sorted(allowed)

    os.sched_setaffinity(0, {cores[min(index, len(cores) - 1)]})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def alternate(sample, cases, rounds, warm_up=1):
    """Calls `sample` for each case in turn, so that noise affects all cases alike. Returns the samples of each case."""
    results = [[sample(case) for case in cases] for _ in range(warm_up + rounds)]

    return list(zip(*results[warm_up:], strict=True))


def ratio(numerator, denominator):
    return numerator / denominator if denominator else math.nan


def median_ratio(samples, baseline):
    """Returns the median of the rounds' ratios."""
    return statistics.median(ratio(*pair) for pair in zip(samples, baseline, strict=True))


def quantile(samples, share):
    """Returns the sample that `share` of the samples are below, or NaN if there are none."""
    return sorted(samples)[int(len(samples) * share)] if samples else math.nan
