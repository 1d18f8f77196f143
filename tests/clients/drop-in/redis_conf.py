"""Starts a real server and then dcache with the same arguments, and compares them: redis_conf.py DCACHE SERVER FILE...

dcache must load the keys that the server has saved, and show the same value for each directive that it applies. Run by `run-drop-in`.
"""

import contextlib
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from wire import Wire

CONTAINER_ARGUMENTS = [
    ["--save", "", "--appendonly", "no", "--requirepass secret"],
    ["--appendonly", "yes", "--requirepass", "secret", "--maxmemory", "100mb", "--maxmemory-policy", "volatile-lfu"],
    ["--save", "60", "1", "--protected-mode", "no", "--unixsocket", "s", "--unixsocketperm", "770", "--notify-keyspace-events", "Ex"],
]
# dcache has no unlimited buffers and no class for replicas.
KNOWN_DIFFERENCES = {"client-output-buffer-limit"}


@contextlib.contextmanager
def running(program, args):
    with subprocess.Popen(["redis-server", *args], executable=program) as process:
        try:
            deadline = time.monotonic() + 30
            while True:
                with contextlib.suppress(ConnectionRefusedError):
                    client = Wire("127.0.0.1:6379")
                    break
                assert process.poll() is None and time.monotonic() < deadline, f"{program} did not start"
                time.sleep(0.02)
            client("AUTH", "secret")
            reply = client("CONFIG", "GET", "*")
            yield client, dict(zip(reply[::2], reply[1::2], strict=True))
        finally:
            process.terminate()


dcache, server, *files = sys.argv[1:]
for given in [[file] for file in files] + CONTAINER_ARGUMENTS:
    with tempfile.TemporaryDirectory() as scratch:
        args = [*given, "--daemonize", "no", "--dir", scratch, "--logfile", "log", "--pidfile", "pid"]
        with running(server, args) as (client, expected):
            client("HSET", "saved", "field", "value")
        with running(dcache, args) as (client, actual):
            assert client("HGET", "saved", "field") == ("value" if expected["save"] else None)
        applied = set(re.findall(r"directive (\S+): (?:applied|differs)", Path(scratch, "log").read_text()))
        assert "dir" in applied
        names = (applied | {"maxmemory", "maxmemory-policy", "save", "bind"}) - KNOWN_DIFFERENCES
        wrong = {name: (expected[name], actual.get(name)) for name in names if expected[name] != actual.get(name)}
        assert not wrong, wrong
        print(f"ok {len(names)} directives are equal: {given}")
