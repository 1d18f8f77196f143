"""Backups in a real S3 server and through Redis's tools, taken while money moves between accounts."""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from dcache_support import Cluster, Node, Redis, S3Server, wait_until
from programs import run

ROOT = Path(__file__).resolve().parents[2]
ACCOUNTS = [f"account:{number}" for number in range(40)]
QUEUES = [f"queue:{number}" for number in range(10)]
JOBS = 200
KEY = "command:printf %064d 0"


@pytest.fixture(scope="session")
def weed(install):
    """The SeaweedFS program. The wider scope installs it before a test leaves the machine's network."""
    return install.conda("seaweedfs", ROOT / "target/seaweedfs") / "weed"


@pytest.fixture
def s3(weed, private_network, tmp_path):
    """The environment of a client of an S3 server that has the bucket `backups`."""
    with S3Server(weed, tmp_path) as server:
        yield server.client_variables


def fill(node, pages=2000, page_bytes=100):
    with node.connect() as client:
        client.pipeline([("SET", account, 100) for account in ACCOUNTS])
        client.pipeline([("RPUSH", QUEUES[job % len(QUEUES)], job) for job in range(JOBS)])
        client.pipeline([("SET", f"page:{number}", "x" * page_bytes) for number in range(pages)])
    return len(ACCOUNTS) + pages


@contextmanager
def transfers(nodes):
    """Moves money and jobs through every node. Each request keeps the totals, even if its outcome is unknown."""
    stop = threading.Event()

    def work(node, rng):
        count = 0
        with node.connect() as client:
            while not stop.is_set():
                (first, second), amount = rng.sample(ACCOUNTS, 2), rng.randrange(1, 9)
                client.pipeline([("MULTI",), ("DECRBY", first, amount), ("INCRBY", second, amount), ("EXEC",)], check=False)
                client.call("LMOVE", *rng.sample(QUEUES, 2), "LEFT", "RIGHT", check=False)
                count += 1
        return count

    with ThreadPoolExecutor(len(nodes)) as pool:
        workers = [pool.submit(work, node, random.Random(index)) for index, node in enumerate(nodes)]
        try:
            yield
        finally:
            stop.set()
        assert all(worker.result() > 0 for worker in workers)


def assert_balanced(server, strings):
    with server.connect() as client:
        assert sum(map(int, client.call("MGET", *ACCOUNTS))) == 100 * len(ACCOUNTS)
        queues = client.pipeline([("LRANGE", queue, 0, -1) for queue in QUEUES])
        assert sorted(int(job) for queue in queues for job in queue) == list(range(JOBS))
        assert client.call("DBSIZE") == strings + sum(map(bool, queues))


def create(cluster, *words):
    """Takes a snapshot, and returns its directory. Names have whole seconds, so this waits for one that is free."""

    def attempt():
        done = cluster.cli.run("snapshot", "create", *words, "-o", "json", check=False)
        assert done.returncode == 0 or "in this second" in done.stderr, done.stderr
        return done.returncode == 0 and json.loads(done.stdout)

    report = wait_until(attempt, "a snapshot")
    return report.get("snapshot") or report["folder"]


def restore(node, snapshot, *words, variables=None):
    with node.connect() as client:
        client.call("FLUSHALL")
    node.cli.run("snapshot", "restore", snapshot, "--yes", *words, variables=variables)


