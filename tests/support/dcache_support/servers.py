"""Server processes: dcache nodes, Redis or Valkey, and memcached."""

import http.client
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from .cli import Cli
from .client import Client, ReplyError, connect
from .ports import HOST, free_port
from .process import Process
from .tls import Certificate
from .waiting import TIMEOUT_SECONDS, wait_until

# Short, because benchmarks measure the time until a server is ready.
READY_POLL_INTERVAL_SECONDS = 0.003

# The errors of a server that has finished loading but refuses the readiness probe.
READY_ERRORS = ("NOAUTH", "NOPERM", "MOVED", "CLUSTERDOWN", "MASTERDOWN")


class Server(Process):
    """Any command that serves RESP on `port`. Starting it waits until it is ready, unless `waits` is false.

    If `certificate` is set, `connect` uses TLS.
    """

    def __init__(
        self,
        command: Iterable[object],
        port: int,
        *,
        directory: Path | None = None,
        variables: Mapping[str, str] | None = None,
        user: str | None = None,
        certificate: Certificate | None = None,
        waits: bool = True,
    ) -> None:
        self.port = port
        self.address = f"{HOST}:{port}"
        self.certificate = certificate
        self.tls = certificate.client_context() if certificate else None
        self.waits = waits
        super().__init__(command, directory=directory, variables=variables, user=user)

    def start(self) -> None:
        super().start()
        if self.waits:
            self.wait_until_ready()

    def wait_until_ready(self, timeout: float = TIMEOUT_SECONDS) -> None:
        """Raises `ProcessExited` if the server exits first."""

        def is_ready() -> bool:
            self.check_running()
            return self.is_ready()

        wait_until(is_ready, f"{self.name} to start", timeout, ignoring=(OSError,), interval=READY_POLL_INTERVAL_SECONDS)

    def is_ready(self) -> bool:
        """Returns True if the server has loaded its data. Raises `OSError` if it is not listening."""
        reply = self.call("EXISTS", "key", check=False)
        return not isinstance(reply, ReplyError) or str(reply).startswith(READY_ERRORS)

    def connect(self, *, timeout: float = TIMEOUT_SECONDS, decode: bool = False) -> Client:
        return Client(self.port, timeout=timeout, tls=self.tls, decode=decode)

    def call(self, *words: object, check: bool = True) -> Any:
        """Sends one command on a new connection."""
        with self.connect() as client:
            return client.call(*words, check=check)

    def info(self, *sections: str) -> dict[str, str]:
        with self.connect() as client:
            return client.info(*sections)


class Redis(Server):
    """A Redis or Valkey server without save points. `flags` override the defaults."""

    def __init__(
        self, *flags: object, program: str | Path = "redis-server", port: int | None = None, directory: Path | None = None
    ) -> None:
        port = port or free_port()
        defaults = ["--bind", HOST, "--port", port, "--save", "", "--repl-diskless-sync-delay", 0]
        super().__init__([program, *defaults, *flags], port, directory=directory)


class Memcached(Server):
    """A memcached server. It does not speak RESP, so use `dcache_support.connect(server.port)`."""

    def __init__(self, *flags: object, program: str | Path = "memcached") -> None:
        port = free_port()
        # memcached needs `--user` if it runs as root, and ignores it otherwise.
        super().__init__([program, f"--listen={HOST}", f"--port={port}", "--user=root", *flags], port)

    def is_ready(self) -> bool:
        with connect(self.port) as connection:
            connection.sendall(b"version\r\n")
            return connection.recv(100).startswith(b"VERSION")


class Node(Server):
    """A dcache node on free ports, standalone until it joins a cluster. `port` is the gateway's.

    `flags` are passed to `dcache node start`. With a `certificate`, `tls_mode` is the value of `--tls-mode`.
    `listeners` names optional listeners to open, such as `memcached`. `addresses` has every listener, by the name of its flag.
    """

    def __init__(
        self,
        program: str | Path,
        *flags: object,
        name: str = "n1",
        memory: str = "256MiB",
        port: int | None = None,
        directory: Path | None = None,
        variables: Mapping[str, str] | None = None,
        certificate: Certificate | None = None,
        tls_mode: str = "required",
        listeners: Iterable[str] = (),
        waits: bool = True,
    ) -> None:
        port = port or free_port()
        self.cluster_port = free_port()
        self.control_port = free_port()
        self.peer_port = free_port()

        ports = {"gateway": port, "listen": self.cluster_port, "control": self.control_port, "peers": self.peer_port}
        ports |= {listener: free_port() for listener in listeners}
        self.addresses = {flag: f"{HOST}:{number}" for flag, number in ports.items()}

        command = [program, "node", "start", f"--name={name}", f"--memory={memory}", "--data-dir=data"]
        command += [f"--{flag}={address}" for flag, address in self.addresses.items()]
        if certificate:
            command += [f"--tls-cert={certificate.path}", f"--tls-key={certificate.key}", f"--tls-mode={tls_mode}"]

        super().__init__([*command, *flags], port, directory=directory, variables=variables, certificate=certificate, waits=waits)
        self.name = name

    @property
    def data_directory(self) -> Path:
        return self.directory / "data"

    @property
    def endpoint(self) -> str:
        """The URL of the control API."""
        return f"{'https' if self.tls else 'http'}://{HOST}:{self.control_port}"

    @property
    def cli(self) -> Cli:
        """The CLI, connected to this node."""
        variables = {"DCACHE_ENDPOINTS": self.endpoint}
        if self.certificate:
            variables["DCACHE_CACERT"] = str(self.certificate.ca)

        return Cli(self.command[0], Path(self.environment["HOME"]), variables)

    def is_ready(self) -> bool:
        # A member of a cluster serves keys only with a quorum, which may need nodes that the test starts later.
        self.call("PING", check=False)
        return self.request("GET", "/healthz")[0] == http.HTTPStatus.OK

    def request(self, method: str, path: str, body: object = None, timeout: float = TIMEOUT_SECONDS) -> tuple[int, bytes]:
        """Sends a request to the control API, with `body` as JSON. Returns the response's status and body."""
        connection = http.client.HTTPConnection(HOST, self.control_port, timeout)
        connection.sock = connect(self.control_port, timeout=timeout, tls=self.tls)

        try:
            if body is None:
                connection.request(method, path)
            else:
                connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def api(self, path: str, method: str = "GET", body: object = None) -> Any:
        """Returns the JSON response of the control API. Raises `ConnectionError` if the request does not succeed."""
        status, response = self.request(method, path, body)
        if status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise ConnectionError(f"{method} {path} on {self.name} returned {status}: {response.decode(errors='replace')}")

        return json.loads(response or "null")
