"""A cluster that the CLI starts and manages."""

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from .cli import Cli
from .waiting import wait_until


class LocalCluster:
    """A healthy cluster named `local`, started by `dcache cluster init --local` with `flags`.

    Its nodes are detached and prefer the default ports. Use `Cluster` unless the test needs those ports, or commands such as
    `dcache cluster stop` and `dcache cluster start`.
    """

    def __init__(self, program: str | Path, count: int = 3, *flags: object, variables: Mapping[str, str] | None = None) -> None:
        self._scratch = tempfile.TemporaryDirectory(prefix="dcache-test-")
        self.directory = Path(self._scratch.name)
        self.cli = Cli(program, self.directory, variables)

        try:
            # The name, process ID and ports of each node, as first started.
            self.nodes: list[Any] = self.cli.json("cluster", "init", "--local", count, "--detach", *flags)["nodes"]
            wait_until(lambda: self.cli.run("cluster", "status", "--check", check=False).returncode == 0, "a healthy cluster")
        except BaseException:
            self.close(check=False)
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self, *, check: bool = True) -> None:
        """Destroys the cluster. With `check`, raises `CommandError` if that fails."""
        with self._scratch:
            self.cli.run("cluster", "destroy", "local", "--yes", check=check)