@pytest.mark.ci
def test_bucket_holds_encrypted_snapshots_for_another_cluster(dcache, s3, tmp_path):
    with Cluster(dcache, variables=s3, flags=["--persist-key", KEY]) as cluster:
        # Each node's file needs several parts.
        strings = fill(cluster.nodes[0], pages=4000, page_bytes=10_000)
        with transfers(cluster.nodes):
            cluster.cli.run("snapshot", "schedule", "--every", "1h", "--keep", 2, "--to", "s3://backups/a b")
            wait_until(lambda: cluster.cli.json("snapshot", "list")["items"], "the scheduled snapshot")
            wait_until(lambda: cluster.status().get("operation") is None, "its end")
            taken = [create(cluster, "--to", "s3://backups/a b/") for _ in range(2)]

        def listed():
            return [item["folder"] for item in cluster.cli.json("snapshot", "list")["items"]]

        wait_until(lambda: listed() == taken[::-1], "the removal of the oldest snapshot")

    credentials = tmp_path / "credentials"
    credentials.write_text("[backup]\naws_access_key_id = access\naws_secret_access_key = secret\n")
    profile = {name: value for name, value in s3.items() if "ACCESS_KEY" not in name}
    with Node(dcache, memory="256MiB") as node:
        denied = node.cli.run("snapshot", "list", "s3://backups/a b", check=False, variables=profile)
        assert denied.returncode != 0 and "no AWS credentials" in denied.stderr

        profile |= {"AWS_PROFILE": "backup", "AWS_SHARED_CREDENTIALS_FILE": str(credentials)}
        assert node.cli.run("snapshot", "verify", taken[1], check=False, variables=profile).returncode == 6
        restore(node, taken[1], "--persist-key", KEY, variables=profile)
        assert_balanced(node, strings)


@pytest.mark.ci
def test_rdb_files_are_one_instant(dcache, install, tmp_path):
    install.debian("redis-server", "redis-tools")

    with Cluster(dcache) as cluster:
        strings = fill(cluster.nodes[0], pages=20_000)
        with transfers(cluster.nodes):
            for name in ["export", "sync"]:
                (tmp_path / name).mkdir()
            cluster.cli.run("export", "--rdb", tmp_path / "export/dump.rdb")
            run("redis-cli", "-p", cluster.nodes[0].port, "--rdb", tmp_path / "sync/dump.rdb")

        for name in ["export", "sync"]:
            with Redis(directory=tmp_path / name) as server:
                assert_balanced(server, strings)

        (tmp_path / "cluster").mkdir()
        run("redis-cli", "--cluster", "backup", cluster.status()["nodes"][0]["addresses"]["cluster"], tmp_path / "cluster")

    with Node(dcache, memory="256MiB") as node:
        reports = [node.cli.json("import", path) for path in (tmp_path / "cluster").glob("*.rdb")]
        assert len(reports) == 3 and all(report["checksum"] for report in reports)
        assert sum(report["imported"]["string"] for report in reports) == strings
        assert_balanced(node, strings)


@pytest.mark.parametrize("count", [pytest.param(6, marks=pytest.mark.ci), pytest.param(100, marks=pytest.mark.full)])
def test_snapshots_balance_during_switchovers_and_rebalances(dcache, count, tmp_path):
    stop = threading.Event()

    def disturb(cluster):
        rounds = 0
        while not stop.is_set() or rounds == 0:
            cluster.cli.run("cluster", "failover", "n2", "--yes")
            cluster.cli.run("cluster", "drain", "n3", "--yes", "--rate", "2MiB/s")
            cluster.cli.run("cluster", "undrain", "n3", "--yes")
            cluster.cli.run("rebalance", "--yes", "--rate", "2MiB/s")
            rounds += 1

    with Cluster(dcache, count=4, partitions=32) as cluster, ThreadPoolExecutor(1) as pool:
        strings = fill(cluster.nodes[0], pages=5000, page_bytes=1000)
        places = [("--to", tmp_path / "nodes", "--rate", "4MiB/s"), ("--download", tmp_path / "here")]
        for place in places:
            place[1].mkdir()

        with transfers(cluster.nodes):
            disturbing = pool.submit(disturb, cluster)
            try:
                snapshots = [create(cluster, *places[number % 2]) for number in range(count)]
            finally:
                stop.set()
            disturbing.result()

    with Node(dcache, memory="256MiB") as node:
        for snapshot in snapshots:
            restore(node, snapshot)
            assert_balanced(node, strings)
