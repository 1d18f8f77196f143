#!/usr/bin/env python3
"""What rounds of restarts cost a cluster that holds data, and how much memory nodes take while they are written. Python 3; `memory` also
needs redis-benchmark.

    restarts.py ready [--nodes 3] [--mib 1024] [--rounds 20] PATH_TO_DCACHE
    restarts.py row [the same]
    restarts.py memory [--limits 64,256,2048] [--values 100,1000,20000] PATH_TO_DCACHE

`ready` stops one node after the other by SIGTERM, starts it again and waits for its /readyz, as a StatefulSet does, while two clients
write. `row` waits only until the new process answers, as `systemctl restart` host by host does. After each round every key is looked for;
half of them are of a strong namespace. `memory` writes 1.6 times what three nodes hold with one further copy, and prints the most that
any of them had resident meanwhile beside its limit + 15 % + 28 MiB."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

VALUE = b"v" * 10_000
SPEC = 'name: restarts\ncopies: 1\nnodes:\n{}namespaces:\n  - {{name: strong, match: {{prefix: "s:"}}, consistency: strong}}\n'


def free_doors(count: int) -> list[str]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    doors = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    for one in sockets:
        one.close()
    return doors


def wait_until(what: str, is_so: Callable[[], bool], within: float = 120) -> None:
    deadline = time.monotonic() + within
    while not is_so():
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited in vain: {what}")
        time.sleep(0.02)


class Node:
    def __init__(self, dcache: str, home: str, name: str, mib: int, *flags: str) -> None:
        self.dcache, self.home, self.name, self.mib, self.flags = dcache, home, name, mib, flags
        self.gateway, self.cluster, self.control, self.peers = free_doors(4)
        self.start()

    def start(self) -> None:
        doors = ["--gateway", self.gateway, "--listen", self.cluster, "--control", self.control, "--peers", self.peers]
        command = [self.dcache, "node", "start", "--name", self.name, "--memory", f"{self.mib}MiB", *doors, *self.flags]
        with open(os.path.join(self.home, f"{self.name}.log"), "ab") as log:
            directory = ["--data-dir", os.path.join(self.home, self.name)]
            self.process = subprocess.Popen([*command, *directory], stdout=log, stderr=log)
        wait_until(f"{self.name} answers", lambda: self.process.poll() is not None or self.get("/healthz")[0] == 200, 20)
        if self.process.poll() is not None:
            with open(os.path.join(self.home, f"{self.name}.log")) as told:
                raise RuntimeError(f"{self.name} did not start: {''.join(told.readlines()[-4:])}")

    def stop(self) -> float:
        begun = time.monotonic()
        self.process.terminate()
        if code := self.process.wait():
            raise RuntimeError(f"{self.name} ended with {code}")
        return time.monotonic() - begun

    def get(self, path: str) -> tuple[int, bytes]:
        try:
            with urllib.request.urlopen(f"http://{self.control}{path}", timeout=3) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            return error.code, b""
        except OSError:
            return 0, b""

    def peak_mib(self) -> int:
        with open(f"/proc/{self.process.pid}/status") as status:
            return next(int(line.split()[1]) // 1024 for line in status if line.startswith("VmHWM"))


class Cluster:
    def __init__(self, dcache: str, count: int, mib: int) -> None:
        self.home = tempfile.mkdtemp(prefix="restarts-")
        self.nodes: list[Node] = []
        try:
            self.nodes = [Node(os.path.realpath(dcache), self.home, f"n{number + 1}", mib) for number in range(count)]
            spec = os.path.join(self.home, "cluster.yaml")
            with open(spec, "w") as file:
                file.write(SPEC.format("".join(f"  - peers: {node.peers}\n" for node in self.nodes)))
            init = [self.nodes[0].dcache, "cluster", "init", "-f", spec, "--yes", "--endpoint", self.nodes[0].control]
            subprocess.run(init, check=True, capture_output=True, env={**os.environ, "HOME": self.home})
        except BaseException:
            self.close()
            raise

    def is_whole(self) -> bool:
        status: dict[str, Any] = json.loads(self.nodes[0].get("/v1/cluster")[1] or b"{}")
        return bool(status) and status["quorum"] and status["partitionsInSync"] == status["partitions"]

    def close(self) -> None:
        for node in self.nodes:
            node.process.kill()
            node.process.wait()
        shutil.rmtree(self.home, ignore_errors=True)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Wire:
    def __init__(self, door: str) -> None:
        host, port = door.rsplit(":", 1)
        self.stream = socket.create_connection((host, int(port)), timeout=20).makefile("rwb")

    def ask(self, requests: list[tuple[bytes, ...]]) -> list[bytes | None]:
        """Replies of a pipeline: a line without its end, or a value."""
        for words in requests:
            self.stream.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        self.stream.flush()
        return [self.reply() for _ in requests]

    def reply(self) -> bytes | None:
        line = self.stream.readline()
        if not line:
            raise OSError("the connection ended")
        if not line.startswith(b"$"):
            return line.strip()
        length = int(line[1:])
        return None if length < 0 else self.stream.read(length + 2)[:-2]


class Writer(threading.Thread):
    """Writes keys of its own through any node, and remembers what was acknowledged last."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__(daemon=True)
        self.cluster, self.number, self.is_over = cluster, number, False
        self.acknowledged: dict[bytes, bytes] = {}
        self.errors = 0

    def run(self) -> None:
        wire, count = None, 0
        while not self.is_over:
            count += 1
            key, value = b"s:load:%d:%d" % (self.number, count % 3000), b"%d" % count
            try:
                wire = wire or Wire(self.cluster.nodes[count % len(self.cluster.nodes)].gateway)
                is_written = wire.ask([(b"SET", key, value)]) == [b"+OK"]
            except OSError:
                wire, is_written = None, False
            if is_written:
                self.acknowledged[key] = value
            else:
                # It may have happened or not.
                self.acknowledged.pop(key, None)
                self.errors += 1
            time.sleep(0.001)


