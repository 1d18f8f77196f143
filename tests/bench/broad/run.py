#!/usr/bin/env python3
"""Compares the server CPU time of dcache and Valkey on many workloads, and prints the ratios as a Markdown table.

node      one standalone node, against one Valkey server
primary   three nodes with one partition and one replica, connected to the primary, against Valkey with a replica
gateway   three nodes with one replica, connected to one gateway, against Valkey with a replica
workers   one standalone node with two workers, against one with a single worker; measured only on request

Both systems receive the same requests in alternating rounds. A ratio is the median of the rounds' ratios. The CPU time is
that of all server processes, less what they use when idle. Needs Linux, openssl and a quiet machine.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import statistics
import sys
import time

from client import Client, connect, encode, run_closed_loop
from servers import Servers
from workloads import all_workloads, strings

SHAPES = {
    "node": lambda servers: (servers.start_standalone(), servers.start_valkey()),
    "primary": lambda servers: (servers.start_cluster(partitions=1), servers.start_valkey_with_replica()),
    "gateway": lambda servers: (servers.start_cluster(), servers.start_valkey_with_replica()),
    "workers": lambda servers: (servers.start_standalone("--workers=2"), servers.start_standalone("--workers=1")),
}
DEFAULT_SHAPES = ("node", "primary", "gateway")

# Time after the last reply that still belongs to a sample, because replicas are applying its writes.
SETTLE_SECONDS = 0.03
IDLE_SECONDS = 1.5
SETUP_PIPELINE = 200


def load(system, commands):
    with Client(system.port) as client:
        for start in range(0, len(commands), SETUP_PIPELINE):
            client.pipeline(commands[start : start + SETUP_PIPELINE])


def measure_idle_rates(systems):
    time.sleep(IDLE_SECONDS)
    before = [system.cpu_seconds() for system in systems]

    time.sleep(IDLE_SECONDS)
    for system, start in zip(systems, before):
        system.idle_rate = (system.cpu_seconds() - start) / IDLE_SECONDS


def reply_lines(system, workload):
    """Returns the number of lines in the replies to one pipeline."""
    with Client(system.port) as client:
        client.pipeline(workload.operation())
        return client.lines * workload.depth


def make_pipelines(workload):
    assert workload.count % workload.depth == 0, "every pipeline must have the same length"
    operations = [encode(workload.operation()) for _ in range(workload.count)]

    return [b"".join(operations[start : start + workload.depth]) for start in range(0, workload.count, workload.depth)]


def sample(system, workload, pipelines, lines):
    """Returns the CPU time per operation, in microseconds."""
    port = system.tls_port if workload.uses_tls else system.port

    with contextlib.ExitStack() as stack:
        count = 0 if workload.reconnects else workload.connections
        connections = [stack.enter_context(connect(port, workload.uses_tls)) for _ in range(count)]
        run_closed_loop(connections, [encode([("PING",)])] * count, 1)

        began = time.monotonic()
        before = system.cpu_seconds()
        if workload.reconnects:
            for pipeline in pipelines:
                with connect(port, workload.uses_tls) as connection:
                    run_closed_loop([connection], [pipeline], lines)
        else:
            run_closed_loop(connections, pipelines, lines)
        time.sleep(SETTLE_SECONDS)

        used = system.cpu_seconds() - before
        idle = system.idle_rate * (time.monotonic() - began)

    return (used - idle) * 1e6 / workload.count


def compare(systems, workload, rounds):
    """Returns the median CPU time of dcache and of Valkey, and the median ratio."""
    setup = workload.setup()
    for system in systems:
        load(system, setup)

    lines = reply_lines(systems[1], workload)
    pipelines = make_pipelines(workload)

    # The first round warms up.
    pairs = [[sample(system, workload, pipelines, lines) for system in systems] for _ in range(rounds + 1)][1:]
    ours, theirs = zip(*pairs)

    return statistics.median(ours), statistics.median(theirs), statistics.median(one / other for one, other in pairs)


def measure_shape(shape, workloads, args):
    """Returns the ratio of each workload."""
    random.seed(1)
    ratios = []

    with Servers(os.path.abspath(args.dcache), os.path.abspath(args.valkey)) as servers:
        systems = SHAPES[shape](servers)
        for system in systems:
            load(system, strings())
        measure_idle_rates(systems)

        for workload in workloads:
            ours, theirs, ratio = compare(systems, workload, args.rounds)
            print(f"{shape}: {workload.name}: {ours:.1f} µs against {theirs:.1f} µs", file=sys.stderr)
            ratios.append(ratio)

    return ratios


def print_table(workloads, columns):
    def print_row(title, values):
        print("|", " | ".join([title, *(f"{value:.2f}" for value in values)]), "|")

    print("|", " | ".join(["relative CPU", *columns]), "|")
    print("|---|" + "--:|" * len(columns))

    for index, workload in enumerate(workloads):
        print_row(workload.name, [ratios[index] for ratios in columns.values()])
    for title, summarize in (("best", min), ("median", statistics.median), ("worst", max)):
        print_row(f"**{title}**", [summarize(ratios) for ratios in columns.values()])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dcache", help="the binary")
    parser.add_argument("--valkey", default=shutil.which("valkey-server"), help="use this valkey-server, built with TLS")
    parser.add_argument("--shape", action="append", choices=SHAPES, help="measure only this shape; can be repeated")
    parser.add_argument("--only", default="", metavar="TEXT", help="measure only the workloads whose names contain TEXT")
    parser.add_argument("--rounds", type=int, default=5, help="take this many samples (default: 5)")
    args = parser.parse_args()

    workloads = [workload for workload in all_workloads() if args.only in workload.name]
    if not workloads:
        parser.error(f"no workload's name contains {args.only!r}")
    if not args.valkey:
        parser.error("valkey-server was not found; install it or pass --valkey")
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")

    # Exiting normally stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    columns = {shape: measure_shape(shape, workloads, args) for shape in args.shape or DEFAULT_SHAPES}
    print_table(workloads, columns)


if __name__ == "__main__":
    main()
