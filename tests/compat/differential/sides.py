"""A dcache node and a Redis server beside each other: where they are, a Redis server of one's own, and what they say as trees.
Not here: what is asked, and what counts as alike."""
import argparse
import contextlib
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "support"))
from dcache_support import Client, Redis, encode

# The start of every key. Without a hash tag, the keys spread over the nodes.
PREFIX: str = os.environ.get("KEY_PREFIX", "{t}")


def options(doc):
    """The options that all comparisons have."""
    parser = argparse.ArgumentParser(description=doc)
    parser.add_argument("--dcache", required=True)
    parser.add_argument("--redis", help="none: `redis-server` from the PATH is started, and ended again")
    parser.add_argument("--seed", type=int, default=1)
    return parser


@contextlib.contextmanager
def redis_server(address):
    """The address, or that of a server that lives as long as this."""
    if address:
        yield address
        return
    with Redis("--hash-max-listpack-entries", 128) as server:
        yield server.address


class Server(Client):
    """A client whose replies keep their RESP types, which the comparisons need."""

    def send(self, commands):
        self.socket.sendall(encode(commands))

    def read(self):
        """A reply as a tree: (kind, value)."""
        line = self.reader.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, rest = line[:1], line[1:-2]
        if kind in b"+-:_,#(":
            return (kind, rest)
        if kind in b"$=":
            length = int(rest)
            if length < 0:
                return (b"_", b"2$")
            return (kind, self._read_bulk(length))
        count = int(rest)
        if count < 0:
            return (b"_", b"2*")
        return (kind, [self.read() for _ in range(count * (2 if kind == b"%" else 1))])
