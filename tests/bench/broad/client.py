"""A RESP2 client, and a closed loop that keeps one pipeline in flight on each of many connections."""

import selectors
import socket
import ssl

TIMEOUT_SECONDS = 60
RECEIVE_BYTES = 1 << 18


class ReplyError(Exception):
    """A server replied with an error, or did not reply."""


def encode(commands):
    parts = []
    for command in commands:
        parts.append(b"*%d\r\n" % len(command))
        for word in command:
            data = word if isinstance(word, bytes) else str(word).encode()
            parts.append(b"$%d\r\n%s\r\n" % (len(data), data))

    return b"".join(parts)


def connect(port, uses_tls=False):
    connection = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if not uses_tls:
        return connection

    # The benchmark's own servers use a certificate that it has just created.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(connection)


class Client:
    """A connection that parses replies, and counts their lines."""

    def __init__(self, port):
        self.socket = connect(port)
        self.input = self.socket.makefile("rb")
        self.lines = 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.input.close()
        self.socket.close()

    def call(self, *words):
        return self.pipeline([words])[0]

    def pipeline(self, commands):
        self.socket.sendall(encode(commands))
        return [self.read_reply() for _ in commands]

    def read_reply(self):
        line = self.input.readline()
        if not line:
            raise ReplyError("the server closed the connection")
        self.lines += 1

        kind = line[:1]
        text = line[1:-2]
        if kind == b"-":
            raise ReplyError(text.decode())
        if kind in b"+:":
            return text
        if int(text) < 0:
            return None
        if kind == b"*":
            return [self.read_reply() for _ in range(int(text))]

        self.lines += 1
        return self.input.read(int(text) + 2)[:-2]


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
            raise ReplyError("the server closed the connection")

        # No value of a workload starts with a minus sign or contains a line break.
        if b"\n-" in data or (self.is_at_line_start and data.startswith(b"-")):
            raise ReplyError(f"unexpected error in {data[:200]!r}")
        self.is_at_line_start = data.endswith(b"\n")

        self.missing_lines -= data.count(b"\n")
        if self.missing_lines < 0:
            raise ReplyError("the replies of a workload must all have the same number of lines")
        return self.missing_lines == 0


def run_closed_loop(connections, pipelines, lines):
    """Sends each pipeline on the next idle connection. The replies to one pipeline have `lines` lines."""
    unsent = list(pipelines)
    idle = [Lane(connection) for connection in connections]

    with selectors.DefaultSelector() as selector:
        for lane in idle:
            selector.register(lane.connection, selectors.EVENT_READ, lane)

        while unsent or len(idle) < len(connections):
            while unsent and idle:
                idle.pop().send(unsent.pop(), lines)

            events = selector.select(TIMEOUT_SECONDS)
            if not events:
                raise ReplyError(f"no reply within {TIMEOUT_SECONDS} s")
            idle.extend(key.data for key, _ in events if key.data.receive())
