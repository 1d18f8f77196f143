"""Live imports from real servers: after `--switch` every key is equal, or `--switch` fails and says why.

Each server is imported as a primary, as a replica, without PSYNC, and as a cluster whose slots move, while a client
writes and renews short TTLs. Another test cuts the import's connections at both ends.
"""

import contextlib
import json
import random
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import rdb_data
from dcache_support import (
    Client,
    Cluster,
    Process,
    Redis,
    ReplyError,
    free_port,
    wait_until,
)

pytestmark = pytest.mark.ci

SESSIONS = 40
SESSION_TTL_MS = 1500
HOUR_MS = 3_600_000
# Makes saving the RDB file take longer than a session's TTL.
SLOW_SAVE = ("--rdb-key-save-delay", "25000")

WRITERS = 4
KEYS_PER_TYPE = 40
CUTS = 6

# An import logs this after its initial copy.
FOLLOWING = "until Ctrl-C"
INTERRUPTED = 130

Request = tuple[object, ...]


@pytest.fixture(scope="module")
def cluster(dcache, node_variables):
    with Cluster(dcache, variables=node_variables) as cluster:
        yield cluster


@pytest.fixture
def stack(tmp_path):
    """An exit stack that closes before `tmp_path` is deleted."""
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def target(cluster):
    """A client of the emptied cluster."""
    with cluster.nodes[0].connect(decode=True) as client:
        client.pipeline([["FLUSHALL"], ["FUNCTION", "FLUSH"]])
        yield client


@pytest.fixture
def start_source(source_program, stack):
    """A function that starts a server with the given flags, and returns a client of it."""

    def start_source(*flags):
        server = stack.enter_context(Redis(*flags, program=source_program))
        return stack.enter_context(server.connect(decode=True))

    return start_source


@pytest.fixture
def follow(cluster, stack):
    """A function that starts a live import, waits for its initial copy, and returns its process."""

    def follow(source):
        cli = cluster.cli
        process = stack.enter_context(Process([cli.program, "import", url_of(source), "--live"], variables=cli.environment))
        stack.callback(lambda: print(process.log()))

        process.wait_for_log(FOLLOWING)
        return process

    return follow


def switch(cluster, source, fails_with=None):
    result = cluster.cli.run("import", url_of(source), "--switch", check=not fails_with)
    if fails_with:
        assert result.returncode != 0 and fails_with in result.stderr, result


def assert_sessions_arrived(target, *sources, databases=rdb_data.DATABASES):
    keys = {}
    for source in sources:
        keys |= rdb_data.read(source, databases).keys

    assert len(keys) >= SESSIONS
    rdb_data.assert_equal(rdb_data.Contents(keys, []), rdb_data.read(target))


def port_of(client):
    return client.socket.getpeername()[1]


def url_of(client):
    return f"redis://127.0.0.1:{port_of(client)}"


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
def load(source: Client, database: int) -> Iterator[None]:
    """Writes to `source` for the duration of the block, following redirections. Ends by giving the sessions a long TTL."""
    clients, dice, done = {}, random.Random(1), threading.Event()

    def send(request: Request, address: str, asks: bool) -> None:
        if address not in clients:
            clients[address] = Client(address)
            clients[address].call("SELECT", database)
        # Other errors are ignored, because not every server has every command.
        reply = clients[address].pipeline([("ASKING",), request] if asks else [request], check=False)[-1]
        if isinstance(reply, ReplyError) and str(reply).startswith(("MOVED", "ASK")):
            send(request, str(reply).split()[2], str(reply).startswith("ASK"))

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


@pytest.mark.parametrize("flags", [[], ["--rename-command", "PSYNC", "", "--rename-command", "SYNC", ""]], ids=["psync", "scan"])
def test_switch_from_primary_keeps_newer_writes(flags, cluster, target, start_source, follow):
    source = start_source(*SLOW_SAVE, *flags)
    with load(source, 3):
        importer = follow(source)
        time.sleep(1)

    source.pipeline([("SET", "expiring", "old", "PX", HOUR_MS), ("SET", "held", "old")])
    switch(cluster, source)
    assert_sessions_arrived(target, source)

    # Clients that have switched keep their writes, and a late client's other writes still arrive.
    target.pipeline([("SELECT", 0), ("SET", "expiring", "new"), ("SET", "held", "new")])
    time.sleep(0.2)
    source.pipeline([("CLIENT", "UNPAUSE"), ("SELECT", 0), ("PEXPIRE", "expiring", 1), ("SET", "held", "late")])
    wait_until(lambda: source.call("GET", "expiring") is None, "the key to expire")
    source.call("SET", "straggler", "late")
    wait_until(lambda: target.call("GET", "straggler") == "late", "the late write to arrive")

    assert importer.stop(signal.SIGINT) == INTERRUPTED
    assert "after the switch" in importer.log()
    assert target.call("MGET", "expiring", "held") == ["new", "new"]


