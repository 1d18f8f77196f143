"""Real clients with default settings read and write while nodes switch over, crash and hang.

A client in `cluster` mode connects to the cluster port of the node that will be killed. In `plain` mode, it connects to the
gateway of a node that stays up. Each client meets three faults in turn:

    switchover  `dcache cluster failover` causes no error and no unconfirmed write.
    crash       After SIGKILL, the same client object writes and reads a key of every partition within the limit.
    hang        The same after SIGSTOP for twice the lease. For a cluster client the limit counts from SIGCONT, because a
                request that the stopped node has accepted waits for the client's own timeout.

On a gateway no request fails or waits longer than the limit, and only a write in flight may be unconfirmed. No client notices a
node's return. The workload, in failover/history.py and history.mjs, checks that a strong namespace loses no acknowledged write.
"""

import contextlib
import itertools
import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from binascii import crc_hqx

import pytest
from dcache_support import Cluster
from programs import COMPAT

SCRIPTS = COMPAT / "failover"
SLOTS = 16384
PARTITIONS = 1024
STRONG_NAMESPACE = {"name": "strong", "match": {"prefix": "strong:"}, "consistency": "strong"}

# The time within which a cluster client must reach every key again.
RECOVERY_SECONDS = 3.0
# redis-py refreshes its slot map at most once a second, and waits up to another second before it resends a request.
CLIENT_BACKOFF_SECONDS = {"redis-py": 2.0}
# The longest wait for a gateway's reply, depending on whether the failed node was the control plane's leader.
PAUSE_SECONDS = 3.0
LEADER_PAUSE_SECONDS = 3.5
# Twice the lease.
HANG_SECONDS = 3.0
# Longer than any limit, so that a failure shows how slow the client was.
REPORT_TIMEOUT_SECONDS = 15.0
HEALTH_TIMEOUT_SECONDS = 30.0

CI = pytest.mark.ci
FULL = pytest.mark.full


# Both modes meet the crash of a leader and of a follower.
@pytest.mark.parametrize(
    ("client", "mode", "killed_role", "transport"),
    [
        pytest.param("node-redis", "cluster", "leader", "tcp", marks=CI),
        pytest.param("redis-py", "plain", "follower", "tcp", marks=CI),
        pytest.param("redis-py", "cluster", "follower", "tcp", marks=FULL),
        pytest.param("ioredis", "cluster", "follower", "tcp", marks=FULL),
        pytest.param("nodes-reader", "cluster", "leader", "tcp", marks=FULL),
        pytest.param("node-redis", "plain", "leader", "tcp", marks=FULL),
        pytest.param("ioredis", "plain", "follower", "tcp", marks=FULL),
        pytest.param("redis-py", "cluster", "follower", "tls", marks=FULL),
        pytest.param("node-redis", "plain", "leader", "tls", marks=FULL),
        pytest.param("ioredis", "cluster", "follower", "tls", marks=FULL),
    ],
)
def test_client_recovers_from_node_failures(client, mode, killed_role, command, cluster, tmp_path):
    nodes = cluster.status()["nodes"]
    victim = busiest(node for node in nodes if node["leader"] == (killed_role == "leader"))
    survivor = busiest(node for node in nodes if node != victim)
    address = victim["addresses"]["cluster"] if mode == "cluster" else survivor["addresses"]["gateway"]

    keys_path = tmp_path / "keys.json"
    keys_path.write_text(json.dumps(keys_in_every_partition()))

    with Workload([*command, mode, address, keys_path], cluster.certificate) as workload:
        began = time.monotonic()
        cluster.cli.run("cluster", "failover", survivor["name"])
        stats = workload.await_recovery(began, "all")
        assert stats["errors"] == 0 and stats["unconfirmed"] == 0, stats

        victim = next(node for node in cluster.status()["nodes"] if node["name"] == victim["name"])
        killed_at = send_signal(cluster, victim, signal.SIGKILL)
        check_recovery(workload, workload.await_recovery(killed_at, "strong"), client, mode, victim)
        cluster.node(victim["name"]).wait()
        cluster.node(victim["name"]).start()
        check_return_is_unnoticed(cluster, workload)

        victim = busiest(node for node in cluster.status()["nodes"] if mode == "cluster" or node["name"] != survivor["name"])
        stopped_at = send_signal(cluster, victim, signal.SIGSTOP)
        workload.send("fault", stopped_at, "strong")
        time.sleep(HANG_SECONDS)
        resumed_at = send_signal(cluster, victim, signal.SIGCONT)
        check_recovery(workload, workload.receive("recovered"), client, mode, victim, resumed_at - stopped_at)
        check_return_is_unnoticed(cluster, workload)

        workload.finish()


