#!/usr/bin/env python3
"""How soon a node that was killed serves its share again, what clients notice of that, and what nodes cost while nobody asks.

    returns.py [--mib 256] [--rounds 5] [--parts share,idle] PATH_TO_DCACHE

Three nodes with 1,024 partitions and one further copy. `share`: a client at another node's gateway sends 1,000 requests a second, one in
ten a write, each timed from when it was due. Its p99 is told before the kill, while the node's copies are built, and while it takes
its partitions back.
"""

from __future__ import annotations

import argparse
import glob
import json
import multiprocessing
import os
import random
import statistics
import time

from disk import VALUE_BYTES, fill, key, value
from restarts import Cluster, Node, Wire, wait_until


class Reader(multiprocessing.Process):
    """A process of its own, so that nothing else in this script holds it up."""

    def __init__(self, door: str, keys: int) -> None:
        super().__init__(daemon=True)
        self.door, self.keys, self.is_over = door, keys, multiprocessing.Event()
        self.result: multiprocessing.Queue[list[float]] = multiprocessing.Queue()
        self.start()

    def run(self) -> None:
        wire, waits_ms, begun = Wire(self.door), [], time.perf_counter()
        while not self.is_over.is_set():
            due, number = begun + len(waits_ms) / 1000, random.randrange(self.keys)
            time.sleep(max(0, due - time.perf_counter()))
            reply = wire.ask([(b"SET", key(number), value(number)) if random.random() < 0.1 else (b"GET", key(number))])[0]
            waits_ms.append((time.perf_counter() - due) * 1000 if reply in (b"+OK", value(number)) else float("inf"))
        self.result.put(waits_ms)

    def p99_ms(self) -> float:
        """Ends the reader."""
        self.is_over.set()
        waits_ms = self.result.get()
        return sorted(waits_ms)[len(waits_ms) * 99 // 100]


def served_by(asked: Node, name: str) -> int:
    return next(node["partitions"] for node in json.loads(asked.get("/v1/cluster")[1])["nodes"] if node["name"] == name)


def share(cluster: Cluster, args: argparse.Namespace) -> None:
    first, keys, ratios = cluster.nodes[0], args.mib * 2**20 // VALUE_BYTES, []
    fill(first.gateway, range(keys))
    for number in range(args.rounds):
        victim = cluster.nodes[1 + number % 2]
        wait_until("all copies are in sync", cluster.is_whole)
        had, reader = served_by(first, victim.name), Reader(first.gateway, keys)
        time.sleep(8)
        before = reader.p99_ms()
        victim.process.kill()
        victim.process.wait()
        wait_until("others serve for it", lambda victim=victim: served_by(first, victim.name) == 0)
        time.sleep(1)
        reader, begun = Reader(first.gateway, keys), time.monotonic()
        victim.start()
        wait_until("its copies are built", lambda victim=victim: victim.get("/readyz")[0] == 200)
        built, building, reader = time.monotonic() - begun, reader.p99_ms(), Reader(first.gateway, keys)
        while served_by(first, victim.name) < had and time.monotonic() < begun + 120:
            time.sleep(0.5)
        took, during = time.monotonic() - begun, reader.p99_ms()
        ratios.append(during / before)
        print(f"{victim.name} is ready after {built:.1f} s and serves its {had} after {took:.1f} s; ", end="")
        print(f"p99 {before:.2f} ms before, {building:.2f} ms until it is ready, {during:.2f} ms from then on", flush=True)
    print(f"p99 while partitions go back: {statistics.median(ratios):.1f} times that of before, at the median")


def cpu_seconds(node: Node) -> float:
    total = 0
    for path in glob.glob(f"/proc/{node.process.pid}/task/*/schedstat"):
        with open(path) as file:
            total += int(file.read().split()[0])
    return total / 1e9


def idle(cluster: Cluster, _args: argparse.Namespace) -> None:
    time.sleep(15)
    before = [cpu_seconds(node) for node in cluster.nodes]
    time.sleep(30)
    shares = [(cpu_seconds(node) - had) / 30 for node, had in zip(cluster.nodes, before, strict=True)]
    print("idle nodes take", ", ".join(f"{one:.2%}" for one in shares), "of a core")


def main() -> None:
    parts = {part.__name__: part for part in (share, idle)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--parts", default=",".join(parts))
    parser.add_argument("dcache", type=os.path.realpath)
    args = parser.parse_args()
    for name in args.parts.split(","):
        with Cluster(args.dcache, 3, args.mib + 256) as cluster:
            wait_until("all copies are in sync", cluster.is_whole)
            parts[name](cluster, args)


if __name__ == "__main__":
    main()