def restart(args: argparse.Namespace) -> None:
    count = args.mib * (1 << 20) // len(VALUE)
    keys = [b"%s:%d" % (b"s" if number % 2 else b"e", number) for number in range(count)]
    with Cluster(args.dcache, args.nodes, args.mib * 4 // args.nodes + 256) as cluster:
        wire = Wire(cluster.nodes[0].gateway)
        for at in range(0, count, 200):
            if set(wire.ask([(b"SET", key, VALUE) for key in keys[at : at + 200]])) != {b"+OK"}:
                raise RuntimeError("a key could not be written")
        wait_until("copies are in sync", cluster.is_whole)
        writers = [Writer(cluster, number) for number in range(2 if args.what == "ready" else 0)]
        for writer in writers:
            writer.start()
        longest = 0.0
        for number in range(args.rounds):
            begun = time.monotonic()
            for node in cluster.nodes:
                longest = max(longest, node.stop())
                node.start()
                if args.what == "ready":
                    wait_until(f"{node.name} is ready", lambda node=node: node.get("/readyz")[0] == 200)
            took = time.monotonic() - begun
            wait_until("copies are in sync", cluster.is_whole)
            wire = Wire(cluster.nodes[0].gateway)
            found = sum(wire.ask([(b"EXISTS", key) for key in keys[at : at + 1000]]).count(b":1") for at in range(0, count, 1000))
            print(f"round {number + 1}: {count - found} of {count} keys lost; {took:.1f} s, the longest stop so far {longest:.1f} s")
        for writer in writers:
            writer.is_over = True
            writer.join()
            wrong = sum(wire.ask([(b"GET", key)]) != [value] for key, value in writer.acknowledged.items())
            print(f"writer: {len(writer.acknowledged)} acknowledged keys, {wrong} wrong, {writer.errors} errors")


def measure(args: argparse.Namespace) -> None:
    for limit in (int(word) for word in args.limits.split(",")):
        with Cluster(args.dcache, 3, limit) as cluster:
            for length in (int(word) for word in args.values.split(",")):
                for node in cluster.nodes:
                    with open(f"/proc/{node.process.pid}/clear_refs", "w") as file:
                        file.write("5")
                requests = int(limit * (1 << 20) * 1.5 * 1.6 / (length + 60))
                host, port = cluster.nodes[0].gateway.rsplit(":", 1)
                words = ["-t", "set", "-n", str(requests), "-r", "100000000", "-d", str(length), "-c", "50", "-P", "16", "-q"]
                subprocess.run(["redis-benchmark", "-h", host, "-p", port, *words], check=True, capture_output=True)
                peaks = [node.peak_mib() for node in cluster.nodes]
                print(f"{limit} MiB, values of {length} B: at most {max(peaks)} MiB resident of {limit * 1.15 + 28:.0f}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["ready", "row", "memory"])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--limits", default="64,256,2048")
    parser.add_argument("--values", default="100,1000,20000")
    parser.add_argument("dcache")
    args = parser.parse_args()
    if args.what == "memory":
        measure(args)
    else:
        restart(args)
    return 0


if __name__ == "__main__":
    sys.exit(main())