def test_import_from_replica_switches_at_primary(cluster, target, start_source, follow):
    primary = start_source()
    replica = start_source("--replicaof", "127.0.0.1", port_of(primary), *SLOW_SAVE)
    wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "the replica to be in sync")

    with load(primary, 3):
        assert primary.pipeline([("SELECT", 3), ("SET", "first", 1), ("WAIT", 1, 30_000)])[-1] == 1
        follow(replica)

    switch(cluster, replica, fails_with="it is a replica")
    switch(cluster, primary)
    assert_sessions_arrived(target, primary)


def test_import_follows_slots_that_move(cluster, target, start_source, follow):
    bus_ports = [free_port(), free_port()]
    first, second = nodes = [start_source("--cluster-enabled", "yes", "--cluster-port", port, *SLOW_SAVE) for port in bus_ports]
    first.call("CLUSTER", "ADDSLOTSRANGE", 0, 16382)
    second.pipeline([("CLUSTER", "ADDSLOTS", 16383), ("CLUSTER", "MEET", "127.0.0.1", port_of(first), bus_ports[0])])
    wait_until(lambda: all("cluster_state:ok" in node.call("CLUSTER", "INFO") for node in nodes), "the cluster to form")
    slots = [first.call("CLUSTER", "KEYSLOT", tag) for tag in range(4)]

    with load(first, 0):
        for node in nodes:
            follow(node)
        move_slot(slots[0], first, second)
        move_slot(slots[1], first, second)
        move_slot(slots[0], second, first)

        # Valkey 9 and Redis 8.4 can also move a slot atomically.
        replies = [
            first.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slots[2], slots[2], "NODE", second.call("CLUSTER", "MYID"), check=False),
            second.call("CLUSTER", "MIGRATION", "IMPORT", slots[2], slots[2], check=False),
        ]
        if not all(isinstance(reply, ReplyError) for reply in replies):
            wait_until(lambda: str(first.call("GET", "{2}", check=False)).startswith("MOVED"), "the atomic migration")
            wait_until(lambda: first.call("CLUSTER", "COUNTKEYSINSLOT", slots[2]) == 0, "the old keys to be removed")

    move_slot(slots[3], first, second, meanwhile=lambda: switch(cluster, first, fails_with="is being migrated"))
    for node in nodes:
        switch(cluster, node)

    # A Redis Cluster has only database 0.
    assert_sessions_arrived(target, *nodes, databases=[0])


def move_slot(slot, old, new, meanwhile=lambda: None):
    new_id = new.call("CLUSTER", "MYID")
    new.call("CLUSTER", "SETSLOT", slot, "IMPORTING", old.call("CLUSTER", "MYID"))
    old.call("CLUSTER", "SETSLOT", slot, "MIGRATING", new_id)
    meanwhile()

    while keys := old.call("CLUSTER", "GETKEYSINSLOT", slot, 3):
        old.call("MIGRATE", "127.0.0.1", port_of(new), "", 0, 30_000, "KEYS", *keys)
        time.sleep(0.02)

    for node in (new, old):
        assert node.call("CLUSTER", "SETSLOT", slot, "NODE", new_id) == "OK"


def test_switch_fails_if_the_data_differs(cluster, target, start_source, follow):
    source = start_source()
    source.call("MSET", "a", 1, "b", 2)
    switch(cluster, source, fails_with="no live import")

    follow(source)
    target.call("SET", "a", "other")
    switch(cluster, source, fails_with="a in database 0 (different value)")

    assert source.pipeline([("SET", "a", 3), ("SWAPDB", 0, 1)]) == ["OK", "OK"], "a failed switch resumes writes"
    switch(cluster, source, fails_with="SWAPDB")


