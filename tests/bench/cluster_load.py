"""A cluster-aware load whose keys are spread over all slots.

`redis-benchmark --cluster` gives all keys of a node one hash tag. They then share a partition, whose writes are replicated
in large batches, so a SET seems much cheaper than it is. Here each connection sends random keys of its node, one pipeline
at a time. Replies are compared as bytes instead of parsed, which keeps the generator cheap.
"""

import binascii
import contextlib
import functools
import json
import random
import selectors
import socket
import subprocess

SLOTS = 16384
KEYS = 100_000
PLACEHOLDER = "__rand_int__"
VALUE = "x" * 100
REPLIES = {"SET": b"+OK\r\n", "GET": f"${len(VALUE)}\r\n{VALUE}\r\n".encode()}
TIMEOUT_SECONDS = 60


class Connection:
    """A connection that has at most one pipeline in flight."""

    def __init__(self, address, requests):
        self.socket = socket.create_connection(address, TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.requests = requests
        self.expected = b""

    def send(self, requests, reply):
        self.socket.sendall(b"".join(requests))
        self.expected = reply * len(requests)

    def receive(self):
        """Reads once. Raises an error for a miss, a redirect or an error reply, which would distort the result."""
        data = self.socket.recv(65536)
        if not data or not self.expected.startswith(data):
            raise RuntimeError(f"unexpected reply: {data[:200]!r}")
        self.expected = self.expected[len(data) :]

    def close(self):
        self.socket.close()


def run(cluster, verb, pattern, count, pipeline=16, clients=50):
    """Sends `count` GETs or SETs to a `copies.Cluster`. The first call also writes every key."""
    preload(cluster, pattern)
    nodes = list(requests_by_node(cluster, verb, pattern).items())
    assert clients >= len(nodes), "every node needs a connection"

    with contextlib.ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        ready = [stack.enter_context(contextlib.closing(Connection(*nodes[index % len(nodes)]))) for index in range(clients)]
        for connection in ready:
            selector.register(connection.socket, selectors.EVENT_READ, connection)

        while ready:
            for connection in ready:
                if connection.expected:
                    connection.receive()
                if connection.expected:
                    continue

                if count > 0:
                    connection.send(random.choices(connection.requests, k=min(pipeline, count)), REPLIES[verb])
                    count -= pipeline
                else:
                    selector.unregister(connection.socket)

            if not selector.get_map():
                return
            ready = [key.data for key, _ in selector.select(TIMEOUT_SECONDS)]
    raise TimeoutError("the cluster stopped replying")


@functools.cache
def preload(cluster, pattern):
    for address, requests in requests_by_node(cluster, "SET", pattern).items():
        with contextlib.closing(Connection(address, requests)) as connection:
            for start in range(0, len(requests), 1000):
                connection.send(requests[start : start + 1000], REPLIES["SET"])
                while connection.expected:
                    connection.receive()


@functools.cache
def requests_by_node(cluster, verb, pattern):
    """Returns an encoded request for each key, grouped by the address of the key's primary."""
    assert PLACEHOLDER in pattern and "{" not in pattern, "the keys must differ and have no hash tag"
    slots = subprocess.check_output(["redis-cli", "-u", f"redis://{cluster.doors[0]}", "--json", "CLUSTER", "SLOTS"])
    owners = {}
    for first, last, primary, *_ in json.loads(slots):
        owners.update(dict.fromkeys(range(first, last + 1), tuple(primary[:2])))

    requests = {}
    for number in random.Random(0).sample(range(10**12), KEYS):
        key = pattern.replace(PLACEHOLDER, f"{number:012}")
        words = [verb, key, VALUE] if verb == "SET" else [verb, key]
        request = f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        slot = binascii.crc_hqx(key.encode(), 0) % SLOTS
        requests.setdefault(owners[slot], []).append(request.encode())
    return requests
