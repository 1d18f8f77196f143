"""Runs one server process under the name `redis-server`, and collects its output.

Unlike `dcache_support.Server`, it reads the output from a pipe, whose end shows that every forked save has exited too.
"""

import contextlib
import os
import signal
import subprocess
import threading

from dcache_support import Client, ReplyError, poll

TIMEOUT_SECONDS = 30
POLL_INTERVAL_SECONDS = 0.003


def wait_until(condition, subject):
    assert poll(condition, TIMEOUT_SECONDS, interval=POLL_INTERVAL_SECONDS), f"timed out after {TIMEOUT_SECONDS} s waiting for {subject}"


class Server:
    """A process that keeps its link and its home in `home`. `arguments` must make it listen on `port`."""

    def __init__(self, program, home, port, arguments):
        self.port = port
        self.client = None
        self.output = []

        link = home / "redis-server"
        link.unlink(missing_ok=True)
        link.symlink_to(program)

        self.process = subprocess.Popen(
            [link, *arguments],
            cwd=home,
            env={"PATH": os.environ["PATH"], "HOME": str(home)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,
        )
        self.reader = threading.Thread(target=self.collect_output, daemon=True)
        self.reader.start()

    def collect_output(self):
        with self.process.stdout as lines:
            for line in lines:
                self.output.append(line)

    def connect(self):
        return Client(self.port, timeout=TIMEOUT_SECONDS, decode=True)

    def has_exited(self):
        return self.process.poll() is not None

    def wait_until_loaded(self):
        """Returns True once the server serves keys, or False if it exits first."""
        wait_until(lambda: self.has_exited() or self.is_loaded(), "the server to start")
        if self.has_exited():
            self.kill()
            return False

        return True

    def is_loaded(self):
        try:
            self.client = self.connect()
            reply = self.client.call("EXISTS", "string:0", check=False)
        except ConnectionError:
            return False

        assert not isinstance(reply, ReplyError) or str(reply).startswith("LOADING"), f"the first read failed: {reply}"
        return not isinstance(reply, ReplyError)

    def info(self, section="persistence"):
        return self.client.info(section)

    def setting(self, name):
        reply = self.client.call("CONFIG", "GET", name)
        assert reply[:1] == [name], f"CONFIG GET {name} returned {reply}"

        return reply[1]

    def wait_for_exit(self):
        """Returns the exit code."""
        wait_until(self.has_exited, "the server to exit")
        self.kill()

        return self.process.returncode

    def kill(self):
        """Kills the server and its children, so that no orphaned save replaces a file after the next start."""
        # The output ends when the last process of the group has exited.
        if self.reader.is_alive():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)

        self.process.wait()
        self.reader.join()
