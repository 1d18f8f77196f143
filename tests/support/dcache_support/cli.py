"""Runs the dcache CLI without touching the user's configuration."""

import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

COMMAND_TIMEOUT_SECONDS = 120.0


class CommandError(Exception):
    """A command that exited with a failure."""


class Cli:
    """The dcache binary, with an environment whose home directory is `home`.

    Commands use the current context in `home`, unless `variables` sets `DCACHE_ENDPOINTS`.
    """

    def __init__(self, program: str | Path, home: Path, variables: Mapping[str, str] | None = None) -> None:
        self.program = Path(program).absolute()
        self.home = home
        self.environment = isolated_environment(home, variables)

    def run(
        self,
        *words: object,
        check: bool = True,
        timeout: float = COMMAND_TIMEOUT_SECONDS,
        variables: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command and captures its output. With `check`, raises `CommandError` if it fails."""
        arguments = [str(word) for word in words]
        result = subprocess.run(
            [self.program, *arguments],
            env={**self.environment, **(variables or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

        if check and result.returncode != 0:
            raise CommandError(f"`dcache {' '.join(arguments)}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
        return result

    def json(self, *words: object, timeout: float = COMMAND_TIMEOUT_SECONDS) -> Any:
        """Runs a command with `-o json`. Returns the parsed output, or None if there is none."""
        return json.loads(self.run(*words, "-o", "json", timeout=timeout).stdout or "null")


def isolated_environment(home: Path, variables: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns this process's environment without dcache's settings, with `home` as the home directory, plus `variables`."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DCACHE_", "XDG_"))}

    return {**inherited, "HOME": str(home), "NO_COLOR": "1", **(variables or {})}
