"""PostgreSQL servers, dcache clusters and followers for the tests. The tests have a network of their own."""

import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import psycopg
import redis

PASSWORD = "s3cr3t pass:@/wörd"
SETTINGS = """
wal_level = logical
max_slot_wal_keep_size = 1GB
hot_standby_feedback = on
listen_addresses = '127.0.0.1'
shared_buffers = 32MB
fsync = off
"""
ACCESS = """
local all all trust
host all postgres 127.0.0.1/32 trust
host replication postgres 127.0.0.1/32 trust
host all all 127.0.0.1/32 scram-sha-256
"""


def wait_until(what, check, seconds=60):
    deadline = time.monotonic() + seconds
    while not (result := check()):
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.02)
    return result


def run_tool(name, *arguments):
    command = [f"{os.environ['PG_BIN']}/{name}", *map(str, arguments)]
    result = subprocess.run(command, user="nobody", cwd="/", capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


class Postgres:
    def __init__(self, directory, port):
        self.directory = directory
        self.port = port
        self.url = f"postgres://dcache@127.0.0.1:{port}/postgres"
        self.admin = None

    def initialize(self):
        run_tool("initdb", "--no-sync", "--username=postgres", "--encoding=UTF8", "--locale=C", self.directory)
        with (self.directory / "postgresql.conf").open("a") as file:
            file.write(SETTINGS)
        (self.directory / "pg_hba.conf").write_text(ACCESS)

    def start(self):
        options = f"-p {self.port} -k {self.directory}"
        run_tool("pg_ctl", "start", "-D", self.directory, "-l", self.directory / "log", "-o", options)
        self.admin = self.connect()
        return self

    def stop(self, mode="immediate"):
        if self.admin:
            self.admin.close()
            self.admin = None
            run_tool("pg_ctl", "stop", "-D", self.directory, "-m", mode)

    def connect(self):
        return psycopg.connect(f"postgres://postgres@127.0.0.1:{self.port}/postgres", autocommit=True)

    def sql(self, text):
        """Runs statements as the superuser. Returns the first value of the first result, if there is one."""
        cursor = self.admin.execute(text)
        row = cursor.fetchone() if cursor.description else None
        return row[0] if row else None

    def configure(self, restarts=False, **settings):
        for name, value in settings.items():
            self.sql(f"ALTER SYSTEM SET {name} = '{value}'")

        if restarts:
            self.stop("fast")
            self.start()
        else:
            loaded_at = self.sql("SELECT pg_conf_load_time()")
            self.sql("SELECT pg_reload_conf()")
            wait_until("the settings are loaded", lambda: self.sql("SELECT pg_conf_load_time()") != loaded_at)

    def clone(self, directory, port):
        """Returns a standby that has not been started."""
        source = f"host=127.0.0.1 port={self.port} user=postgres application_name=standby"
        run_tool("pg_basebackup", "-d", source, "-D", directory, "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
        return Postgres(directory, port)

    def version(self):
        return self.admin.info.server_version // 10000

    def write_file(self, name, text):
        path = self.directory / name
        path.write_text(text)
        path.chmod(0o600)
        shutil.chown(path, "nobody")


class Cache:
    """A local cluster with the namespace `products`, and the directory of the source's files."""

    def __init__(self, home):
        self.home = home
        self.environment = {"HOME": str(home), "PATH": os.environ["PATH"], "USER": "nobody", "NO_COLOR": "1"}
        self.program = os.environ["DCACHE"]
        self.file = home / "shop.yaml"
        self.followers = []
        self.nodes = []
        self.redis = redis.Redis(port=6379, decode_responses=True)
        (home / "db.password").write_text(PASSWORD + "\n")

    def start(self, count):
        self.nodes = self.json("cluster", "init", "--local", count, "--memory", "256MiB", "--detach")["nodes"]
        wait_until("the cluster is healthy", lambda: self.run("cluster", "status", "--check").returncode == 0)

    def guard_products(self):
        rules = ["--tags", "product:{id}=product:{id}", "--tags", "product:*=product"]
        self.json("namespace", "set", "products", "--prefix", "product:", "--fill-guard", "30s", *rules)

    def destroy(self):
        for follower in self.followers:
            follower.kill()
        self.json("cluster", "destroy", "local", "--yes")

    def run(self, *words, **variables):
        command = [self.program, *map(str, words)]
        result = subprocess.run(command, env=self.environment | variables, capture_output=True, text=True, timeout=90, check=False)

        assert "s3cr3t" not in result.stdout + result.stderr
        return result

    def json(self, *words):
        result = self.run(*words, "-o", "json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout or "null")

    def describe(self, url, tables=None, **fields):
        """Writes the source's file."""
        tables = tables or {"public.product": {"tags": ["product:{id}"], "all": {"tags": ["product"]}}}
        document = {"name": "shop", "postgres": {"url": url, "passwordFile": "db.password"}, "tables": tables, **fields}
        self.file.write_text(json.dumps(document))

    def check(self, **variables):
        return self.run("source", "check", "-f", self.file, **variables)

    def follow(self, program=None, **variables):
        """Starts a follower, and waits until it is streaming or standing by."""
        follower = Follower(self, program or self.program, variables)
        self.followers.append(follower)

        follower.await_line("streaming", "standby")
        wait_until("the reset is complete", lambda: self.source()["pendingReset"] is None)
        return follower

    def source(self):
        return self.json("source", "list")["items"][0]

    def await_state(self, state):
        return wait_until(state, lambda: (source := self.source())["state"] == state and source)

    def events(self):
        return self.run("events").stdout

    def fill(self, *keys):
        """Caches `keys` as a cache-aside reader would, until the fill guard no longer shortens their TTL."""

        def is_stored(key):
            if self.redis.get(key) is None:
                self.redis.set(key, "old")
            return self.redis.ttl(key) == -1

        for key in keys:
            wait_until(f"{key} is cached", lambda key=key: is_stored(key))

    def await_gone(self, *keys):
        wait_until(f"{keys} are invalidated", lambda: self.redis.exists(*keys) == 0)


class Follower:
    def __init__(self, cache, program, variables):
        self.log = cache.home / f"follower-{len(cache.followers)}.log"

        with self.log.open("w") as log:
            command = [program, "source", "run", "-f", cache.file]
            self.process = subprocess.Popen(command, env=cache.environment | variables, stdout=log, stderr=log)

    def await_line(self, *texts):
        def has_line():
            assert self.process.poll() is None, self.log.read_text()
            return any(f"source shop: {text}" in self.log.read_text() for text in texts)

        wait_until(f"the follower logs {texts}", has_line)

    def peak_mebibytes(self):
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM"))

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(30) == 0

    def kill(self):
        self.process.kill()
        self.process.wait()
