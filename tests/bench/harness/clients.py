"""Application clients that react to their replies, all on one thread.

An *operation* is a generator. It yields the commands of a pipeline and is resumed with their replies, until it returns. If it
yields no command, it is resumed with the next message, as a subscriber is.
"""

import binascii
import collections
import contextlib
import itertools
import select
import time

from dcache_support import Client, Push, ReplyError, connect, encode

from harness.load import RECEIVE_BYTES, SLOTS, TIMEOUT_SECONDS


class Incomplete(Exception):
    """The rest of a reply has yet to arrive."""


def line_at(data, start):
    """Returns the line that starts at `start`, and the position after it."""
    end = data.find(b"\r\n", start)
    if end < 0:
        raise Incomplete
    return data[start:end], end + 2


def block_at(data, start, length):
    end = start + length
    if len(data) < end + 2:
        raise Incomplete
    return data[start:end], end + 2


def parse_resp(data, start):
    """Returns the reply at `start` and the position after it. A map becomes a flat list. Raises an error reply."""
    line, position = line_at(data, start)
    kind, text = line[:1], line[1:]

    if kind == b"_" or (text == b"-1" and kind in b"$*"):
        return None, position
    if kind == b"$":
        return block_at(data, position, int(text))
    if kind == b":":
        return int(text), position
    if kind == b"-":
        raise ReplyError(text.decode(errors="replace"))
    if kind not in b"*%~>":
        return text, position

    items = Push() if kind == b">" else []
    for _ in range(int(text) * (2 if kind == b"%" else 1)):
        item, position = parse_resp(data, position)
        items.append(item)
    return items, position


def parse_memcached(data, start):
    """Like `parse_resp`, for the replies to `set` and `get`. The latter becomes the list of its values."""
    values = []
    line, position = line_at(data, start)

    while line.startswith(b"VALUE "):
        value, position = block_at(data, position, int(line.split()[3]))
        values.append(value)
        line, position = line_at(data, position)

    if line not in (b"END", b"STORED"):
        raise ReplyError(line.decode(errors="replace"))
    return values, position


def encode_memcached(commands):
    """Encodes commands of the forms `("get", KEY, ...)` and `("set", KEY, VALUE)`."""
    lines = (f"set {words[1]} 0 0 {len(words[2])}\r\n{words[2]}" if words[0] == "set" else " ".join(words) for words in commands)

    return "".join(f"{line}\r\n" for line in lines).encode()


class Connection:
    """One socket of an `Application`."""

    def __init__(self, application, socket):
        self.application = application
        self.socket = socket
        self.unparsed = b""
        # The position in the application's pipeline of each reply that is outstanding.
        self.awaited = collections.deque()

    def receive(self):
        """Reads once, and yields the complete replies."""
        received = self.socket.recv(RECEIVE_BYTES)
        if not received:
            raise ConnectionError("the server closed the connection")

        data = self.unparsed + received
        position = 0
        with contextlib.suppress(Incomplete):
            while position < len(data):
                reply, position = self.application.parse(data, position)
                yield reply
        self.unparsed = data[position:]


class Application:
    """One client, which runs one operation at a time. With `slot_owners`, it has a connection to each of the `ports`."""

    def __init__(self, ports, *, tls=None, protocol="resp", slot_owners=None):
        self.encode, self.parse = (encode_memcached, parse_memcached) if protocol == "memcached" else (encode, parse_resp)
        self.connections = {port: Connection(self, connect(port, tls=tls)) for port in ports}
        self.slot_owners = slot_owners
        # The values that the server tracks for this client, by key.
        self.cache = {}

        self.operation = None
        self.replies = []
        self.missing = 0
        self.result = None

    def close(self):
        for connection in self.connections.values():
            connection.socket.close()

    def start(self, operation):
        """Starts an operation. Returns True if it has ended already."""
        self.operation = operation
        return self.resume(None)

    def accept(self, connection, reply):
        """Takes a reply or a message. Returns True if the operation has ended."""
        if isinstance(reply, Push):
            for key in reply[1] or list(self.cache):
                self.cache.pop(key, None)
            return False

        self.replies[connection.awaited.popleft()] = reply
        self.missing -= 1
        return self.missing == 0 and self.resume(self.replies)

    def resume(self, replies):
        try:
            commands = self.operation.send(replies)
        except StopIteration as stop:
            self.result = stop.value
            return True

        self.missing = max(len(commands), 1)
        self.replies = [None] * self.missing
        for port, positions in self.route(commands).items():
            connection = self.connections[port]
            connection.awaited.extend(positions or [0])
            if positions:
                connection.socket.sendall(self.encode(commands[position] for position in positions))
        return False

    def route(self, commands):
        """Returns the positions of the commands by the port that they go to."""
        if not self.slot_owners:
            return {next(iter(self.connections)): range(len(commands))}

        positions = collections.defaultdict(list)
        for position, words in enumerate(commands):
            key = words[3 if words[0] == "EVALSHA" else 1]
            positions[self.slot_owners[binascii.crc_hqx(key.encode(), 0) % SLOTS]].append(position)
        return positions


