#!/usr/bin/env python3
"""What keys on disk cost and bring, and that nothing half written is ever used.

    disk.py [--mib 4096] [--parts write,away,kills] [--away-seconds 300] [--kills 50] [--seed 1] PATH_TO_DCACHE

Values have 1,000 bytes. `write`: one node writes all keys to disk while a client overwrites 10,000 a second; then redis-server does, by
BGSAVE. `away`: one of three nodes is stopped, 5 % of the keys change, and it comes back; then all are stopped in order and started.
`kills`: a node or the command gets SIGKILL at a random moment of a snapshot, a restore, an import or a warm start, with 32 MiB of keys.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from typing import Any

from restarts import Cluster, Node, Wire, free_doors, wait_until

VALUE_BYTES = 1000
BATCH = 500


def key(number: int) -> bytes:
    return b"key:%012d" % number


def value(number: int, version: int = 0) -> bytes:
    return (b"%d:%d:" % (number, version)).ljust(VALUE_BYTES, b"v")


def fill(door: str, numbers: range, version: int = 0) -> None:
    wire = Wire(door)
    for first in range(0, len(numbers), BATCH):
        words = [word for number in numbers[first : first + BATCH] for word in (key(number), value(number, version))]
        wait_until("a batch is written", lambda words=words: wire.ask([(b"MSET", *words)]) == [b"+OK"])


def count_wrong(door: str, numbers: range, version: Callable[[int], int] = lambda _: 0) -> int:
    wire, wrong = Wire(door), 0
    for first in range(0, len(numbers), BATCH):
        batch = numbers[first : first + BATCH]
        found = wire.ask([(b"GET", key(number)) for number in batch])
        wrong += sum(got != value(number, version(number)) for number, got in zip(batch, found, strict=True))
    return wrong


def start(node: Node, *words: str) -> subprocess.Popen[bytes]:
    command, home = [node.dcache, *words, "--endpoint", node.control], {**os.environ, "HOME": node.home}
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=home)


def run(node: Node, *words: str) -> bytes:
    process = start(node, *words)
    told = process.communicate()[0]
    if process.returncode:
        raise SystemExit(f"dcache {' '.join(words)} ended with {process.returncode}: {told.decode()}")
    return told


def report(node: Node) -> dict[str, Any]:
    nodes = json.loads(node.get("/v1/cluster")[1] or b"{}").get("nodes", [])
    return next((one.get("report") or {} for one in nodes if one["name"] == node.name), {})


def has_files(node: Node, count: int) -> bool:
    folder = os.path.join(node.home, node.name, "store")
    return os.path.isdir(folder) and sum(name.endswith(".part") for name in os.listdir(folder)) >= count


def wait_until_ready(nodes: Iterable[Node]) -> None:
    for node in nodes:
        wait_until(f"{node.name} is ready", lambda node=node: node.get("/readyz")[0] == 200, 300)


def usage(pid: int) -> tuple[float, float]:
    """Resident MiB, and seconds of CPU with those of the children that have ended."""
    with open(f"/proc/{pid}/stat") as file:
        parts = file.read().rsplit(")", 1)[1].split()
    return int(parts[21]) * os.sysconf("SC_PAGE_SIZE") / 2**20, sum(map(int, parts[11:15])) / os.sysconf("SC_CLK_TCK")


def overwrite(door: str, pid: int, keys: int, is_over: Callable[[], bool]) -> tuple[float, str]:
    """Ten writes every millisecond, timed from when they were due. Returns the most resident MiB, and the other figures."""
    wire, waits, (resident, cpu), begun = Wire(door), [], usage(pid), time.perf_counter()
    while len(waits) % 500 != 499 or not is_over():
        due = begun + len(waits) / 1000
        time.sleep(max(0, due - time.perf_counter()))
        wire.ask([(b"SET", key(number), value(number, 1)) for number in random.sample(range(keys), 10)])
        waits.append((time.perf_counter() - due) * 1000)
        if len(waits) % 100 == 0:
            resident = max(resident, usage(pid)[0])
    took, p99 = time.perf_counter() - begun, statistics.quantiles(waits, n=100)[98]
    return resident, f"{took:.0f} s, p99 {p99:.2f} ms, longest {max(waits):.0f} ms, {(usage(pid)[1] - cpu) / took:.2f} cores"


def before_and_during(name: str, door: str, pid: int, keys: int, begin: Callable[[], object], is_over: Callable[[], bool]) -> None:
    fill(door, range(keys))
    until = time.monotonic() + 15
    before, figures = overwrite(door, pid, keys, lambda: time.monotonic() > until)
    print(f"{name} before: {figures}")
    begin()
    during, figures = overwrite(door, pid, keys, is_over)
    print(f"{name} while it writes to disk: {figures}, {during - before:.0f} MiB more", flush=True)


def write(args: argparse.Namespace, keys: int) -> None:
    with tempfile.TemporaryDirectory() as home:
        node = Node(args.dcache, home, "n1", args.mib * 5 // 4)
        try:
            persist = ("namespace", "set", "default", "--persist", "1s")
            before_and_during("dcache", node.gateway, node.process.pid, keys, lambda: run(node, *persist), lambda: has_files(node, 1024))
        finally:
            node.process.kill()
            node.process.wait()
    with tempfile.TemporaryDirectory() as home:
        door = free_doors(1)[0]
        flags = ["--bind", "127.0.0.1", "--port", door.split(":")[1], "--save", "", "--dir", home, "--rdbcompression", "no"]
        with subprocess.Popen(["redis-server", *flags], stdout=subprocess.PIPE) as redis:
            try:
                next(line for line in redis.stdout or () if b"Ready to accept" in line)
                wire = Wire(door)

                def figure(name: bytes) -> int:
                    return int((wire.ask([(b"INFO", b"persistence")])[0] or b"").split(name + b":")[1].split()[0])

                before_and_during("Redis", door, redis.pid, keys, lambda: wire.ask([(b"BGSAVE",)]), lambda: figure(b"rdb_bgsave_in_progress") == 0)
                print(f"Redis's child: {figure(b'rdb_last_cow_size') >> 20} MiB of pages copied")
            finally:
                redis.kill()


def stop_and_start(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.process.terminate()
    for node in cluster.nodes:
        node.process.wait()
    for node in cluster.nodes:
        node.start()


def away(args: argparse.Namespace, keys: int) -> None:
    with Cluster(args.dcache, 3, args.mib) as cluster:
        first, _, absent = cluster.nodes
        run(first, "namespace", "set", "default", "--persist", "stop")
        fill(first.gateway, range(keys))
        wait_until("all copies are in sync", cluster.is_whole)
        held = report(absent)["memoryUsedBytes"]
        run(first, "cluster", "maintenance", "on", absent.name, "--for", "1h", "--yes")
        print(f"stopped in {absent.stop():.1f} s")
        until = time.monotonic() + args.away_seconds
        fill(first.gateway, range(0, keys, 20), 1)
        time.sleep(max(0, until - time.monotonic()))
        begun = time.monotonic()
        absent.start()
        wait_until_ready([absent])
        wait_until("all copies are in sync", cluster.is_whole)
        took = time.monotonic() - begun
        time.sleep(1.5)
        figures = report(absent)["replication"]
        print(f"in sync after {took:.1f} s: {figures['compared']} copies compared, {figures['copied']} copied whole; ", end="")
        print(f"{figures['syncBytes'] >> 20} of {held >> 20} MiB over the network ({figures['syncBytes'] / held:.1%})", flush=True)
        run(first, "cluster", "maintenance", "off", absent.name, "--yes")
        begun = time.monotonic()
        stop_and_start(cluster)
        wait_until_ready(cluster.nodes)
        took, sample = time.monotonic() - begun, range(0, keys, 7)
        wrong = count_wrong(first.gateway, sample, lambda number: int(number % 20 == 0))
        print(f"all stopped and ready again in {took:.1f} s: {wrong} of {len(sample)} keys missing or wrong")


class Kills:
    """Each method named for an operation runs it with one SIGKILL; afterwards the cluster is to have all keys."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster, self.random, self.keys = cluster, random.Random(seed), range(32 * 2**20 // VALUE_BYTES)
        self.first, self.file = cluster.nodes[0], os.path.join(cluster.home, "all.rdb")
        run(self.first, "namespace", "set", "default", "--persist", "stop")
        fill(self.first.gateway, self.keys)
        run(self.first, "export", "--rdb", self.file)
        self.snapshot = ""

    def kill_node(self, within: float) -> None:
        time.sleep(self.random.uniform(0, within))
        node = self.random.choice(self.cluster.nodes)
        node.process.kill()
        node.process.wait()
        node.start()

    def create(self) -> None:
        folder = tempfile.mkdtemp(dir=self.cluster.home)
        run(self.first, "snapshot", "create", "--to", folder, "--no-wait")
        self.kill_node(1)
        wait_until("the snapshot is whole", lambda: any(os.path.exists(f"{folder}/{name}/manifest.json") for name in os.listdir(folder)))
        self.snapshot = os.path.join(folder, os.listdir(folder)[0])
        run(self.first, "snapshot", "verify", self.snapshot, "--deep")

    def bring_back(self, *words: str) -> None:
        wait_until("all is flushed", lambda: Wire(self.first.gateway).ask([(b"FLUSHALL",)]) == [b"+OK"])
        process = start(self.first, *words)
        if self.random.random() < 0.5:
            self.kill_node(0.3)
        else:
            time.sleep(self.random.uniform(0, 0.3))
            process.kill()
        process.communicate()
        if process.returncode:
            wait_until_ready(self.cluster.nodes)
            run(self.first, *words)

    def restore(self) -> None:
        self.bring_back("snapshot", "restore", self.snapshot, "--yes")

    def import_file(self) -> None:
        self.bring_back("import", self.file, "--yes")

    def load(self) -> None:
        stop_and_start(self.cluster)
        self.kill_node(1.5)


def kills(args: argparse.Namespace, _keys: int) -> None:
    with Cluster(args.dcache, 3, 256) as cluster:
        lab, failed = Kills(cluster, args.seed), 0
        for number in range(args.kills):
            operation = (lab.create, lab.restore, lab.import_file, lab.load)[number % 4]
            operation()
            wait_until_ready(cluster.nodes)
            wait_until("all copies are in sync", cluster.is_whole)
            wrong = count_wrong(lab.first.gateway, lab.keys)
            print(f"{number + 1} {operation.__name__}: {wrong} of {len(lab.keys)} keys missing or wrong", flush=True)
            if wrong:
                failed += 1
                fill(lab.first.gateway, lab.keys)
        if failed:
            raise SystemExit(f"keys were lost in {failed} of {args.kills} rounds")


def main() -> None:
    parts = {part.__name__: part for part in (write, away, kills)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=4096)
    parser.add_argument("--parts", default=",".join(parts))
    parser.add_argument("--away-seconds", type=int, default=300)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("dcache", type=os.path.realpath)
    args = parser.parse_args()
    for name in args.parts.split(","):
        parts[name](args, args.mib * 2**20 // VALUE_BYTES)


if __name__ == "__main__":
    main()
