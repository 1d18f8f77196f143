"""Reads and creates RDB files with a real Redis."""

import contextlib
from dataclasses import dataclass

import keyspace
import writes
from server import Server

PORT = 6380


@dataclass
class Backup:
    content: bytes
    state: dict


class Dumps:
    def __init__(self, program, home):
        self.program = program
        self.home = home
        self.path = home / "dump.rdb"
        home.mkdir()

    def load(self, path):
        """Copies the dump at `path`, and returns it with the state that Redis loads from it."""
        assert path.exists(), f"the dump {path.name} does not exist"
        content = path.read_bytes()
        self.path.write_bytes(content)

        with self.running() as client:
            return Backup(content, keyspace.read(client))

    def create(self, rng):
        """Returns a backup of another server."""
        self.path.unlink(missing_ok=True)

        with self.running() as client:
            for _ in range(15):
                client.pipeline(writes.random_write(rng).requests(), check=False)
            assert client.call("SAVE") == "OK"

            return Backup(self.path.read_bytes(), keyspace.read(client))

    @contextlib.contextmanager
    def running(self):
        server = Server(self.program, self.home, PORT, ["--bind", "127.0.0.1", "--port", str(PORT), "--save", ""])
        try:
            assert server.wait_until_loaded(), "Redis cannot load the dump:\n" + "".join(server.output[-5:])
            yield server.client
        finally:
            server.kill()
