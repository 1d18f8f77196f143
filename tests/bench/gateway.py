#!/usr/bin/env python3
"""Compares server CPU per request: one dcache node, a gateway of three nodes with one replica, and twemproxy with three Valkey servers.

Prints a Markdown table of medians over interleaved rounds. A ratio is the median of the rounds' ratios. CPU is the user and system
time of all server processes, including heartbeats and replication. The Valkey servers have no replicas and take no snapshots.

Servers are preloaded with 100,000 keys of 100 B. `pipe` and `multi` use one connection; the other rows use redis-benchmark with
50 connections and random keys. A warm-up sizes each sample to last about --seconds, so slow setups receive fewer requests.

Requires Linux, redis-benchmark, redis-cli and, for the comparison with twemproxy, nutcracker and valkey-server.
"""

import argparse
import shlex
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from copies import Cluster
from scripts import BUCKET, Server, free_port

KEYS = 100_000
KEY = "key:__rand_int__"
VALUE = "x" * 100
TRANSACTION_KEYS = 1000
OK = b"+OK\r\n"
TIMEOUT = 120
# Seconds to wait after the last reply, so that a sample includes its asynchronous replication.
SETTLE_TIME = 0.03
# The bulk load may last this many times longer than other samples before it is shortened.
PIPE_ALLOWANCE = 5

ONE, THREE, PROXY, OLD_ONE, OLD_THREE = "1 node", "3 nodes", "twemproxy", "old 1 node", "old 3 nodes"
RATIOS = [(THREE, ONE), (THREE, PROXY), (ONE, OLD_ONE), (THREE, OLD_THREE)]

LOOP = """
local total = 0
for index = 1, 5 do
  local key = KEYS[1] .. ':' .. index
  total = total + redis.call('HINCRBY', key, 'count', 1)
  redis.call('HSET', key, 'total', total)
end
return total
"""


@dataclass
class Setup:
    """Server processes behind one client port."""

    name: str
    port: int
    pids: list[int]

    def cpu_nanoseconds(self) -> int:
        # These are the clock IDs of clock_getcpuclockid(3). Each equals the sum of /proc/PID/task/*/schedstat,
        # but also counts threads that have exited.
        return sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in self.pids)

    def run(self, program: str, *arguments: str, data: bytes = b"") -> str:
        done = subprocess.run([program, "-p", str(self.port), *arguments], input=data, capture_output=True, timeout=TIMEOUT, check=False)
        if done.returncode != 0:
            sys.exit(f"{program} failed on {self.name}: {(done.stdout + done.stderr)[-500:].decode(errors='replace')}")
        return done.stdout.decode()

    def exchange(self, batches: list[bytes], expected: bytes) -> None:
        """Sends the batches in turn, reading while it writes. Exits unless each is answered with `expected`."""
        with socket.create_connection(("127.0.0.1", self.port), TIMEOUT) as connection, ThreadPoolExecutor(1) as writer:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for batch in batches:
                sent = writer.submit(connection.sendall, batch)
                offset = 0
                while offset < len(expected):
                    chunk = connection.recv(1 << 16)
                    if not chunk or not expected.startswith(chunk, offset):
                        connection.shutdown(socket.SHUT_RDWR)
                        sys.exit(f"unexpected reply from {self.name}: {list(dict.fromkeys(chunk.splitlines()))[:5]}")
                    offset += len(chunk)
                sent.result()

    def round_trips(self) -> int | None:
        """Returns the cluster's count of round trips between nodes, or None if INFO lacks it."""
        for line in self.run("redis-cli", "INFO", "stats").splitlines():
            if line.startswith("dcache_round_trips:"):
                return int(line.partition(":")[2])
        return None


@dataclass
class Row:
    """A workload. `send` takes a number of requests, which is a multiple of `step`."""

    title: str
    send: Callable[[Setup, int], None]
    step: int = 200
    setups: tuple[str, ...] = (ONE, THREE, PROXY, OLD_ONE, OLD_THREE)
    counts_round_trips: bool = False


