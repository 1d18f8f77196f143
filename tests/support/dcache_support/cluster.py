"""A cluster of dcache nodes on this machine."""

import contextlib
import json
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from .cli import Cli, CommandError
from .ports import HOST
from .process import Process
from .servers import Node
from .tls import Certificate
from .waiting import TIMEOUT_SECONDS, wait_until

HEALTH_POLL_INTERVAL_SECONDS = 0.05


class Cluster:
    """`count` nodes, named `n1`, `n2` and so on, that form a healthy cluster.

    `settings` are fields of cluster.yaml, such as `replicas`, `partitions` and `namespaces`. The other arguments apply to
    every `Node`. The nodes are children of this process, so a test can signal and restart each of them.
    """

    def __init__(
        self,
        program: str | Path,
        count: int = 3,
        *,
        memory: str = "256MiB",
        flags: Sequence[object] = (),
        variables: Mapping[str, str] | None = None,
        certificate: Certificate | None = None,
        tls_mode: str = "required",
        listeners: Sequence[str] = (),
        **settings: object,
    ) -> None:
        self.program = program
        self.memory = memory
        self.flags = flags
        self.variables = variables
        self.certificate = certificate
        self.tls_mode = tls_mode
        self.listeners = listeners
        self.nodes: list[Node] = []

        self._resources = contextlib.ExitStack()
        self.directory = Path(self._resources.enter_context(tempfile.TemporaryDirectory(prefix="dcache-test-")))
        try:
            self._form(count, settings)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._resources.close()

    @property
    def cli(self) -> Cli:
        """The CLI, connected to the nodes that are running now."""
        variables = {"DCACHE_ENDPOINTS": ",".join(node.endpoint for node in self.running_nodes())}
        if self.certificate:
            variables["DCACHE_CACERT"] = str(self.certificate.ca)

        return Cli(self.program, self.directory, variables)

    @property
    def pids(self) -> list[int]:
        return [node.pid for node in self.running_nodes()]

    def running_nodes(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running()]

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def status(self) -> Any:
        """Returns the JSON of `dcache cluster status`."""
        return self.cli.json("cluster", "status")

    def join(self, *flags: object) -> Node:
        """Starts another node, which joins the cluster. It holds no partitions until `dcache cluster add`."""
        node = self._start_node(f"--join={HOST}:{self.running_nodes()[0].peer_port}", *flags)

        def is_member() -> bool:
            node.check_running()
            return any(member["name"] == node.name for member in self.running_nodes()[0].api("/v1/cluster")["nodes"])

        wait_until(is_member, f"{node.name} to join", ignoring=(OSError,))
        return node

    def start_stopped_nodes(self) -> None:
        """Starts every node that has exited, and waits until each is ready."""
        stopped = [node for node in self.nodes if not node.is_running()]

        # Without a quorum, a node delays its replies for seconds, so all start before any is probed.
        for node in stopped:
            Process.start(node)
        for node in stopped:
            node.wait_until_ready()

    def is_healthy(self) -> bool:
        """Returns True if every running node reports the same epoch, and that all replicas are in sync."""
        # One node's report is not enough: after a restart or a pause, it can briefly be out of date.
        statuses = [node.api("/v1/cluster") for node in self.running_nodes()]
        if len({status["epoch"] for status in statuses}) != 1:
            return False

        return all(status["health"] == "healthy" and status["partitionsInSync"] == status["partitions"] for status in statuses)

    def wait_until_healthy(self, timeout: float = TIMEOUT_SECONDS) -> None:
        wait_until(self.is_healthy, "a healthy cluster", timeout, ignoring=(OSError,), interval=HEALTH_POLL_INTERVAL_SECONDS)

    def wait_until_no_findings(self, timeout: float = TIMEOUT_SECONDS) -> None:
        """Waits until `dcache cluster status` shows the same epoch and no finding on every node. This is stricter than health."""

        def has_no_findings() -> bool:
            statuses = [node.cli.json("cluster", "status") for node in self.nodes]
            return len({status["epoch"] for status in statuses}) == 1 and not any(status["findings"] for status in statuses)

        wait_until(has_no_findings, "a cluster without findings", timeout, ignoring=(CommandError,), interval=HEALTH_POLL_INTERVAL_SECONDS)

    def _form(self, count: int, settings: Mapping[str, object]) -> None:
        for _ in range(count):
            self._start_node()

        peers = [{"peers": f"{HOST}:{node.peer_port}"} for node in self.nodes]
        path = self.directory / "cluster.yaml"
        path.write_text(json.dumps({"name": "test", "nodes": peers, **settings}))

        self.cli.run("cluster", "init", "-f", path, "--yes")
        self.wait_until_healthy()

    def _start_node(self, *flags: object) -> Node:
        name = f"n{len(self.nodes) + 1}"
        node = Node(
            self.program,
            *self.flags,
            *flags,
            name=name,
            memory=self.memory,
            directory=self.directory / name,
            # Nodes with one home directory share the default cluster secret.
            variables={"HOME": str(self.directory), **(self.variables or {})},
            certificate=self.certificate,
            tls_mode=self.tls_mode,
            listeners=self.listeners,
        )

        self.nodes.append(self._resources.enter_context(node))
        return node
