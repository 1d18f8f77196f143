"""A server that starts from Redis's arguments, and keeps its directory when it is killed and started again."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Self

from client import ReplyError
from servers import START_TIMEOUT_SECONDS, Servers, call

POLL_INTERVAL_SECONDS = 0.002

# Longer than the interval of `appendfsync everysec`, so that the last sync is included.
QUIET_SECONDS = 1.2
QUIET_CPU_SHARE = 0.05


class LoggedServer:
    """Runs `program` with the given `appendfsync`, or without a log if it is None. Removes its files on exit."""

    def __init__(self, servers: Servers, program: str, appendfsync: str | None) -> None:
        self.environment = servers.environment
        self.port: int = servers.free_port()
        self.home = Path(tempfile.mkdtemp(dir=servers.directory))

        self.data = self.home / "data"
        self.data.mkdir()
        link = self.home / "redis-server"
        link.symlink_to(program)

        self.command = [str(link), "--bind", "127.0.0.1", "--port", str(self.port), "--dir", str(self.data), "--save", ""]
        if appendfsync:
            self.command += ["--appendonly", "yes", "--appendfsync", appendfsync]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self.home)

    def start(self) -> float:
        """Returns the time until the first GET is served, in seconds."""
        log = self.home / "log"
        began = time.monotonic()
        with log.open("w") as output:
            self.process = subprocess.Popen(
                self.command, env=self.environment, stdout=output, stderr=output, start_new_session=True
            )

        while self.process.poll() is None and time.monotonic() - began < START_TIMEOUT_SECONDS:
            with contextlib.suppress(OSError, ReplyError):
                call(self.port, "GET", "string:0")
                return time.monotonic() - began
            time.sleep(POLL_INTERVAL_SECONDS)

        self.kill()
        raise RuntimeError(f"the server did not start:\n{log.read_text()}")

    def kill(self) -> None:
        """Sends SIGKILL to the server and to a rewrite that it has forked."""
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def cpu_seconds(self) -> float:
        """Returns the CPU time of all threads, and of the forked rewrites that have ended."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        child_ticks = int(fields[13]) + int(fields[14])

        # This is the clock ID of clock_getcpuclockid(3).
        return time.clock_gettime(~self.process.pid << 3 | 2) + child_ticks / os.sysconf("SC_CLK_TCK")

    def wait_until_quiet(self) -> float:
        """Waits until syncs, rewrites and checkpoints have ended. Returns the idle CPU time per second."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            before = self.cpu_seconds()
            time.sleep(QUIET_SECONDS)

            is_rewriting = b"aof_rewrite_in_progress:1" in call(self.port, "INFO", "persistence")
            rate = (self.cpu_seconds() - before) / QUIET_SECONDS
            if rate < QUIET_CPU_SHARE and not is_rewriting:
                return rate

        raise TimeoutError(f"the server is still busy after {START_TIMEOUT_SECONDS} s without requests")

    def disk_bytes(self) -> int:
        """Returns the allocated size of the server's files."""
        total = 0
        for directory, _, names in os.walk(self.data):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    total += os.stat(os.path.join(directory, name)).st_blocks * 512

        return total
