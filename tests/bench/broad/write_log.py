#!/usr/bin/env python3
"""Compares dcache's write log with Valkey's append-only file, and prints Markdown tables.

crashes   jobs that survive `kill -9` while a client sends MULTI, HSET, RPUSH and EXEC; totals of all kills
cpu       server CPU time of a pipelined SET of 100 B, for each `appendfsync` and with the log off
disk      peak size of the files while a data set of 1,000 B values is overwritten
replay    time from a start after `kill -9` to the first served GET, with the files in the page cache

Both servers start from the same arguments and receive the same requests, in alternating rounds. Costs are medians, and a
ratio is the median of the rounds' ratios. CPU time includes forked rewrites. The files are in TMPDIR, which must be on a
real disk for syncs to cost anything. Needs Linux, openssl and a quiet machine.
"""

import argparse
import collections
import functools
import math
import os
import random
import shutil
import signal
import statistics
import sys
from collections.abc import Callable

import write_log_costs as costs
from logged_server import LoggedServer
from servers import Servers
from workloads import uniform, zipf
from write_log_crashes import COLUMNS, crash_once

SMALL_VALUE_BYTES = 100
LARGE_VALUE_BYTES = 1000


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(title: str, *columns: str) -> None:
    print()
    print_row(title, *columns)
    print("|---|" + "--:|" * len(columns))


def print_comparison(title: str, ours: list[float], theirs: list[float], digits: int) -> None:
    if any(map(math.isnan, ours + theirs)):
        cells = ["lost keys" if any(map(math.isnan, samples)) else "complete" for samples in (ours, theirs)]
        print_row(title, *cells, "")
        return

    medians = [f"{statistics.median(samples):,.{digits}f}" for samples in (ours, theirs)]
    ratio = statistics.median(one / other for one, other in zip(ours, theirs, strict=True))
    print_row(title, *medians, f"{ratio:.2f}")


def sample_fresh_servers(servers: Servers, rounds: int, measure: Callable[[LoggedServer], float]) -> list[list[float]]:
    """Returns the samples of dcache and of Valkey. Each sample has a new server with `appendfsync everysec`."""
    samples: list[list[float]] = [[], []]
    for _ in range(rounds):
        for program, results in zip((servers.dcache, servers.valkey), samples, strict=True):
            with LoggedServer(servers, program, "everysec") as server:
                results.append(measure(server))

    return samples


def measure_crashes(servers: Servers, args: argparse.Namespace) -> None:
    print_header(f"{args.kills} kills", *COLUMNS)
    durations = [random.uniform(0.1, 1) * args.seconds for _ in range(args.kills)]

    for appendfsync in ("everysec", "always"):
        for name, program in (("Valkey", servers.valkey), ("dcache", servers.dcache)):
            totals: collections.Counter[str] = collections.Counter()
            for seconds in durations:
                with LoggedServer(servers, program, appendfsync) as server:
                    totals += crash_once(server, seconds)

            print_row(f"{name}, `{appendfsync}`", *(f"{totals[column]:,}" for column in COLUMNS))


def measure_cpu(servers: Servers, args: argparse.Namespace) -> None:
    workloads = {
        name: costs.set_pipelines((choose("string") for _ in range(args.requests)), SMALL_VALUE_BYTES)
        for name, choose in (("random keys", uniform), ("Zipf", zipf))
    }

    def compare(other_program: str, appendfsync: str | None) -> None:
        setting = f"`{appendfsync}`" if appendfsync else "log off"
        ours = LoggedServer(servers, servers.dcache, appendfsync)
        theirs = LoggedServer(servers, other_program, appendfsync)

        with ours, theirs:
            for name, pipelines in workloads.items():
                # The first round warms up.
                pairs = [[costs.cpu_microseconds(server, pipelines) for server in (ours, theirs)] for _ in range(args.rounds + 1)]
                our_samples, their_samples = map(list, zip(*pairs[1:], strict=True))
                print_comparison(f"{setting}, {name}", our_samples, their_samples, digits=2)

    print_header("CPU per SET, µs", "dcache", "Valkey", "ratio")
    for appendfsync in (None, "no", "everysec", "always"):
        compare(servers.valkey, appendfsync)

    if args.baseline:
        print_header("CPU per SET, µs", "dcache", "baseline", "ratio")
        compare(os.path.abspath(args.baseline), None)


def measure_disk(servers: Servers, args: argparse.Namespace) -> None:
    keys = [f"string:{index}" for index in range(args.megabytes * 10**6 // LARGE_VALUE_BYTES)]

    # Two sets of values alternate, so that every write changes its key. The first pass creates the keys.
    versions = [costs.set_pipelines(keys, LARGE_VALUE_BYTES) for _ in range(2)]
    passes = [versions[index % 2] for index in range(args.overwrites + 1)]

    print_header("peak disk use, MB", "dcache", "Valkey", "ratio")
    ours, theirs = sample_fresh_servers(servers, args.rounds, functools.partial(costs.peak_disk_megabytes, passes=passes))
    print_comparison(f"{args.megabytes} MB overwritten {args.overwrites} times", ours, theirs, digits=0)


def measure_replay(servers: Servers, args: argparse.Namespace) -> None:
    print_header("start to first GET, ms", "dcache", "Valkey", "ratio")

    # By default the first log stays below 64 MiB, so neither server compacts it, and the second is compacted.
    for count in (args.requests // 4, args.requests * 2):
        key_count = count // 2
        pipelines = costs.set_pipelines((uniform("string", key_count) for _ in range(count)), SMALL_VALUE_BYTES)

        measure = functools.partial(costs.replay_milliseconds, pipelines=pipelines)
        ours, theirs = sample_fresh_servers(servers, args.rounds, measure)
        print_comparison(f"{count:,} SETs among {key_count:,} keys", ours, theirs, digits=0)


PARTS = {"crashes": measure_crashes, "cpu": measure_cpu, "disk": measure_disk, "replay": measure_replay}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dcache", help="the binary")
    parser.add_argument("--valkey", default=shutil.which("valkey-server"), help="use this valkey-server")
    parser.add_argument("--baseline", metavar="DCACHE", help="also compare the CPU time with this build's, with the log off")
    parser.add_argument("--part", action="append", choices=PARTS, help="measure only this part; can be repeated")
    parser.add_argument("--rounds", type=int, default=5, help="take this many samples (default: 5)")
    parser.add_argument("--kills", type=int, default=50, help="kill each server this many times (default: 50)")
    parser.add_argument("--seconds", type=float, default=3, help="write for up to this long before a kill (default: 3)")
    parser.add_argument("--requests", type=int, default=1_000_000, help="send this many SETs per sample (default: 1000000)")
    parser.add_argument("--megabytes", type=int, default=100, help="overwrite a data set of this size (default: 100)")
    parser.add_argument("--overwrites", type=int, default=50, help="overwrite it this many times (default: 50)")
    args = parser.parse_args()

    if not args.valkey:
        parser.error("valkey-server was not found; install it or pass --valkey")
    if min(args.rounds, args.kills, args.seconds, args.megabytes, args.overwrites) <= 0:
        parser.error("counts, sizes and durations must be positive")
    if args.requests < 1000:
        parser.error("--requests must be at least 1000")

    return args


def main() -> None:
    args = parse_arguments()

    # Exiting normally stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    with Servers(os.path.abspath(args.dcache), os.path.abspath(args.valkey)) as servers:
        for part in args.part or PARTS:
            random.seed(1)
            PARTS[part](servers, args)


if __name__ == "__main__":
    main()
