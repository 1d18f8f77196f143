"""Prometheus and redis_exporter watch three nodes while memory fills and nodes die.

The configuration that `dcache metrics` prints is loaded unchanged, except for the alerts' delays. Grafana does not run, but the
dashboard's queries do.
"""

import contextlib
import itertools
import json
import random
import re
import socket
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

import pytest
from dcache_support import Cluster, Process, ReplyError, connect, free_port, poll
from programs import run

TIMEOUT_SECONDS = 60
POLL_INTERVAL_SECONDS = 0.2
LOAD_KEYS = 60_000
VALUE = "x" * 1000

# The metrics in redis_exporter's own dashboards.
REDIS_RATES = [
    "commands_total", "commands_processed_total", "commands_duration_seconds_total", "keyspace_hits_total", "keyspace_misses_total",
    "net_input_bytes_total", "net_output_bytes_total", "expired_keys_total", "evicted_keys_total",
]
REDIS_GAUGES = [
    "up", "uptime_in_seconds", "connected_clients", "blocked_clients", "memory_used_bytes", "memory_max_bytes", "db_keys",
    "db_keys_expiring", "total_system_memory_bytes",
]


@pytest.mark.full
def test_dashboards_have_data_and_alerts_fire(cluster, prometheus):
    for node in cluster.nodes:
        status, metrics = node.request("GET", "/metrics")
        assert status == HTTPStatus.OK
        subprocess.run(["promtool", "check", "metrics"], input=metrics, check=True)

    check_redis_exporter(cluster, prometheus)

    fill_namespace(cluster)
    prometheus.await_alerts(("DcacheWarning", "MEM-01"), ("DcacheRefusesWrites", "full"))

    with load(cluster.nodes[:1]):
        cluster.nodes[2].kill()
        prometheus.await_alerts(("DcacheNodeSilent", ""), ("DcacheWarning", "NODE-02"))
        prometheus.await_alerts(("DcacheWarning", "COPY-02"))

        panels = json.loads(cluster.cli.run("metrics", "grafana").stdout)["panels"]
        prometheus.await_data([target["expr"] for panel in panels for target in panel["targets"]])

    # Only the leader reports this metric. If the follower died instead, the leader would still claim its role for a while.
    leader = prometheus.query("dcache_health")[0]["metric"]["instance"]
    next(node for node in cluster.nodes if node.addresses["control"] == leader).kill()
    prometheus.await_alerts(("DcacheWithoutLeader", ""))


def check_redis_exporter(cluster, prometheus):
    rates = [f"rate(redis_{name}[1m])" for name in REDIS_RATES]
    gauges = [f"redis_{name}" for name in REDIS_GAUGES]
    with load(cluster.nodes):
        prometheus.await_data([*rates, *gauges, "redis_up == 1"])

    def exported_key_counts():
        return [float(series["value"][1]) for series in prometheus.query("sum(redis_db_keys)")]

    gateway = cluster.nodes[0]
    assert eventually(lambda: exported_key_counts() == [gateway.call("DBSIZE")]), (exported_key_counts(), gateway.call("DBSIZE"))

    # Twelve scrapes reach each gateway four times.
    prometheus.await_data(["count_over_time(redis_up[10m]) >= 12"])
    counters = [name for name in prometheus.get("label/__name__/values") if name.startswith("redis_") and name.endswith("_total")]
    assert counters
    assert not [name for name in counters if prometheus.query(f"resets({name}[10m]) > 0")], "these counters decreased"


def fill_namespace(cluster):
    cluster.cli.run("namespace", "set", "full", "--prefix", "full:", "--memory-max", "3MiB", "--eviction", "none")

    with cluster.nodes[0].connect() as client:
        replies = (client.call("SET", f"full:{number}", VALUE, check=False) for number in range(100_000))
        assert any(isinstance(reply, ReplyError) for reply in replies), "a full namespace accepted every write"

        for number in range(10_000):
            client.call("SET", f"full:{number}:more", VALUE, check=False)


@pytest.fixture
def cluster(dcache, node_variables):
    with Cluster(dcache, memory="24MiB", variables=node_variables) as cluster:
        yield cluster


