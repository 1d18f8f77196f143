#!/usr/bin/env python3
"""Live imports from real servers: after `--switch` every key is equal, or `--switch` fails and says why.

    tests/clients/migration.py DCACHE GATEWAY SERVER...     SERVER: the path of a redis-server or valkey-server

Each server is imported as a primary, as a replica, without PSYNC, and as a cluster whose slots move, while a client
writes and renews short TTLs. ONLY names the scenarios to run, separated by commas.
"""

import contextlib
import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from live import until
from rdb import compare, contents, free_port
from wire import Error, Wire

SESSIONS = 40
SESSION_TTL_MS = 1500
HOUR_MS = 3_600_000
# Makes saving the RDB file take longer than a session's TTL.
SLOW_SAVE = ("--rdb-key-save-delay", "25000")

Request = tuple[object, ...]


class Lab:
    """The processes of one scenario, and an empty dcache cluster."""

    def __init__(self, dcache: str, gateway: str, program: str, stack: contextlib.ExitStack) -> None:
        self.dcache, self.program, self.stack = dcache, program, stack
        self.dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.cluster = Wire(gateway, timeout=60)
        self.cluster("FLUSHALL")
        self.cluster("FUNCTION", "FLUSH")

    def start(self, log: Path, *command: str) -> subprocess.Popen[bytes]:
        with log.open("w") as output:
            process = self.stack.enter_context(subprocess.Popen(command, cwd=log.parent, stdout=output, stderr=output))
        self.stack.callback(process.kill)
        return process

    def server(self, *options: str) -> Wire:
        port = free_port()
        log = Path(tempfile.mkdtemp(dir=self.dir), "log")
        fixed = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0"]
        self.start(log, self.program, *fixed, *options)
        until("the server starts", lambda: "Ready to accept" in log.read_text())
        return Wire(f"127.0.0.1:{port}", timeout=60)

    def follow(self, source: Wire) -> Callable[[], str]:
        """Starts a live import and waits for its initial copy. Returns a function that stops it and returns its output."""
        log = self.dir / f"import-{port_of(source)}.log"
        process = self.start(log, self.dcache, "import", f"redis://127.0.0.1:{port_of(source)}", "--live")
        self.stack.push(lambda failure, *_: print(log.read_text(), file=sys.stderr) if failure else None)
        until("the initial copy", lambda: "until Ctrl-C" in log.read_text() or process.poll() is not None)

        def stop() -> str:
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 130
            return log.read_text()

        return stop

    def switch(self, source: Wire, fails_with: str | None = None) -> None:
        command = [self.dcache, "import", f"redis://127.0.0.1:{port_of(source)}", "--switch"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert (done.returncode != 0 and fails_with in done.stderr) if fails_with else done.returncode == 0, done

    def expect_equal(self, *sources: Wire) -> None:
        values = {key: value for source in sources for key, value in contents(source)[0].items()}
        assert compare("after the switch", (values, []), contents(self.cluster)) >= SESSIONS


def port_of(wire: Wire) -> int:
    return int(wire.socket.getpeername()[1])


def writes(dice: random.Random, ttl_ms: int) -> Iterator[Request]:
    """Renews every session, and changes other keys with commands that are not idempotent or that dcache lacks."""
    for number in range(SESSIONS):
        key, item = f"{{{number % 4}}}{number}", dice.randrange(1000)
        yield "HINCRBY", f"session{key}", "visits", 1
        yield "PEXPIRE", f"session{key}", ttl_ms
        yield dice.choice([
            ("INCR", f"count{key}"),
            ("RPUSH", f"queue{key}", item),
            ("DEL", f"count{key}", f"queue{key}"),
            ("COPY", f"queue{key}", f"copy{number}", "REPLACE"),
            ("COPY", f"count{key}", f"copy{key}", "DB", 9, "REPLACE"),
            ("XADD", f"events{key}", "MAXLEN", 5, "*", "item", item),
            ("SET", f"count{key}", item, "IFNE", "none"),
            ("BITOP", "DIFF", f"bits{key}", f"count{key}", f"copy{key}"),
        ])


@contextlib.contextmanager
def load(source: Wire, database: int) -> Iterator[None]:
    """Writes to `source` for the duration of the block, following redirections. Ends by giving the sessions a long TTL."""
    wires, dice, done = {}, random.Random(1), threading.Event()

    def send(request: Request, address: str, asks: bool) -> None:
        if address not in wires:
            wires[address] = Wire(address, timeout=60)
            wires[address]("SELECT", database)
        # Other errors are ignored, because not every server has every command.
        reply = wires[address].pipeline(*[("ASKING",)] * asks, request)[-1]
        if isinstance(reply, Error) and reply.startswith(("MOVED", "ASK")):
            send(request, reply.split()[2], reply.startswith("ASK"))

    def write(ttl_ms: int) -> None:
        for request in writes(dice, ttl_ms):
            send(request, f"127.0.0.1:{port_of(source)}", False)

    def repeat() -> None:
        while not done.wait(0.02):
            write(SESSION_TTL_MS)

    write(SESSION_TTL_MS)
    writer = threading.Thread(target=repeat, daemon=True)
    writer.start()
    try:
        yield
    finally:
        done.set()
        writer.join()
    write(HOUR_MS)


def primary(lab: Lab, *options: str) -> None:
    source = lab.server(*SLOW_SAVE, *options)
    with load(source, 3):
        stop = lab.follow(source)
        time.sleep(1)
    source.pipeline(("SET", "expiring", "old", "PX", HOUR_MS), ("SET", "held", "old"))
    lab.switch(source)
    lab.expect_equal(source)
    # Clients that have switched keep their writes, and a late client's other writes still arrive.
    lab.cluster.pipeline(("SELECT", 0), ("SET", "expiring", "new"), ("SET", "held", "new"))
    time.sleep(0.2)
    source.pipeline(("CLIENT", "UNPAUSE"), ("SELECT", 0), ("PEXPIRE", "expiring", 1), ("SET", "held", "late"))
    until("the key expires", lambda: source("GET", "expiring") is None)
    source("SET", "straggler", "late")
    until("the late write arrives", lambda: lab.cluster("GET", "straggler") == "late")
    assert "after the switch" in stop()
    assert lab.cluster("MGET", "expiring", "held") == ["new", "new"]


def scan(lab: Lab) -> None:
    primary(lab, "--rename-command", "PSYNC", "", "--rename-command", "SYNC", "")


def replica(lab: Lab) -> None:
    source = lab.server()
    copy = lab.server("--replicaof", "127.0.0.1", str(port_of(source)), *SLOW_SAVE)
    until("the replica is in sync", lambda: "master_link_status:up" in copy("INFO", "replication"))
    with load(source, 3):
        assert source.pipeline(("SELECT", 3), ("SET", "first", 1), ("WAIT", 1, 30_000))[-1] == 1
        lab.follow(copy)
    lab.switch(copy, fails_with="it is a replica")
    lab.switch(source)
    lab.expect_equal(source)


def cluster(lab: Lab) -> None:
    nodes = [lab.server("--cluster-enabled", "yes", *SLOW_SAVE) for _ in range(2)]
    nodes[0]("CLUSTER", "ADDSLOTSRANGE", 0, 16382)
    nodes[1].pipeline(("CLUSTER", "ADDSLOTS", 16383), ("CLUSTER", "MEET", "127.0.0.1", port_of(nodes[0])))
    until("the cluster forms", lambda: all("cluster_state:ok" in node("CLUSTER", "INFO") for node in nodes))
    slots = [nodes[0]("CLUSTER", "KEYSLOT", tag) for tag in range(4)]

    def move(slot: int, old: Wire, new: Wire, meanwhile: Callable[[], None] = lambda: None) -> None:
        new("CLUSTER", "SETSLOT", slot, "IMPORTING", old("CLUSTER", "MYID"))
        old("CLUSTER", "SETSLOT", slot, "MIGRATING", new("CLUSTER", "MYID"))
        meanwhile()
        while keys := old("CLUSTER", "GETKEYSINSLOT", slot, 3):
            assert not isinstance(old("MIGRATE", "127.0.0.1", port_of(new), "", 0, 30_000, "KEYS", *keys), Error)
            time.sleep(0.02)
        for node in (new, old):
            assert node("CLUSTER", "SETSLOT", slot, "NODE", new("CLUSTER", "MYID")) == "OK"

    with load(nodes[0], 0):
        for node in nodes:
            lab.follow(node)
        move(slots[0], *nodes)
        move(slots[1], *nodes)
        move(slots[0], *reversed(nodes))
        # Valkey 9 and Redis 8.4 can also move a slot atomically.
        target = nodes[1]("CLUSTER", "MYID")
        replies = [
            nodes[0]("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slots[2], slots[2], "NODE", target),
            nodes[1]("CLUSTER", "MIGRATION", "IMPORT", slots[2], slots[2]),
        ]
        if not all(isinstance(reply, Error) for reply in replies):
            until("the atomic migration", lambda: str(nodes[0]("GET", "{2}")).startswith("MOVED"))
            until("the old keys are removed", lambda: nodes[0]("CLUSTER", "COUNTKEYSINSLOT", slots[2]) == 0)
    move(slots[3], nodes[0], nodes[1], lambda: lab.switch(nodes[0], fails_with="is being migrated"))
    for node in nodes:
        lab.switch(node)
    # Read only database 0, because the others do not exist in a cluster.
    values = {key: value for node in nodes for key, value in contents(node)[0].items() if key[0] == 0}
    assert compare("after the switch", (values, []), contents(lab.cluster)) >= SESSIONS


def differences(lab: Lab) -> None:
    source = lab.server()
    source("MSET", "a", 1, "b", 2)
    lab.switch(source, fails_with="no live import")
    lab.follow(source)
    lab.cluster("SET", "a", "other")
    lab.switch(source, fails_with="a in database 0 (different value)")
    assert source.pipeline(("SET", "a", 3), ("SWAPDB", 0, 1)) == ["OK", "OK"], "a failed switch resumes writes"
    lab.switch(source, fails_with="SWAPDB")


def main(dcache: str, gateway: str, *programs: str) -> None:
    scenarios: list[Callable[[Lab], None]] = [primary, scan, replica, cluster, differences]
    for program, scenario in itertools.product(programs, scenarios):
        if scenario.__name__ in os.environ.get("ONLY", scenario.__name__).split(","):
            with contextlib.ExitStack() as stack:
                scenario(Lab(dcache, gateway, program, stack))
            print(f"{program}: {scenario.__name__} passed", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
