"""The registry of benchmarks, and the `Run` that each benchmark receives."""

import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from dcache_support import Cluster, Node, Redis

# The longest pause of a smoke run.
SMOKE_PAUSE_SECONDS = 0.05

BENCHMARKS = {}


@dataclass
class Benchmark:
    name: str
    summary: str
    function: Callable

    def run(self, options):
        with Run(options) as run:
            self.function(run)

        if run.rows == 0:
            raise RuntimeError(f"{self.name} produced no results")


def benchmark(name):
    """Registers a function that takes a `Run`. The first line of its docstring is its summary."""

    def register(function):
        assert name not in BENCHMARKS, f"two benchmarks are named {name}"
        BENCHMARKS[name] = Benchmark(name, function.__doc__.splitlines()[0], function)
        return function

    return register


class Run(contextlib.ExitStack):
    """The options and resources of one benchmark.

    The servers that it starts are killed when the benchmark ends. Use one in a `with` block to kill it earlier.
    """

    def __init__(self, options):
        super().__init__()
        self.options = options
        self.dcache = options.dcache
        self.rows = 0

        # The peers' programs by name and version. Ratios are relative to the first peer.
        self.peers = {describe_peer(program): program for program in options.peers}
        if len(self.peers) < len(options.peers):
            raise ValueError("two peers have the same name and version; compare them in separate runs")
        self.peer_name, self.peer_program = next(iter(self.peers.items()))

    def size(self, full, *, smoke):
        """Returns the parameter for a measurement or for a smoke run."""
        return smoke if self.options.smoke else full

    def rounds(self, default):
        return self.options.rounds or self.size(default, smoke=1)

    def duration(self, seconds):
        return self.size(seconds, smoke=min(seconds, SMOKE_PAUSE_SECONDS))

    def pause(self, seconds):
        time.sleep(self.duration(seconds))

    def select(self, items, name=str):
        """Returns the items whose names match `--only`."""
        selected = [item for item in items if self.options.only in name(item)]
        if not selected:
            raise ValueError(f"no row contains {self.options.only!r}")
        return selected

    def directory(self):
        return Path(self.enter_context(tempfile.TemporaryDirectory()))

    def node(self, *flags, **options):
        return self.enter_context(Node(self.dcache, *flags, **options))

    def peer(self, *flags, program=None):
        return self.enter_context(Redis(*flags, program=program or self.peer_program))

    def cluster(self, count=3, *, consistency=None, **options):
        """Starts a cluster with one replica. Its default namespace has `consistency`, or else that of `--consistency`."""
        cluster = self.enter_context(Cluster(self.dcache, count, replicas=1, **options))

        if consistency := consistency or self.options.consistency:
            cluster.cli.run("namespace", "set", "default", "--consistency", consistency, "--yes")
            cluster.wait_until_healthy()
        return cluster

    def table(self, title, *columns):
        """Prints the header of a Markdown table. Returns a function that prints a row."""

        def print_row(*cells):
            assert len(cells) == 1 + len(columns), "a row needs one cell per column"
            print("|", " | ".join(map(str, cells)), "|", flush=True)
            self.rows += 1

        print("\n|", " | ".join([title, *columns]), "|")
        print("|---|" + "--:|" * len(columns), flush=True)
        return print_row


def describe_peer(program):
    """Returns a name such as `Valkey 9.1.0`."""
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    match = re.match(r"(\w+) server v=(\S+)", output)

    return " ".join(match.groups()) if match else os.path.basename(program)
