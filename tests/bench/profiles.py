#!/usr/bin/env python3
"""Where the servers' CPU goes, in µs a request, and how many system calls and sleeps a request takes. Needs perf, and root for it.

    profiles.py [--parts plain,connections,gateway,nodes,scripts] [--valkey VALKEY_SERVER] [--redis REDIS_SERVER] PATH_TO_DCACHE

The loads are those of costs.py, copies.py and scripts.py. Sampling costs time itself: compare columns and rows, not with their figures.
"""

from __future__ import annotations

import argparse
import collections
import os
import re
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial

from copies import Cluster, benchmark
from costs import GET, SET, Bench, Case
from scripts import BUCKET

SAMPLES_A_SECOND = 2000

# A sample counts for the first column whose pattern is found in "library symbol".
COLUMNS = {
    "kernel": r"^\[kernel|^libc\S* \S*(recv|send|read|write|epoll|cancel)",
    "allocator": r"^libjemalloc|^libc\S* \S*(alloc|free|unlink_chunk)",
    "Lua": r"\bm?lua|singlestep|sweeplist|propagatemark|index2adr|strtod",
    "store": r"dcache_engine|dcache_keyspace",
    "session": r"dcache_core|dcache_protocol|dcache_cluster",
    "tasks": r"dcache_node|tokio|mio::",
    "rest": r"",
}


def profile(name: str, pids: list[int], requests: int, load: Callable[[int], object]) -> None:
    load(requests // 4)
    listed = ",".join(map(str, pids))
    with tempfile.TemporaryDirectory() as folder:
        during(f"perf record -q -e cpu-clock -F {SAMPLES_A_SECOND} -o {folder}/samples -p {listed}", partial(load, requests))
        # Counting system calls slows them down, so it has a run of its own.
        counting = f"perf stat -x , -e raw_syscalls:sys_enter,context-switches -o {folder}/counts -p {listed}"
        during(counting, partial(load, requests // 4))
        samples = subprocess.run(f"perf script -F ip,sym,dso -i {folder}/samples".split(), check=True, capture_output=True, text=True)
        with open(f"{folder}/counts") as file:
            calls, switches = (int(line.split(",")[0]) / (requests // 4) for line in file if line[0].isdigit())
    counts: collections.Counter[str] = collections.Counter()
    for symbol, library in re.findall(r"^ *\w+ (.*) \((.*)\)$", samples.stdout, re.MULTILINE):
        where = f"{os.path.basename(library)} {symbol}"
        counts[next(column for column, pattern in COLUMNS.items() if re.search(pattern, where))] += 1
    cells = [count / SAMPLES_A_SECOND / requests * 1e6 for count in (counts.total(), *(counts[column] for column in COLUMNS))]
    print(f"{name:<34}" + "".join(f"{cell:10.2f}" for cell in cells) + f"{calls:10.3f}{switches:10.3f}", flush=True)


def during(command: str, load: Callable[[], object]) -> None:
    """Has perf watch for as long as the load runs."""
    # The shell speaks once perf has begun, and ends with its input.
    with subprocess.Popen([*command.split(), "--", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as perf:
        if not (perf.stdout and perf.stdout.readline()):
            raise SystemExit("perf did not start; it needs root, or kernel.perf_event_paranoid=-1")
        load()


def of_case(case: Case, requests: int) -> None:
    profile(case.name, [case.server.process.pid], requests, partial(case.run, core=0))


def plain(bench: Bench) -> None:
    servers = ({"Valkey": bench.valkey()} if bench.args.valkey else {}) | {"dcache": bench.node()}
    for flags, what, requests in (("", "pipeline 16", 2_000_000), ("-P 1", "no pipeline", 200_000)):
        for words in (SET, GET):
            for name, server in servers.items():
                of_case(Case(f"{words[:3]}, {what}, {name}", server, f"{flags} {words}"), requests)


def connections(bench: Bench) -> None:
    node = bench.node()
    Case("fill", node, SET).run(500_000)
    for count in (50, 500):
        of_case(Case(f"GET, {count} connections", node, f"-c {count} {GET}"), 2_000_000)


def of_cluster(name: str, cluster: Cluster, key: str, requests: int, clients: int, gateway: bool) -> None:
    for words in (("SET", key, "v" * 100), ("GET", key)):
        profile(f"{words[0]}, {name}", cluster.pids(), requests, lambda count, words=words: benchmark(cluster, count, *words, clients=clients, gateway=gateway))


def gateway(bench: Bench) -> None:
    with Cluster(bench.args.dcache) as cluster:
        of_cluster("at its node", cluster, "n:__rand_int__", 1_000_000, 50, False)
        of_cluster("through a gateway", cluster, "n:__rand_int__", 500_000, 50, True)


def nodes(bench: Bench) -> None:
    for count in (3, 9):
        with Cluster(bench.args.dcache, "256MiB", 1, count) as cluster:
            of_cluster(f"{count} nodes", cluster, "e:__rand_int__", 1_000_000, 60, False)


def scripts(bench: Bench) -> None:
    redis = bench.serve(f"{bench.args.redis} --bind 127.0.0.1 --port {{port}} --save ''")
    for name, server in (("Redis", redis), ("dcache", bench.node(cores="0,1"))):

        def load(requests: int, port: int = server.port) -> None:
            words = [*f"redis-benchmark -q -p {port} -r 100000 -n {requests} eval".split(), BUCKET, "1", "bucket:__rand_int__", "1000", "10", "100"]
            subprocess.run(words, check=True, capture_output=True)

        profile(f"EVAL, no pipeline, {name}", [server.process.pid], 120_000, load)


def main() -> None:
    parts = {part.__name__: part for part in (plain, connections, gateway, nodes, scripts)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default=",".join(parts))
    parser.add_argument("--valkey")
    parser.add_argument("--redis", default="redis-server")
    parser.add_argument("dcache", type=os.path.realpath)
    args = parser.parse_args()
    if unknown := set(args.parts.split(",")) - set(parts):
        parser.error(f"no part is named {min(unknown)}; there are {', '.join(parts)}")
    print(" " * 34 + "".join(f"{column:>10}" for column in ("all", *COLUMNS, "calls", "switches")))
    for part in args.parts.split(","):
        with Bench(args) as bench:
            parts[part](bench)


if __name__ == "__main__":
    main()
