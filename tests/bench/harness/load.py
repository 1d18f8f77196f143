"""Load generators: bulk loading, a closed loop, a cluster-aware closed loop, a fixed rate, and redis-benchmark."""

import binascii
import contextlib
import itertools
import random
import selectors
import subprocess
import time

from dcache_support import Client, ReplyError, connect, encode

from harness.measure import Background

TIMEOUT_SECONDS = 60
RECEIVE_BYTES = 1 << 18
SLOTS = 16384
VALUE = "x" * 100


def batches(items, size):
    iterator = iter(items)
    while batch := list(itertools.islice(iterator, size)):
        yield batch


def send_all(port, commands, depth=200):
    """Sends the commands on a new connection, in pipelines of `depth`. Raises the first error reply."""
    with Client(port) as client:
        for batch in batches(commands, depth):
            client.pipeline(batch)


def raise_unless_full(reply):
    """Raises an error reply, unless it says that the server is out of memory."""
    if isinstance(reply, ReplyError) and not str(reply).startswith("OOM"):
        raise reply


def redis_benchmark(port, requests, *words):
    """Runs redis-benchmark with 50 connections, pipeline 16 and 100,000 keys. `words` can start with other options."""
    command = ["redis-benchmark", "-q", "-p", port, "-P", 16, "-r", 100_000, "-n", requests, *words]
    result = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)

    if result.returncode != 0 or "requests per second" not in result.stdout:
        raise RuntimeError(f"redis-benchmark failed:\n{result.stdout}{result.stderr}")


@contextlib.contextmanager
def open_connections(ports, tls=None):
    """Yields a socket for each element of `ports`."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(connect(port, tls=tls)) for port in ports]


class Lane:
    """A connection of the closed loop. It counts lines instead of parsing replies, which keeps the client cheap."""

    def __init__(self, connection):
        self.connection = connection
        self.missing_lines = 0
        self.is_at_line_start = True

    def send(self, data, lines):
        self.missing_lines = lines
        self.connection.sendall(data)

    def receive(self):
        """Reads once. Returns True if the pipeline's replies are complete."""
        data = self.connection.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionError("the server closed the connection")

        # No value that a closed loop reads starts with a minus sign or contains a line break.
        if b"\n-" in data or (self.is_at_line_start and data.startswith(b"-")):
            raise ReplyError(f"unexpected error in {data[:200]!r}")
        self.is_at_line_start = data.endswith(b"\n")

        self.missing_lines -= data.count(b"\n")
        if self.missing_lines < 0:
            raise ValueError("the replies of a workload must all have the same number of lines")
        return self.missing_lines == 0


def run_closed_loop(connections, count, next_pipeline, lines):
    """Sends `count` pipelines, each on the next idle connection. The replies to one pipeline have `lines` lines.

    `next_pipeline` takes the connection and returns the encoded commands.
    """
    idle = [Lane(connection) for connection in connections]

    with selectors.DefaultSelector() as selector:
        for lane in idle:
            selector.register(lane.connection, selectors.EVENT_READ, lane)

        while count > 0 or len(idle) < len(connections):
            while count > 0 and idle:
                lane = idle.pop()
                lane.send(next_pipeline(lane.connection), lines)
                count -= 1

            events = selector.select(TIMEOUT_SECONDS)
            if not events:
                raise TimeoutError(f"no reply within {TIMEOUT_SECONDS} s")
            idle.extend(key.data for key, _ in events if key.data.receive())


def send_pipelines(connections, pipelines, lines):
    """Runs a closed loop in which any connection can send any of the encoded pipelines."""
    unsent = list(pipelines)
    run_closed_loop(connections, len(unsent), lambda _: unsent.pop(), lines)


def keys_by_primary(cluster, keys):
    """Returns the keys, which must have no hash tags, by the cluster port of their primary."""
    with Client(cluster.nodes[0].cluster_port) as client:
        ranges = client.call("CLUSTER", "SLOTS")

    ports = {}
    for first, last, (_, port, *_), *_ in ranges:
        ports.update(dict.fromkeys(range(first, last + 1), port))

    groups = {}
    for key in keys:
        slot = binascii.crc_hqx(key.encode(), 0) % SLOTS
        groups.setdefault(ports[slot], []).append(key)
    return groups


class ClusterAwareLoad:
    """GETs or SETs at pipeline 16, in which each connection sends random keys of its own node.

    `redis-benchmark --cluster` gives all keys of a node one hash tag. They then share a partition, whose writes are
    replicated in large batches, so a SET seems much cheaper than it is.
    """

    DEPTH = 16

    def __init__(self, cluster, prefix, key_count):
        keys = [f"{prefix}{number:012}" for number in random.Random(0).sample(range(10**12), key_count)]
        self.requests = {"SET": {}, "GET": {}}

        for port, own in keys_by_primary(cluster, keys).items():
            send_all(port, (("SET", key, VALUE) for key in own))
            self.requests["SET"][port] = [encode([("SET", key, VALUE)]) for key in own]
            self.requests["GET"][port] = [encode([("GET", key)]) for key in own]

    def send(self, verb, count, connection_count):
        requests = self.requests[verb]
        assert connection_count >= len(requests), "every node needs a connection"
        ports = list(itertools.islice(itertools.cycle(requests), connection_count))
        lines = self.DEPTH * (2 if verb == "GET" else 1)

        with open_connections(ports) as connections:
            choices = {connection: requests[port] for connection, port in zip(connections, ports, strict=True)}

            def next_pipeline(connection):
                return b"".join(random.choices(choices[connection], k=self.DEPTH))

            run_closed_loop(connections, count // self.DEPTH, next_pipeline, lines)


class FixedRateLoad(Background):
    """One connection that sends the commands from `next_commands` `rate` times per second, during a `with` block.

    Latency runs from the time that a request was due, so a stall also counts for the requests that it delays.
    """

    def __init__(self, port, rate, next_commands):
        super().__init__()
        self.client = Client(port)
        self.interval = 1 / rate
        self.next_commands = next_commands
        self.due = None
        # The time at which each request completed, and its latency in seconds.
        self.samples = []
        self.errors = 0

    def __exit__(self, *_):
        with self.client:
            super().__exit__()

    def step(self):
        self.due = (self.due or time.monotonic()) + self.interval
        time.sleep(max(0, self.due - time.monotonic()))

        replies = self.client.pipeline(self.next_commands(), check=False)
        now = time.monotonic()

        self.samples.append((now, now - self.due))
        self.errors += sum(isinstance(reply, ReplyError) for reply in replies)


def reads_and_writes(keys):
    """Returns a function for `FixedRateLoad` that reads or writes a random key, with equal probability."""

    def next_commands():
        key = random.choice(keys)
        return [("SET", key, VALUE) if random.random() < 0.5 else ("GET", key)]

    return next_commands


def latencies_ms(loads, begin, end):
    """Returns the latencies of the requests that completed between two readings of `time.monotonic`."""
    return [latency * 1000 for load in loads for completed, latency in load.samples if begin <= completed < end]