@pytest.fixture
def command(client, install):
    match client:
        case "redis-py":
            return [install.python("redis"), SCRIPTS / "redis_py.py"]
        case "node-redis":
            return ["node", install.node("redis", scripts=SCRIPTS) / "node_redis.mjs"]
        case "ioredis":
            return ["node", install.node("ioredis", scripts=SCRIPTS) / "ioredis.mjs"]
        case "nodes-reader":
            return [sys.executable, SCRIPTS / "nodes_reader.py"]
        case _:
            raise ValueError(f"unknown client {client}")


@pytest.fixture
def cluster(transport, dcache, node_variables, certificate):
    certificate = certificate if transport == "tls" else None

    with Cluster(dcache, variables=node_variables, certificate=certificate, replicas=1, namespaces=[STRONG_NAMESPACE]) as cluster:
        cluster.wait_until_no_findings(HEALTH_TIMEOUT_SECONDS)
        yield cluster


class Workload(contextlib.ExitStack):
    """A client program that takes instructions on standard input, and prints each report as a word and a JSON object."""

    def __init__(self, command, certificate):
        super().__init__()
        self.command = command
        self.variables = {"TLS_CA": certificate.ca, "NODE_EXTRA_CA_CERTS": certificate.ca} if certificate else {}
        self.reports = queue.SimpleQueue()

    def __enter__(self):
        environment = {**os.environ, **self.variables}
        self.process = subprocess.Popen(self.command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.callback(self.process.wait)
        self.callback(self.process.kill)
        threading.Thread(target=self._read_reports, daemon=True).start()

        try:
            self.concurrent_writes = self.receive("ready")["at_once"]
        except BaseException:
            self.close()
            raise
        return self

    def send(self, *words):
        print(*words, file=self.process.stdin, flush=True)

    def receive(self, expected):
        try:
            report = self.reports.get(timeout=REPORT_TIMEOUT_SECONDS)
        except queue.Empty:
            pytest.fail(f"the client did not report `{expected}` within {REPORT_TIMEOUT_SECONDS} s")

        print(report)
        word, stats = report.split(" ", 1)
        assert word == expected, report
        return json.loads(stats)

    def await_recovery(self, fault_time, durable_keys):
        """Returns the stats from the fault until the client has reached every key. No write to `durable_keys` may be lost."""
        self.send("fault", fault_time, durable_keys)
        return self.receive("recovered")

    def finish(self):
        self.send("stop")
        self.receive("done")
        self.process.wait(10)

    def _read_reports(self):
        for line in self.process.stdout:
            self.reports.put(line.strip())
        self.reports.put("exited {}")


def keys_in_every_partition():
    """Returns one key per partition, alternating between the strong and the default namespace."""
    tags = {}
    numbers = itertools.count()
    while len(tags) < PARTITIONS:
        tag = str(next(numbers))
        slot = crc_hqx(tag.encode(), 0) % SLOTS
        tags.setdefault(slot * PARTITIONS // SLOTS, tag)

    tagged = [f"{{{tags[partition]}}}" for partition in range(PARTITIONS)]
    return {"strong": [f"strong:{tag}" for tag in tagged[::2]], "eventual": [f"eventual:{tag}" for tag in tagged[1::2]]}


def busiest(nodes):
    return max(nodes, key=lambda node: node["partitions"])


def send_signal(cluster, node, number):
    """Returns the time of the signal."""
    assert node["partitions"] > 0, f"{node['name']} is the primary of no partition, so its failure would test nothing"

    now = time.monotonic()
    cluster.node(node["name"]).send_signal(number)
    return now


def check_recovery(workload, stats, client, mode, failed_node, hang_seconds=0.0):
    if mode == "cluster":
        assert stats["seconds"] - hang_seconds <= RECOVERY_SECONDS + CLIENT_BACKOFF_SECONDS.get(client, 0.0), stats
        return

    assert stats["errors"] == 0, stats
    assert stats["unconfirmed"] <= workload.concurrent_writes, stats
    assert stats["pause"] <= (LEADER_PAUSE_SECONDS if failed_node["leader"] else PAUSE_SECONDS), stats


def check_return_is_unnoticed(cluster, workload):
    cluster.wait_until_no_findings(HEALTH_TIMEOUT_SECONDS)
    workload.send("calm")

    stats = workload.receive("calm")
    assert stats["errors"] == 0, stats