@dataclass
class Cell:
    """The samples of one workload on one setup."""

    row: Row
    setup: Setup
    requests: int = 0
    microseconds: list[float] = field(default_factory=list)
    round_trips: list[float] = field(default_factory=list)

    def calibrate(self, seconds: float) -> None:
        """Warms up the servers and chooses the number of requests per sample."""
        limit, step = sys.maxsize, self.row.step
        if self.row.send is pipe:
            limit, seconds = KEYS, seconds * PIPE_ALLOWANCE
        self.requests = step
        for fraction in (0.5, 0.5, 1):
            started = time.monotonic()
            self.row.send(self.setup, self.requests)
            rate = self.requests / (time.monotonic() - started)
            self.requests = min(limit, max(1, round(rate * seconds * fraction / step)) * step)

    def sample(self) -> None:
        trips_before = self.setup.round_trips() if self.row.counts_round_trips and self.setup.name in (THREE, OLD_THREE) else None
        before = self.setup.cpu_nanoseconds()
        self.row.send(self.setup, self.requests)
        time.sleep(SETTLE_TIME)
        self.microseconds.append((self.setup.cpu_nanoseconds() - before) / 1000 / self.requests)
        if trips_before is not None and (trips := self.setup.round_trips()) is not None:
            operations = self.requests // TRANSACTION_KEYS if self.row.send is multi else self.requests
            self.round_trips.append((trips - trips_before) / operations)


def encode(*words: str) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()


@cache
def sets(first: int, count: int) -> bytes:
    return b"".join(encode("SET", f"key:{number:012}", VALUE) for number in range(first, first + count))


def benchmark(*command: str, pipeline: int = 1, keys: int = KEYS) -> Callable[[Setup, int], None]:
    def send(setup: Setup, requests: int) -> None:
        setup.run("redis-benchmark", "-q", "-c", "50", "-P", str(pipeline), "-r", str(keys), "-n", str(requests), *command)

    return send


def pipe(setup: Setup, requests: int) -> None:
    data = sets(0, KEYS)[: requests * len(sets(0, 1))]
    if setup.name == PROXY:
        setup.exchange([data], OK * requests)
    else:
        setup.run("redis-cli", "--pipe", data=data)


def multi(setup: Setup, requests: int) -> None:
    size = TRANSACTION_KEYS
    transactions = [encode("MULTI") + sets(first % KEYS, size) + encode("EXEC") for first in range(0, requests, size)]
    setup.exchange(transactions, OK + b"+QUEUED\r\n" * size + b"*%d\r\n" % size + OK * size)


# The scripts use few keys so that the warm-up creates them all, and every sample does the same work.
ROWS = {
    "get16": Row("GET, pipeline 16", benchmark("GET", KEY, pipeline=16), 1600),
    "set16": Row("SET, pipeline 16", benchmark("SET", KEY, VALUE, pipeline=16), 1600),
    "pipe": Row("`redis-cli --pipe` of 100,000 SETs", pipe, 1000),
    "get": Row("GET", benchmark("GET", KEY)),
    "set": Row("SET", benchmark("SET", KEY, VALUE)),
    "mget": Row("MGET of 10 keys", benchmark("MGET", *[KEY] * 10)),
    "mset": Row("MSET of 10 keys", benchmark("MSET", *[KEY, VALUE] * 10), counts_round_trips=True),
    "multi": Row("MULTI of 1,000 SETs, per key", multi, TRANSACTION_KEYS, (ONE, THREE, OLD_ONE, OLD_THREE), counts_round_trips=True),
    "bucket": Row("token bucket script, pipeline 16",
                  benchmark("EVAL", BUCKET, "1", "bucket:__rand_int__", "1000", "10", "100", pipeline=16, keys=1000), 800, (ONE, OLD_ONE)),
    "loop": Row("script of 10 calls on computed keys, pipeline 16",
                benchmark("EVAL", LOOP, "1", "loop:__rand_int__", pipeline=16, keys=1000), 800, (ONE, OLD_ONE)),
}


def start_dcache(stack: ExitStack, name: str, binary: str, nodes: int) -> Setup:
    cluster = stack.enter_context(Cluster(binary, memory="256MiB", copies=min(1, nodes - 1), count=nodes, namespaces=False))
    return Setup(name, int(cluster.gateways[0].rpartition(":")[2]), cluster.pids())


def start_proxy(stack: ExitStack, nutcracker: str, valkey: str) -> Setup:
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    command = shlex.join([valkey, "--bind", "127.0.0.1", "--port", "{port}", "--save", "", "--dir", directory])
    servers = [Server(command, None) for _ in range(3)]
    port, config = free_port(), Path(directory, "nutcracker.yml")
    # Naming the servers keeps the distribution of keys independent of their ports.
    config.write_text(f"pool:\n  listen: 127.0.0.1:{port}\n  redis: true\n  servers:\n"
                      + "".join(f"    - 127.0.0.1:{server.port}:1 server{index}\n" for index, server in enumerate(servers)))
    servers.append(Server(shlex.join([nutcracker, "-c", str(config), "-a", "127.0.0.1", "-s", "{port}"]), None))
    # `Server` waits for the statistics port, which opens just before the pool's port.
    time.sleep(0.3)
    return Setup(PROXY, port, [server.process.pid for server in servers])