@pytest.fixture
def balancer(cluster):
    """The port of a proxy that sends each connection to the next gateway."""

    def accept(listener):
        for node in itertools.cycle(cluster.nodes):
            try:
                client, _ = listener.accept()
            except OSError:
                return

            try:
                server = connect(node.port)
            except OSError:
                client.close()
                continue

            for source, sink in ((client, server), (server, client)):
                threading.Thread(target=forward, args=(source, sink), daemon=True).start()

    def forward(source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, args=(listener,), daemon=True).start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def prometheus(cluster, balancer, install, tmp_path):
    install.debian("prometheus", "prometheus-redis-exporter")
    exporter_address = f"127.0.0.1:{free_port()}"

    rules = cluster.cli.run("metrics", "alerts").stdout
    (tmp_path / "rules.yml").write_text(re.sub(r"for:.*", "for: 1s", rules))
    (tmp_path / "prometheus.yml").write_text(
        "global: {scrape_interval: 1s, evaluation_interval: 1s}\nrule_files: [rules.yml]\n"
        + cluster.cli.run("metrics", "scrape").stdout
        + f"  - job_name: redis\n    static_configs: [{{targets: ['{exporter_address}']}}]\n"
    )
    # promtool explains an invalid file better than the server does.
    run("promtool", "check", "config", tmp_path / "prometheus.yml")

    flags = [f"-redis.addr=redis://127.0.0.1:{balancer}", f"-web.listen-address={exporter_address}", "-include-system-metrics"]
    with Process(["prometheus-redis-exporter", *flags]), Prometheus(tmp_path) as prometheus:
        prometheus.wait_for_log("Server is ready")
        yield prometheus


class Prometheus(Process):
    """A server that reads prometheus.yml from `directory`."""

    def __init__(self, directory):
        self.address = f"127.0.0.1:{free_port()}"
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={self.address}"]
        super().__init__(["prometheus", *flags], directory=directory)

    def get(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            pytest.fail(f"{parameters}: {error.read().decode()}")

    def query(self, expression):
        """Returns the series whose value is a number."""
        return [series for series in self.get("query", query=expression)["result"] if series["value"][1] != "NaN"]

    def firing_alerts(self):
        """Returns the name of each alert, with its check or namespace if it has one."""
        labels = [alert["labels"] for alert in self.get("alerts")["alerts"] if alert["state"] == "firing"]
        return {(label["alertname"], label.get("check") or label.get("namespace") or "") for label in labels}

    def await_alerts(self, *expected):
        assert eventually(lambda: set(expected) <= self.firing_alerts()), f"expected {expected}, but only {self.firing_alerts()} fire"

    def await_data(self, expressions):
        """Waits until each expression has returned data at least once."""
        missing = list(expressions)

        def is_complete():
            missing[:] = [expression for expression in missing if not self.query(expression)]
            return not missing

        assert eventually(is_complete), f"no data for {missing}"


def eventually(condition):
    return poll(condition, TIMEOUT_SECONDS, interval=POLL_INTERVAL_SECONDS)


@contextlib.contextmanager
def load(nodes):
    """Causes hits, misses, expiries, evictions and errors on the nodes' gateways for the duration of the block."""
    finished = threading.Event()

    def send_requests(clients):
        dice = random.Random(7)
        for client in itertools.cycle(clients):
            if finished.is_set():
                return

            # The cube makes some keys more popular than others.
            keys = [f"page:{int(LOAD_KEYS * dice.random() ** 3)}" for _ in range(100)]
            values = client.pipeline([("GET", key) for key in keys], check=False)
            client.pipeline([("SET", key, VALUE) for key, value in zip(keys, values, strict=True) if value is None], check=False)
            client.pipeline([("SET", "short", "a text", "PX", 20), ("INCR", "short"), ("SET", "number", 1, "EX", 100)], check=False)

    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(node.connect()) for node in nodes]
        sender = stack.enter_context(ThreadPoolExecutor(1)).submit(send_requests, clients)
        stack.callback(finished.set)
        yield

    sender.result()
