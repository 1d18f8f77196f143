"""PostgreSQL servers, and the cache that follows them."""

import json
import shutil
import signal
import subprocess

import psycopg
import redis
from dcache_support import Process, Server, wait_until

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

# PostgreSQL refuses to run as root.
USER = "nobody"

FAST_SHUTDOWN = signal.SIGINT
IMMEDIATE_SHUTDOWN = signal.SIGQUIT


class Postgres(Server):
    """A server on an existing data directory. `tools` is the directory of PostgreSQL's programs."""

    def __init__(self, tools, directory, port):
        self.tools = tools
        self.url = f"postgres://dcache@127.0.0.1:{port}/postgres"
        self.admin = None
        super().__init__([tools / "postgres", "-D", directory, "-p", port, "-k", directory], port, directory=directory, user=USER)

    def is_ready(self):
        try:
            self.admin = self.connect()
        except psycopg.OperationalError:
            return False

        return True

    def stop(self, number=IMMEDIATE_SHUTDOWN):
        if self.admin:
            self.admin.close()

        return super().stop(number)

    def close(self):
        # Each backend has its own process group, so killing the server's group would leave them running.
        try:
            if self.is_running():
                self.stop()
        finally:
            super().close()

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
            self.restart(FAST_SHUTDOWN)
        else:
            loaded_at = self.sql("SELECT pg_conf_load_time()")
            self.sql("SELECT pg_reload_conf()")
            wait_until(lambda: self.sql("SELECT pg_conf_load_time()") != loaded_at, "the settings to be loaded")

    def clone(self, directory, port):
        """Starts a standby of this server."""
        source = f"host=127.0.0.1 port={self.port} user=postgres application_name=standby"
        run_tool(self.tools / "pg_basebackup", "-d", source, "-D", directory, "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
        return Postgres(self.tools, directory, port)

    def version(self):
        return self.admin.info.server_version // 10000

    def write_file(self, name, text):
        path = self.directory / name
        path.write_text(text)
        path.chmod(0o600)
        shutil.chown(path, USER)


class Cache:
    """The source `shop` of a `LocalCluster`: its files, its followers and its cached keys. No output may contain the password."""

    def __init__(self, cluster):
        self.cli = cluster.cli
        self.nodes = cluster.nodes
        self.home = cluster.directory
        self.file = self.home / "shop.yaml"
        self.followers = []
        self.redis = redis.Redis(port=6379, decode_responses=True)
        (self.home / "db.password").write_text(PASSWORD + "\n")

    def guard_products(self):
        rules = ["--tags", "product:{id}=product:{id}", "--tags", "product:*=product"]
        self.json("namespace", "set", "products", "--prefix", "product:", "--fill-guard", "30s", *rules)

    def close_followers(self):
        """Kills the followers and returns their logs."""
        logs = []
        for follower in self.followers:
            follower.kill()
            logs.append(follower.log())
            follower.close()

        return logs

    def run(self, *words, **variables):
        result = self.cli.run(*words, check=False, timeout=90, variables=variables)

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
        command = [program or self.cli.program, "source", "run", "-f", self.file]
        follower = Process(command, variables={"HOME": str(self.home), "USER": "nobody", **variables})
        self.followers.append(follower)

        await_report(follower, "streaming", "standby")
        wait_until(lambda: self.source()["pendingReset"] is None, "the reset to be complete")
        return follower

    def source(self):
        return self.json("source", "list")["items"][0]

    def await_state(self, state):
        return wait_until(lambda: (source := self.source())["state"] == state and source, f"the state {state}")

    def events(self):
        return self.run("events").stdout

    def fill(self, *keys):
        """Caches `keys` as a cache-aside reader would, until the fill guard no longer shortens their TTL."""

        def is_stored(key):
            if self.redis.get(key) is None:
                self.redis.set(key, "old")
            return self.redis.ttl(key) == -1

        for key in keys:
            wait_until(lambda key=key: is_stored(key), f"{key} to be cached")

    def await_gone(self, *keys):
        wait_until(lambda: self.redis.exists(*keys) == 0, f"{keys} to be invalidated")


def create_data_directory(tools, directory):
    run_tool(tools / "initdb", "--no-sync", "--username=postgres", "--encoding=UTF8", "--locale=C", directory)

    with (directory / "postgresql.conf").open("a") as file:
        file.write(SETTINGS)
    (directory / "pg_hba.conf").write_text(ACCESS)


def run_tool(*command):
    result = subprocess.run(command, user=USER, cwd="/", capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def await_report(follower, *states):
    """Waits until a follower has logged one of `states`, and checks that it is still running."""
    follower.wait_for_log(*(f"source shop: {state}" for state in states))
    follower.check_running()
