"""A blocking RESP2 and RESP3 client for one connection. It follows no redirects and never retries."""

import socket
import ssl
from collections.abc import Iterable, Sequence
from typing import Any, Self

from .ports import HOST
from .waiting import TIMEOUT_SECONDS

# A port on loopback, or `host:port`.
Address = int | str

# Words that are not bytes are sent as `str(word)`.
Command = Sequence[object]


class ReplyError(Exception):
    """An error reply. `str(error)` is its text."""


class Push(list[Any]):
    """A RESP3 push message."""


class Client:
    """A connection that parses replies into Python values.

    Strings are `bytes`, or `str` if `decode` is set. Arrays and sets are lists, maps are dicts, and nulls are None. A closed
    connection raises `ConnectionError`. Send `HELLO 3` to switch to RESP3.
    """

    def __init__(
        self, address: Address, *, timeout: float = TIMEOUT_SECONDS, tls: ssl.SSLContext | None = None, decode: bool = False
    ) -> None:
        self.socket = connect(address, timeout=timeout, tls=tls)
        self.reader = self.socket.makefile("rb")
        self.decode = decode

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.reader.close()
        self.socket.close()

    def call(self, *words: object, check: bool = True) -> Any:
        """Sends one command and returns its reply. Raises an error reply, or returns it if `check` is false."""
        return self.pipeline([words], check=check)[0]

    def pipeline(self, commands: Iterable[Command], *, check: bool = True) -> list[Any]:
        """Sends the commands in one write and returns their replies. With `check`, raises the first error reply."""
        batch = list(commands)
        self.socket.sendall(encode(batch))
        replies = [self.read() for _ in batch]

        if check:
            for reply in replies:
                if isinstance(reply, ReplyError):
                    raise reply
        return replies

    def info(self, *sections: str) -> dict[str, str]:
        """Returns the fields of `INFO`."""
        reply = self.call("INFO", *sections)
        text = reply if self.decode else reply.decode()

        return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)

    def send(self, *words: object) -> None:
        """Sends one command without waiting for its reply."""
        self.socket.sendall(encode([words]))

    def read(self) -> Any:
        """Returns the next reply or push message. An error reply is returned as a `ReplyError`, not raised."""
        line = self.reader.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        text = line[1:-2]

        match line[:1]:
            case b"$" | b"*" if text == b"-1":
                return None
            case b"$":
                return self._string(self._read_bulk(int(text)))
            case b"+":
                return self._string(text)
            case b":" | b"(":
                return int(text)
            case b"*" | b"~":
                return [self.read() for _ in range(int(text))]
            case b"-":
                return ReplyError(text.decode(errors="replace"))
            case b"_":
                return None
            case b"%":
                return {self.read(): self.read() for _ in range(int(text))}
            case b">":
                return Push(self.read() for _ in range(int(text)))
            case b",":
                return float(text)
            case b"#":
                return text == b"t"
            case b"=":
                # A verbatim string starts with its format, such as `txt:`.
                return self._string(self._read_bulk(int(text))[4:])
            case _:
                raise ValueError(f"invalid reply: {line!r}")

    def _read_bulk(self, length: int) -> bytes:
        data = self.reader.read(length + 2)
        if len(data) < length + 2:
            raise ConnectionError("the server closed the connection during a reply")

        return data[:-2]

    def _string(self, data: bytes) -> bytes | str:
        return data.decode(errors="surrogateescape") if self.decode else data


def encode(commands: Iterable[Command]) -> bytes:
    """Returns the commands as RESP arrays."""
    parts = []
    for command in commands:
        parts.append(b"*%d\r\n" % len(command))
        for word in command:
            data = word if isinstance(word, bytes) else str(word).encode(errors="surrogateescape")
            parts.append(b"$%d\r\n%s\r\n" % (len(data), data))

    return b"".join(parts)


def connect(address: Address, *, timeout: float = TIMEOUT_SECONDS, tls: ssl.SSLContext | None = None) -> socket.socket:
    """Returns a connected socket with Nagle's algorithm off."""
    host, _, port = str(address).rpartition(":")
    host = host or HOST

    connection = socket.create_connection((host, int(port)), timeout)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    return tls.wrap_socket(connection, server_hostname=host) if tls else connection