def test_cut_connections_lose_and_repeat_nothing(cluster, target, start_source, stack, pytestconfig, tmp_path):
    seed = pytestconfig.getoption("seed")
    seed = random.randrange(1 << 32) if seed is None else seed
    print(f"Repeat these commands with --seed {seed}")

    # The pool is created first, so that it is joined after the source has stopped, which ends the writers.
    pool = stack.enter_context(ThreadPoolExecutor(WRITERS))

    # The backlog must hold the writes that the import misses during a cut.
    source = start_source("--repl-backlog-size", 64 << 20)
    for database in rdb_data.DATABASES:
        rdb_data.fill(source, database)

    counts = [0] * WRITERS
    writers = [pool.submit(write_until_disconnected, port_of(source), seed, index, counts) for index in range(WRITERS)]

    cli = cluster.cli
    log = tmp_path / "import.log"
    with log.open("w") as errors:
        command = [cli.program, "import", url_of(source), "--live", "-o", "json"]
        importer = subprocess.Popen(command, env=cli.environment, stdout=subprocess.PIPE, stderr=errors)
    stack.callback(importer.kill)
    stack.callback(lambda: print(log.read_text()[-2000:]))
    wait_until(lambda: FOLLOWING in log.read_text() or importer.poll() is not None, "the initial copy")

    for _ in range(CUTS):
        goal = sum(counts) + 1000
        cluster.nodes[0].call("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        source.call("CLIENT", "KILL", "TYPE", "replica")
        wait_until(lambda: "ip=dcache-import,port=0,state=online" in source.call("INFO", "replication"), "the import to reconnect")
        wait_until(lambda goal=goal: sum(counts) > goal, "more writes")

    # The cuts have also closed `target`.
    cli.run("import", url_of(source), "--switch=60s")
    with cluster.nodes[0].connect(decode=True) as client:
        rdb_data.assert_equal(rdb_data.read(source), rdb_data.read(client))

    importer.send_signal(signal.SIGINT)
    report = json.loads(importer.communicate(timeout=60)[0])
    assert importer.returncode == INTERRUPTED and not report["skipped"], report
    assert not [writer.exception() for writer in writers if writer.done()], "a writer stopped early"


def write_until_disconnected(port, seed, index, counts):
    dice = random.Random(f"{seed} {index}")

    # The switch pauses the writers for the rest of the test.
    with contextlib.suppress(OSError), Client(port, timeout=3600) as client:
        while True:
            client.call("SELECT", dice.choice(rdb_data.DATABASES))
            requests = [request for _ in range(20) for request in non_idempotent_requests(dice, index)]
            client.pipeline(requests)
            counts[index] += len(requests)


def non_idempotent_requests(dice, writer):
    """Returns a write whose loss or repetition changes the data."""
    number, item = dice.randrange(KEYS_PER_TYPE), f"{writer}:{dice.randrange(1000)}"
    return dice.choice([
        [("INCR", f"count {number}")],
        [("APPEND", f"text {number}", item)],
        [("LPUSH", f"queue {number}", item, item)],
        [("RPOP", f"queue {number}")],
        [("LMOVE", f"queue {number}", f"queue {number + 1}", "LEFT", "RIGHT")],
        [("SADD", f"members {number}", item)],
        [("SPOP", f"members {number}")],
        [("SUNIONSTORE", f"members {number}", f"members {number + 1}", f"members {number + 2}")],
        [("ZINCRBY", f"scores {number}", 1, item)],
        [("HINCRBY", f"fields {number}", item, dice.randrange(9))],
        [("XADD", f"events {number}", "MAXLEN", 50, "*", "by", item)],
        [("SET", f"session {number}", item, "PXAT", rdb_data.FOREVER_MS + dice.randrange(1000))],
        [("DEL", f"count {number}", f"queue {number}")],
        [("PEXPIRE", f"text {number}", -1)],
        [("MULTI",), ("INCR", f"count {number}"), ("LPUSH", f"queue {number}", item), ("EXEC",)],
        [("EVAL", "return redis.call('INCRBY', KEYS[1], redis.call('LLEN', KEYS[2]))", 2, f"count {number}", f"queue {number}")],
    ])