class Applications(contextlib.ExitStack):
    """The clients of a deployment, which are spread evenly over its ports. They are closed at the end of a `with` block."""

    def __init__(self, deployment, protocol="resp", tls=None):
        super().__init__()
        self.ports = deployment.ports[protocol]
        self.next_ports = itertools.cycle(self.ports)
        self.options = {"protocol": protocol, "tls": tls if protocol == "tls" else None}
        self.slot_owners = slot_owners(self.ports[0]) if deployment.is_cluster_aware else None

        self.poller = self.enter_context(select.epoll())
        self.connections = {}

    def add(self, count, greeting=()):
        """Returns `count` new clients, each of which has sent the commands of `greeting`."""
        applications = [self.add_one() for _ in range(count)]

        def greet(_):
            yield greeting

        if greeting:
            self.run(applications, greet, count)
        return applications

    def add_one(self):
        ports = self.ports if self.slot_owners else [next(self.next_ports)]
        application = Application(ports, slot_owners=self.slot_owners, **self.options)
        self.callback(application.close)

        for connection in application.connections.values():
            self.connections[connection.socket.fileno()] = connection
            self.poller.register(connection.socket, select.EPOLLIN)
        return application

    def run(self, applications, operation, count, *, rate=None, consumers=(), consume=None, deliveries=0):
        """Runs `operation` `count` times, each on the client that has been idle longest. Returns the latencies in seconds.

        With a `rate` per second, latency runs from the time that an operation was due. Meanwhile the `consumers` repeat
        `consume`, which returns the number of items that it has taken, until they have `deliveries` items.
        """
        idle = collections.deque(applications)
        started_at = {}
        latencies = []
        began = time.monotonic()
        started = 0

        def end(application):
            latencies.append(time.monotonic() - started_at.pop(application))
            idle.append(application)

        for consumer in consumers:
            consumer.start(consume(consumer))

        while len(latencies) < count or deliveries > 0:
            now = time.monotonic()
            due = began + started / rate if rate else now
            may_start = started < count and idle

            if may_start and due <= now:
                application = idle.popleft()
                started += 1
                started_at[application] = due
                if application.start(operation(application)):
                    end(application)
                continue

            for application in self.receive(due - now if may_start else None):
                if application in started_at:
                    end(application)
                else:
                    deliveries -= application.result
                    application.start(consume(application))

        return latencies

    def receive(self, seconds):
        """Waits for replies, for at most `seconds` if that is set. Yields each client whose operation they end."""
        # epoll's own timeout has whole milliseconds, which would send a fixed rate in bursts.
        if seconds is not None:
            select.select([self.poller], [], [], seconds)

        events = self.poller.poll(TIMEOUT_SECONDS if seconds is None else 0)
        if not events and seconds is None:
            raise TimeoutError(f"no reply within {TIMEOUT_SECONDS} s")

        for descriptor, _ in events:
            connection = self.connections[descriptor]
            for reply in connection.receive():
                if connection.application.accept(connection, reply):
                    yield connection.application


def slot_owners(port):
    """Returns the port of each slot's primary."""
    with Client(port) as client:
        ranges = sorted(client.call("CLUSTER", "SLOTS"))

    return [owner for first, last, (_, owner, *_), *_ in ranges for _ in range(first, last + 1)]
