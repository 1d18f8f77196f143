"""dcache replaces Redis and Sentinel: it takes their configuration, starts under their launchers, and serves their clients."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from itertools import pairwise
from pathlib import Path

import pytest
from dcache_support import Client, Cluster, Server, wait_until
from programs import COMPAT, ROOT

pytestmark = pytest.mark.ci

SCRIPTS = COMPAT / "drop-in"
REDIS_PORT = 6379
RECOVERY_SECONDS = 3

CONTAINER_ARGUMENTS = {
    "cache": ["--save", "", "--appendonly", "no", "--requirepass secret"],
    "log": ["--appendonly", "yes", "--requirepass", "secret", "--maxmemory", "100mb", "--maxmemory-policy", "volatile-lfu"],
    "socket": ["--save", "60", "1", "--protected-mode", "no", "--unixsocket", "s", "--unixsocketperm", "770",
               "--notify-keyspace-events", "Ex"],
}
# dcache has no unlimited buffers and no class for replicas.
KNOWN_DIFFERENCES = {"client-output-buffer-limit"}


@pytest.fixture
def root(dcache):
    """A directory with dcache under the name `redis-server`, which every user can run."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        Path(directory).chmod(0o755)
        shutil.copy(dcache, Path(directory, "redis-server"))
        yield Path(directory)


@contextlib.contextmanager
def running(*command, directory):
    """Runs a server on Redis's default port for the duration of the block, and checks that it stops cleanly."""
    with Server(command, REDIS_PORT, directory=directory) as server:
        yield server
        assert server.stop() == 0, server.log()


@contextlib.contextmanager
def configured(program, arguments, directory):
    """Yields an authenticated client of `program`, started as `redis-server`, and the server's settings."""
    link = directory / "redis-server"
    link.unlink(missing_ok=True)
    link.symlink_to(os.path.abspath(shutil.which(program)))

    with running(link, *arguments, directory=directory) as server, server.connect(decode=True) as client:
        client.call("AUTH", "secret", check=False)
        reply = client.call("CONFIG", "GET", "*")
        yield client, dict(zip(reply[::2], reply[1::2], strict=True))


