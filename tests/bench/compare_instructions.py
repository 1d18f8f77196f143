#!/usr/bin/env python3
"""Compares the instructions per request of two builds, on two nodes with one replica. Needs valgrind.

Replication batches writes by time, so a count depends on the request rate. Both clusters therefore run at once and take turns, slowly
enough that each request is replicated on its own. Name one build twice to see the noise."""

import argparse
import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from path_instructions import VALUE, start_cluster, store_keys, take_instructions
from restarts import Wire

REQUESTS = 200

# Longer than the interval between two replication flushes.
PAUSE_SECONDS = 0.003


def sets(keys):
    return [(b"SET", key, VALUE) for key in keys], [b"+OK"] * len(keys)


def gets(keys):
    return [(b"GET", key) for key in keys], [VALUE] * len(keys)


def mset(tag):
    return [(b"MSET", b"{%s}:a" % tag, VALUE, b"{%s}:b" % tag, VALUE)], [b"+OK"]


def transaction(tag):
    requests = [(b"MULTI",), (b"INCRBY", b"{%s}:x" % tag, b"0"), (b"INCRBY", b"{%s}:y" % tag, b"0"), (b"EXEC",)]
    return requests, [b"+OK", b"+QUEUED", b"+QUEUED", b"*2", b":0", b":0"]


def workloads(local, remote):
    """Returns each workload's pipeline and its replies, with arrays flattened."""
    mixed = [key for pair in zip(local[:8], remote[:8]) for key in pair]
    return {
        "local GET": gets(local[:1]),
        "forwarded GET": gets(remote[:1]),
        "local SET": sets(local[:1]),
        "forwarded SET": sets(remote[:1]),
        "16 GETs on both nodes": gets(mixed),
        "16 SETs on both nodes": sets(mixed),
        "MSET in one slot": mset(local[0]),
        "local MULTI in one slot": transaction(local[0]),
        "forwarded MULTI in one slot": transaction(remote[0]),
    }


class Build:
    """The cluster of one build, and a client of its first node."""

    def __init__(self, dcache, cleanup):
        self.home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.nodes = start_cluster(dcache, self.home, cleanup, replicas=1)
        self.client = Wire(self.nodes[0].gateway)
        self.workloads = workloads(*store_keys(self.nodes[0], self.client))

    def send(self, name):
        requests, expected = self.workloads[name]
        replies = self.client.ask(requests)
        replies += [self.client.reply() for _ in expected[len(requests) :]]
        assert replies == expected, replies


def count_window(builds, name):
    """Returns each build's instructions per pipeline of the workload `name`."""
    for _ in range(REQUESTS):
        for build in builds:
            build.send(name)
        time.sleep(PAUSE_SECONDS)

    return [take_instructions(build.nodes, build.home, REQUESTS) for build in builds]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--windows", type=int, default=9, help="the number of measurements per workload")
    parser.add_argument("old", type=os.path.realpath)
    parser.add_argument("new", type=os.path.realpath)
    args = parser.parse_args()

    with ExitStack() as cleanup:
        builds = [Build(args.old, cleanup), Build(args.new, cleanup)]
        print("| request | old | new | median change | range |\n|---|--:|--:|--:|--:|")

        for name in builds[0].workloads:
            # The first window includes the set-up.
            count_window(builds, name)

            windows = [count_window(builds, name) for _ in range(args.windows)]
            old, new = map(median, zip(*windows))
            changes = [after / before - 1 for before, after in windows]
            spread = f"{min(changes):+.1%} to {max(changes):+.1%}"
            print(f"| {name} | {old:,.0f} | {new:,.0f} | {median(changes):+.1%} | {spread} |", flush=True)


if __name__ == "__main__":
    main()
