"""A child process with its own directory and log."""

import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Self

from .cli import isolated_environment
from .waiting import TIMEOUT_SECONDS, wait_until

# The length of the end of a log that an error message quotes.
QUOTED_CHARACTERS = 2000


class ProcessExited(Exception):
    """A process exited while a test was waiting for it."""


class Process:
    """A command that runs in `directory`, or in a temporary one, which is also its home directory.

    `variables` are added to its environment. Its standard output and error go to one log, which lasts across restarts.
    Running it as another `user` needs root.
    """

    def __init__(
        self,
        command: Iterable[object],
        *,
        directory: Path | None = None,
        variables: Mapping[str, str] | None = None,
        user: str | None = None,
    ) -> None:
        self.command = [str(word) for word in command]
        self.name = Path(self.command[0]).name
        self.user = user
        if os.sep in self.command[0]:
            self.command[0] = os.path.abspath(self.command[0])

        self._scratch = tempfile.TemporaryDirectory(prefix="dcache-test-")
        self._log_path = Path(self._scratch.name, "log")
        self.directory = directory or Path(self._scratch.name, "home")
        self.directory.mkdir(parents=True, exist_ok=True)
        self.environment = isolated_environment(self.directory, variables)

        self._child: subprocess.Popen[bytes] | None = None
        try:
            self.start()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def child(self) -> subprocess.Popen[bytes]:
        """The most recently started process."""
        assert self._child, f"{self.name} has not been started"
        return self._child

    @property
    def pid(self) -> int:
        return self.child.pid

    def is_running(self) -> bool:
        return self._child is not None and self._child.poll() is None

    def start(self) -> None:
        """Starts the command again after it has exited."""
        assert not self.is_running(), f"{self.name} is already running"

        with self._log_path.open("ab") as log:
            self._child = subprocess.Popen(
                self.command,
                cwd=self.directory,
                env=self.environment,
                user=self.user,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def send_signal(self, number: int) -> None:
        self.child.send_signal(number)

    def wait(self, timeout: float = TIMEOUT_SECONDS) -> int:
        """Waits for the process to exit, and returns its exit code."""
        return self.child.wait(timeout)

    def stop(self, number: int = signal.SIGTERM, timeout: float = TIMEOUT_SECONDS) -> int:
        """Sends a signal, waits for the process to exit, and returns its exit code."""
        if number == signal.SIGKILL:
            self.kill()
        else:
            self.send_signal(number)

        return self.wait(timeout)

    def kill(self) -> None:
        """Kills the process and its children, so that no orphaned background save writes a file later."""
        # Once the process has been reaped, its ID may belong to another process.
        if self._child and self._child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self._child.wait()

    def restart(self, number: int = signal.SIGTERM) -> None:
        self.stop(number)
        self.start()

    def close(self) -> None:
        """Kills the process, and deletes its log and its temporary directory."""
        self.kill()
        self._scratch.cleanup()

    def log(self) -> str:
        return self._log_path.read_text(errors="replace")

    def check_running(self) -> None:
        """Raises `ProcessExited`, with the end of the log, if the process has exited."""
        if not self.is_running():
            raise ProcessExited(f"{self.name} exited with {self.child.returncode}:\n{self.log()[-QUOTED_CHARACTERS:]}")

    def wait_for_log(self, *texts: str, timeout: float = TIMEOUT_SECONDS) -> None:
        """Waits until the log contains one of `texts`. Raises `ProcessExited` if the process exits without logging any."""

        def is_logged() -> bool:
            was_running = self.is_running()
            log = self.log()
            if any(text in log for text in texts):
                return True

            if not was_running:
                self.check_running()
            return False

        wait_until(is_logged, f"{self.name} to log one of {texts}", timeout)