@pytest.mark.parametrize("configuration", ["file", *CONTAINER_ARGUMENTS])
def test_settings_and_saved_keys_match_redis(configuration, dcache, reference_server, private_network, pytestconfig, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    given = CONTAINER_ARGUMENTS.get(configuration) or [os.path.abspath(pytestconfig.getoption("redis_conf"))]
    arguments = [*given, "--daemonize", "no", "--dir", data, "--logfile", "log", "--pidfile", "pid"]

    with configured(reference_server, arguments, tmp_path) as (client, expected):
        client.call("HSET", "saved", "field", "value")
    with configured(dcache, arguments, tmp_path) as (client, actual):
        assert client.call("HGET", "saved", "field") == ("value" if expected["save"] else None)

    applied = set(re.findall(r"directive (\S+): (?:applied|differs)", (data / "log").read_text()))
    assert "dir" in applied

    names = (applied | {"maxmemory", "maxmemory-policy", "save", "bind"}) - KNOWN_DIFFERENCES
    assert {name: actual.get(name) for name in names} == {name: expected[name] for name in names}


@pytest.mark.parametrize(("variables", "user"), [([], 999), (["SKIP_DROP_PRIVS=1"], 0)], ids=["default", "skip"])
def test_entry_point_drops_privileges(variables, user, root, private_network):
    volume = Path(tempfile.mkdtemp(dir=root))
    (volume / "link").symlink_to(root / "redis-server")
    environment = ["env", "-i", f"PATH={root}:{os.environ['PATH']}", "VALKEY_EXTRA_FLAGS=--requirepass *", *variables]

    with running(*environment, ROOT / "cli/package/redis-entrypoint", "--loglevel", "warning", directory=volume) as server:
        assert str(server.call("SET", "a", "1", check=False)).startswith("NOAUTH")
        with server.connect() as client:
            assert client.pipeline([["AUTH", "*"], ["SET", "a", "1"]]) == [b"OK", b"OK"]
        assert f"Uid:\t{user}\t" in Path(f"/proc/{server.pid}/status").read_text()

    assert volume.stat().st_uid == user
    assert (root / "redis-server").stat().st_uid == 0, "a link was followed"


@pytest.fixture(scope="module")
def confine(install):
    install.debian("systemd")
    return [sys.executable, SCRIPTS / "confine.py"]


def test_server_runs_under_system_call_filter(confine, root, private_network):
    (root / "users.acl").touch()
    arguments = ["--aclfile", "users.acl", "--unixsocket", "socket", "--pidfile", "pid", "--loglevel", "warning"]

    for starts in (1, 2):
        with running(*confine, root / "redis-server", *arguments, directory=root) as server:
            assert server.call("EVAL", "return redis.call('INCR', KEYS[1])", 1, "starts") == starts
            assert server.call("ACL", "SAVE") == b"OK"


@pytest.fixture
def cluster(dcache, node_variables):
    with Cluster(dcache, memory="64MiB", variables=node_variables, listeners=["sentinel"]) as cluster:
        yield cluster


def test_symfony_tag_aware_adapter_caches(cluster, install):
    install.debian("php-cli", "php-redis", "php-symfony-cache")

    assert subprocess.check_output(["php", SCRIPTS / "symfony.php", str(cluster.nodes[1].port)], text=True) == "11122"


class Writer:
    """A Sentinel client that increments its own counter, and the time and text of each result that it has printed."""

    def __init__(self, name, process):
        self.name = name
        self.process = process
        self.results = []
        threading.Thread(target=self._record, daemon=True).start()

    def has_written(self, after):
        assert self.process.poll() is None, f"{self.name} exited"
        if not self.results:
            return False

        at, text = self.results[-1]
        return at > after and text.isdigit()

    def _record(self):
        for line in self.process.stdout:
            self.results.append((time.monotonic(), line.strip()))


@pytest.fixture
def writers(cluster, install):
    install.debian("ruby-redis", "php-cli", "php-redis")
    commands = {
        "redis-py": [install.python("redis"), SCRIPTS / "writer.py"],
        "ioredis": ["env", f"NODE_PATH={install.node('ioredis')}/node_modules", "node", SCRIPTS / "writer.cjs"],
        "redis-rb": ["ruby", SCRIPTS / "writer.rb"],
        "phpredis": ["php", SCRIPTS / "writer.php"],
    }
    ports = [node.addresses["sentinel"].rpartition(":")[2] for node in cluster.nodes]

    with contextlib.ExitStack() as stack:
        writers = []
        for name, command in commands.items():
            process = stack.enter_context(subprocess.Popen([*command, name, *ports], stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            writers.append(Writer(name, process))
        yield writers


def test_sentinel_clients_survive_restart_and_crash(cluster, writers):
    def await_writes(after):
        wait_until(lambda: all(writer.has_written(after) for writer in writers), "every client to write")

    await_writes(0)
    cluster.cli.run("cluster", "restart", "--yes")
    await_writes(time.monotonic())
    for writer in writers:
        wrong = [(number, text) for number, (_, text) in enumerate(writer.results.copy(), 1) if text != str(number)]
        assert not wrong, f"{writer.name} did not increment exactly once during the rolling restart: {wrong[:3]}"
    cluster.wait_until_healthy()

    # A client may still use the gateway that it was given during the restart.
    cluster.nodes[0].call("CLIENT", "KILL", "TYPE", "normal")
    await_writes(time.monotonic() + 0.5)

    with Client(cluster.nodes[0].addresses["sentinel"]) as sentinel:
        _, port = sentinel.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
    next(node for node in cluster.nodes if node.port == int(port)).kill()
    killed_at = time.monotonic()

    await_writes(killed_at + RECOVERY_SECONDS)
    for writer in writers:
        successes = [killed_at] + [at for at, text in writer.results.copy() if at > killed_at and text.isdigit()]
        _, recovered_at = max(pairwise(successes), key=lambda gap: gap[1] - gap[0])
        assert recovered_at - killed_at < RECOVERY_SECONDS, f"{writer.name} recovered too slowly"