def preload(setups: list[Setup]) -> None:
    batches = [encode("MSET", *(word for number in range(first, first + 500) for word in (f"key:{number:012}", VALUE)))
               for first in range(0, KEYS, 500)]
    for setup in setups:
        setup.exchange(batches, OK)


def equalize(cells: dict[str, Cell]) -> None:
    """Gives both binaries the same sample size if their speed is similar, so that fixed costs do not bias their ratio."""
    for new, old in ((ONE, OLD_ONE), (THREE, OLD_THREE)):
        if old in cells:
            fewer, more = sorted((cells[new].requests, cells[old].requests))
            if more <= 2 * fewer:
                cells[new].requests = cells[old].requests = more


def print_table(table: dict[str, dict[str, Cell]], names: list[str]) -> None:
    ratios = [(top, bottom) for top, bottom in RATIOS if bottom in names]
    print("|", " | ".join(["CPU per request, µs", *names, *(f"{top} / {bottom}" for top, bottom in ratios)]), "|")
    print("|---|" + "--:|" * (len(names) + len(ratios)))
    for row, cells in table.items():
        samples = {name: cells[name].microseconds if name in cells else [] for name in names}
        columns = [*samples.values(), *([a / b for a, b in zip(samples[top], samples[bottom])] for top, bottom in ratios)]
        print("|", " | ".join([ROWS[row].title, *(f"{statistics.median(values):.2f}" if values else "" for values in columns)]), "|")
    print()
    for row, cells in table.items():
        for name, cell in cells.items():
            if cell.round_trips:
                print(f"- {name}: {statistics.median(cell.round_trips):.2f} round trips per {row.upper()}.")
            if row == "pipe" and cell.requests < KEYS:
                print(f"- {name}: the bulk load was shortened to {cell.requests:,} SETs. Raise --seconds to send all.")
            if row == "pipe" and name == PROXY:
                print(f"- {name} rejects the final ECHO of `--pipe`, so an equivalent writer sent the same SETs.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dcache")
    parser.add_argument("--before", metavar="OLD_DCACHE", help="also measure this binary on one and three nodes")
    parser.add_argument("--valkey", metavar="PATH", default=shutil.which("valkey-server"), help="use this valkey-server, or its directory")
    parser.add_argument("--rounds", type=int, default=9, help="take this many samples (default: 9)")
    parser.add_argument("--seconds", type=float, default=0.25, help="aim for samples of this duration (default: 0.25)")
    parser.add_argument("--only", metavar="ROW,...", default=",".join(ROWS), help=f"measure only some of: {', '.join(ROWS)}")
    options = parser.parse_args()
    rows = options.only.split(",")
    if unknown := [row for row in rows if row not in ROWS]:
        parser.error(f"unknown row {unknown[0]}; choose from {', '.join(ROWS)}")
    nutcracker = shutil.which("nutcracker") or shutil.which("/usr/sbin/nutcracker")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    with ExitStack() as stack:
        setups = [start_dcache(stack, ONE, options.dcache, 1), start_dcache(stack, THREE, options.dcache, 3)]
        if options.valkey and nutcracker:
            setups.append(start_proxy(stack, nutcracker, shutil.which("valkey-server", path=options.valkey) or options.valkey))
        else:
            print("Skipping twemproxy: install nutcracker and pass --valkey to include it.", file=sys.stderr)
        if options.before:
            setups += [start_dcache(stack, OLD_ONE, options.before, 1), start_dcache(stack, OLD_THREE, options.before, 3)]
        preload(setups)
        # Encode the bulk load now, so that calibration does not time it.
        sets(0, KEYS)

        table = {row: {setup.name: Cell(ROWS[row], setup) for setup in setups if setup.name in ROWS[row].setups} for row in rows}
        for row, cells in table.items():
            print(f"measuring {row}", file=sys.stderr)
            order = list(cells.values())
            for cell in order:
                cell.calibrate(options.seconds)
            equalize(cells)
            for _ in range(options.rounds):
                for cell in order:
                    cell.sample()
                order.append(order.pop(0))
        print_table(table, [setup.name for setup in setups])


if __name__ == "__main__":
    main()
