"""Starts the systems under test on loopback, with default settings, and measures their CPU time."""

import contextlib
import json
import os
import socket
import subprocess
import tempfile
import time
from dataclasses import dataclass

from client import Client, ReplyError

START_TIMEOUT_SECONDS = 60
MEMORY = "2GiB"


@dataclass
class System:
    """The server processes behind one client port."""

    processes: list
    port: int
    tls_port: int
    # CPU time that heartbeats and other timers take, in seconds per second.
    idle_rate: float = 0.0

    def cpu_seconds(self):
        # These are the clock IDs of clock_getcpuclockid(3), which also count threads that have exited.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)


def wait_until(condition, subject):
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, ReplyError):
            if condition():
                return
        time.sleep(0.05)

    raise TimeoutError(f"{subject} did not become ready within {START_TIMEOUT_SECONDS} s")


def call(port, *words):
    with Client(port) as client:
        return client.call(*words)


class Servers(contextlib.ExitStack):
    """Owns a temporary directory and the processes that it starts. Stops them on exit."""

    def __init__(self, dcache, valkey):
        super().__init__()
        self.dcache = dcache
        self.valkey = valkey
        self.used_ports = set()
        self.directory = self.enter_context(tempfile.TemporaryDirectory())

        self.environment = {**os.environ, "HOME": self.directory}
        for name in ("CONFIG", "DATA", "STATE", "CACHE"):
            self.environment[f"XDG_{name}_HOME"] = self.directory

        self.certificate = f"{self.directory}/tls.crt"
        self.key = f"{self.directory}/tls.key"
        self.run(
            "openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256",
            "-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", self.key, "-out", self.certificate,
        )

    def run(self, *words):
        done = subprocess.run(words, env=self.environment, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(words)} failed: {done.stderr}")
        return done.stdout

    def free_port(self):
        while True:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                port = listener.getsockname()[1]
            if port not in self.used_ports:
                self.used_ports.add(port)
                return port

    def spawn(self, port, *words):
        process = subprocess.Popen(
            [str(word) for word in words],
            env=self.environment,
            cwd=tempfile.mkdtemp(dir=self.directory),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.callback(process.wait)
        self.callback(process.kill)

        wait_until(lambda: call(port, "EXISTS", "key"), words[0])
        return process

    def start_valkey(self, *flags):
        port = self.free_port()
        tls_port = self.free_port()
        process = self.spawn(
            port, self.valkey, "--bind", "127.0.0.1", "--port", port, "--save", "", "--repl-diskless-sync-delay", 0,
            "--tls-port", tls_port, "--tls-cert-file", self.certificate, "--tls-key-file", self.key, "--tls-auth-clients", "no",
            *flags,
        )
        return System([process], port, tls_port)

    def start_valkey_with_replica(self):
        primary = self.start_valkey()
        replica = self.start_valkey("--replicaof", "127.0.0.1", primary.port)
        wait_until(lambda: b"master_link_status:up" in call(replica.port, "INFO", "replication"), "Valkey's replica")

        return System(primary.processes + replica.processes, primary.port, primary.tls_port)

    def start_node(self, name, *flags):
        """Starts a standalone node. Returns its process, and its ports by flag."""
        ports = {flag: self.free_port() for flag in ("gateway", "listen", "control", "peers")}
        process = self.spawn(
            ports["gateway"], self.dcache, "node", "start", f"--name={name}", f"--memory={MEMORY}", "--data-dir=data",
            f"--tls-cert={self.certificate}", f"--tls-key={self.key}", "--tls-mode=optional",
            *(f"--{flag}=127.0.0.1:{port}" for flag, port in ports.items()), *flags,
        )
        return process, ports

    def start_standalone(self, *flags):
        process, ports = self.start_node("n1", *flags)
        return System([process], ports["gateway"], ports["gateway"])

    def start_cluster(self, **settings):
        """Starts three nodes with one replica. Clients connect to the gateway of the node with the most partitions."""
        nodes = {name: self.start_node(name) for name in ("n1", "n2", "n3")}
        endpoint = f"--endpoint=127.0.0.1:{nodes['n1'][1]['control']}"

        peers = [f"127.0.0.1:{ports['peers']}" for _, ports in nodes.values()]
        path = f"{self.directory}/cluster.yaml"
        with open(path, "w", encoding="utf-8") as file:
            json.dump({"name": "benchmark", "nodes": peers, **settings}, file)
        self.run(self.dcache, "cluster", "init", "-f", path, "--yes", endpoint)

        def status():
            return json.loads(self.run(self.dcache, "cluster", "status", "-o", "json", endpoint))

        def is_in_sync():
            current = status()
            return current["partitionsInSync"] == current["partitions"]

        wait_until(is_in_sync, "the cluster")

        busiest = max(status()["nodes"], key=lambda node: node["partitions"])
        port = nodes[busiest["name"]][1]["gateway"]
        return System([process for process, _ in nodes.values()], port, port)
