#!/usr/bin/env python3
"""Grows a cluster from 1 partition on three nodes to 128 on six, while clients write to a strong namespace.

A node is killed during one doubling. For each step, the script prints the longest time that a write took, retries
included. It fails if an acknowledged write or a loaded key is missing at the end. The nodes take the default ports, so run
it in a network namespace of its own if those are in use.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

VALUE_BYTES = 10_000
WRITERS = 3
KEYS_PER_WRITER = 1000
WRITE_INTERVAL_SECONDS = 0.002
TIMEOUT_SECONDS = 900


class Client:
    """A RESP connection for requests whose replies are one line or one string."""

    def __init__(self, address):
        self.socket = socket.create_connection(address, 30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")

    def pipeline(self, requests):
        parts = []
        for words in requests:
            parts.append(b"*%d\r\n" % len(words))
            parts.extend(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
        self.socket.sendall(b"".join(parts))

        return [self.reply() for _ in requests]

    def call(self, *words):
        return self.pipeline([words])[0]

    def reply(self):
        line = self.input.readline()
        if not line:
            raise ConnectionError("the node closed the connection")
        if line.startswith(b"$") and line != b"$-1\r\n":
            return self.input.read(int(line[1:]) + 2)[:-2]
        return line[:-2]


class Cluster:
    """A local cluster with its own configuration and data directories."""

    def __init__(self, binary, home):
        self.binary = binary
        self.environment = {**os.environ, "HOME": home}
        for name in ("CONFIG", "DATA", "STATE", "CACHE"):
            self.environment[f"XDG_{name}_HOME"] = home

    def run(self, *words):
        done = subprocess.run([self.binary, *words], env=self.environment, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"dcache {' '.join(words)} failed: {done.stderr}")
        return done.stdout

    def status(self):
        command = [self.binary, "cluster", "status", "-o", "json"]
        output = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False).stdout
        return json.loads(output or "{}")

    def gateways(self):
        """Returns the gateway address of each node, by name."""
        addresses = {node["name"]: node["addresses"]["gateway"].rpartition(":") for node in self.status()["nodes"]}
        return {name: (host, int(port)) for name, (host, _, port) in addresses.items()}

    def split(self, count, *flags):
        self.run("rebalance", "--partitions", str(count), "--yes", "--guard-p99", "off", *flags)

    def wait_until_settled(self):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            status = self.status()
            if status and not status.get("operation") and status["partitionsInSync"] == status["partitions"]:
                return
            time.sleep(0.5)
        sys.exit("the cluster did not settle")


class Writer(threading.Thread):
    """Sets its keys to increasing numbers, and repeats each write until it is acknowledged."""

    def __init__(self, number, gateways):
        super().__init__(daemon=True)
        self.keys = [b"counter:%d:%d" % (number, index) for index in range(KEYS_PER_WRITER)]
        self.gateways = gateways[number:] + gateways[:number]
        self.client = None
        self.acknowledged = {}
        self.lost = []
        self.longest = 0.0
        self.errors = 0
        self.is_done = False

    def run(self):
        for version in range(1, sys.maxsize):
            if self.is_done:
                return

            key = random.choice(self.keys)
            began = time.monotonic()
            while not self.try_write(key, version):
                self.errors += 1
                time.sleep(0.01)

            self.longest = max(self.longest, time.monotonic() - began)
            self.acknowledged[key] = version
            time.sleep(WRITE_INTERVAL_SECONDS)

    def try_write(self, key, version):
        try:
            self.client = self.client or Client(self.gateways[0])
            before = self.client.call(b"SET", key, b"%d" % version, b"GET")
        except OSError:
            self.client = None
            self.gateways.append(self.gateways.pop(0))
            return False

        if before.startswith(b"-"):
            return False
        if (0 if before == b"$-1" else int(before)) < self.acknowledged.get(key, 0):
            self.lost.append(key)
        return True


def load(address, count):
    client = Client(address)
    value = os.urandom(VALUE_BYTES)

    for start in range(0, count, 100):
        replies = client.pipeline([(b"SET", b"data:%d" % index, value) for index in range(start, min(start + 100, count))])
        if set(replies) != {b"+OK"}:
            sys.exit(f"loading failed: {set(replies)}")


@contextlib.contextmanager
def step(title, writers):
    began = time.monotonic()
    for writer in writers:
        writer.longest = 0.0
        writer.errors = 0

    yield

    longest = max(writer.longest for writer in writers)
    errors = sum(writer.errors for writer in writers)
    print(f"| {title} | {time.monotonic() - began:.1f} s | {longest * 1000:.0f} ms | {errors} |", flush=True)


def kill_during_split(cluster, count):
    """Kills a primary as soon as the operation has started, and restarts it after its failover."""
    status = cluster.status()
    victim = next(node["name"] for node in status["nodes"] if node["partitions"] > 0 and node["name"] != status["leader"])
    info = Client(cluster.gateways()[victim]).call(b"INFO", b"server").decode()
    process = int(info.partition("process_id:")[2].split()[0])

    cluster.split(count, "--no-wait")
    os.kill(process, signal.SIGKILL)

    time.sleep(5)
    cluster.run("cluster", "start", victim)


def grow(cluster, writers):
    print("| step | duration | slowest write | retries |\n|---|--:|--:|--:|")
    with step("no operation", writers):
        time.sleep(5)

    for count in (2, 4):
        with step(f"split into {count}, and move", writers):
            cluster.split(count)

    with step("split into 8 while a primary is killed and restarted", writers):
        kill_during_split(cluster, 8)
        cluster.wait_until_settled()

    with step("add three nodes", writers):
        for _ in range(3):
            cluster.run("cluster", "add", "--local", "--yes", "--guard-p99", "off")

    with step("split into 128, and move", writers):
        cluster.split(128)


def verify(cluster, writers, loaded):
    client = Client(cluster.gateways()["n1"])
    lost = [key for writer in writers for key in writer.lost]
    for writer in writers:
        lost += [key for key, version in writer.acknowledged.items() if client.call(b"GET", key) != b"%d" % version]

    expected = loaded + sum(len(writer.acknowledged) for writer in writers)
    found = int(client.call(b"DBSIZE")[1:])
    status = cluster.status()

    print(f"\n{status['partitions']} partitions on {len(status['nodes'])} nodes")
    print(f"{found} of {expected} keys; {len(lost)} acknowledged writes lost")
    return not lost and found == expected


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dcache", help="the binary")
    parser.add_argument("--gib", type=float, default=2, help="size of the data, without replicas")
    args = parser.parse_args()

    loaded = int(args.gib * 2**30 / VALUE_BYTES)
    memory = f"{int(args.gib * 1536) + 256}MiB"

    with tempfile.TemporaryDirectory() as home:
        cluster = Cluster(os.path.abspath(args.dcache), home)
        cluster.run("cluster", "init", "--local", "3", "--partitions", "1", "--memory", memory, "--detach")
        try:
            cluster.run("namespace", "set", "default", "--consistency", "strong", "--yes")
            gateways = list(cluster.gateways().values())
            load(gateways[0], loaded)

            writers = [Writer(number, gateways) for number in range(WRITERS)]
            for writer in writers:
                writer.start()
            grow(cluster, writers)
            for writer in writers:
                writer.is_done = True
                writer.join()

            return 0 if verify(cluster, writers, loaded) else 1
        finally:
            cluster.run("cluster", "destroy", "local", "--yes")


if __name__ == "__main__":
    sys.exit(main())
