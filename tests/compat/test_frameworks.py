"""Frameworks do their jobs while a node is killed and restarted.

A script in frameworks/ drives each framework and checks its results. It reads its settings from the environment (see `frame.py`),
and sends requests on standard output. It receives a line on standard input once a request has been carried out.

    @fault     kill the next node
    @back      restart that node, and wait until the cluster has no findings
    @ok STATS  every check has passed

The same scripts run against Redis without a fault, which shows that they require nothing that Redis lacks.
"""

import contextlib
import os
import queue
import subprocess
import threading
import time
from binascii import crc_hqx
from dataclasses import dataclass

import pytest
from dcache_support import Cluster, Redis, wait_until
from programs import COMPAT, kill_group

SCRIPTS = COMPAT / "frameworks"
SLOTS = 16384

RUN_TIMEOUT_SECONDS = 240.0
EXIT_TIMEOUT_SECONDS = 20.0
REPORT_TIMEOUT_SECONDS = 10.0

# Database 0 may lose the last writes of a killed node, but never returns a wrong value. The others lose no acknowledged write.
EVENTUAL, QUEUES, CACHES = 0, 1, 2
NAMESPACES = [
    {"name": "queues", "match": {"database": QUEUES}, "consistency": "strong", "replicas": 1, "placement": "pinned"},
    {"name": "caches", "match": {"database": CACHES}, "consistency": "strong", "replicas": 1},
    # The cluster port serves only database 0.
    {"name": "strong", "match": {"prefix": "strong:"}, "consistency": "strong", "replicas": 1},
]

PYTHON_PACKAGES = ["django", "django-redis", "flask-caching", "celery[redis]", "rq", "aiocache", "redis", "redlock-py", "pottery"]
NODE_PACKAGES = ["redis", "ioredis", "connect-redis", "express", "express-session", "rate-limiter-flexible", "bullmq", "redlock"]
RUBY_PACKAGES = ["ruby-sidekiq", "ruby-redis", "ruby-activesupport"]
PHP_PACKAGES = ["php-cli", "php-redis", *(f"php-illuminate-{name}" for name in ("cache", "queue", "redis", "events", "encryption"))]


@dataclass(frozen=True)
class Framework:
    script: str
    database: int
    # The commands that the server must have, separated by spaces.
    needs: str = ""
    # True if the client accepts several addresses.
    fails_over: bool = False
    # The hash tag of all its keys on the cluster port.
    hash_tag: str | None = None


FRAMEWORKS = {
    "django": Framework("django_cache.py", CACHES),
    "django-redis": Framework("django_redis_cache.py", CACHES, "EVAL EVALSHA"),
    "flask-caching": Framework("flask_cache.py", EVENTUAL, fails_over=True),
    "aiocache": Framework("aiocache_cache.py", CACHES, "EVAL"),
    "redis-asyncio": Framework("redis_asyncio.py", CACHES, fails_over=True),
    "celery": Framework("celery_queue.py", QUEUES, "BRPOP EVALSHA", fails_over=True),
    "rq": Framework("rq_queue.py", QUEUES, "EVALSHA BLMOVE XADD"),
    "redlock-py": Framework("redlock_py.py", CACHES, "EVAL"),
    "pottery": Framework("pottery_locks.py", CACHES, "EVALSHA"),
    "connect-redis": Framework("connect_redis.mjs", CACHES, fails_over=True),
    "rate-limiter-flexible": Framework("rate_limiter.mjs", CACHES, "EVALSHA", fails_over=True),
    "redlock": Framework("redlock.mjs", CACHES, "EVALSHA", fails_over=True),
    "bullmq": Framework("bullmq.mjs", QUEUES, "EVALSHA BZPOPMIN XADD XREAD", fails_over=True, hash_tag="bull"),
    "rails": Framework("rails_cache.rb", CACHES),
    "sidekiq": Framework("sidekiq_queue.rb", QUEUES, "BRPOP EVALSHA"),
    "laravel-cache": Framework("laravel_cache.php", CACHES, "EVAL"),
    "laravel-queue": Framework("laravel_queue.php", QUEUES, "EVAL BLPOP"),
    "recorded": Framework("recorded.py", CACHES),
}


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_other_node_is_killed(framework, script, cluster):
    """Kills a node that holds data while the client uses another. The two nodes of a pinned namespace are killed in turn."""
    owners = data_owners(cluster, framework)
    nodes = [node for node in cluster.nodes if node not in owners] + owners

    run_on_cluster(script, cluster, "other", nodes, victims=owners)


@pytest.mark.parametrize("name", [name for name, framework in FRAMEWORKS.items() if framework.fails_over])
def test_own_node_is_killed(framework, script, cluster):
    """Kills the node at the client's first address, which also holds data."""
    owners = [slot_owner(cluster, framework.hash_tag)] if framework.hash_tag else data_owners(cluster, framework)
    nodes = owners + [node for node in cluster.nodes if node not in owners]

    run_on_cluster(script, cluster, "own", nodes, victims=nodes[:1])


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_script_passes_on_reference_server(script, reference_server):
    with Redis(program=reference_server) as server:
        variables = {"GATEWAYS": server.address, "CLUSTER": server.address, "PASS": "none", "ROUNDS": "1"}
        script.run(server, variables, on_fault=lambda: None, on_back=lambda: None)


@pytest.fixture
def framework(name):
    return FRAMEWORKS[name]


@pytest.fixture
def script(framework, install, tmp_path):
    path = SCRIPTS / framework.script

    match path.suffix:
        case ".py":
            command = [install.python(*PYTHON_PACKAGES), path]
        case ".mjs":
            command = ["node", install.node(*NODE_PACKAGES, scripts=SCRIPTS) / path.name]
        case ".rb":
            install.debian(*RUBY_PACKAGES)
            command = ["ruby", path]
        case ".php":
            install.debian(*PHP_PACKAGES)
            command = ["php", "-d", "error_reporting=E_ALL&~E_DEPRECATED", path]
        case _:
            raise ValueError(f"no interpreter for {path.name}")

    return Script(framework, command, tmp_path)


@pytest.fixture
def cluster(dcache, node_variables):
    with Cluster(dcache, variables=node_variables, replicas=1, namespaces=NAMESPACES) as cluster:
        cluster.wait_until_no_findings()
        yield cluster


class Script:
    """A framework's script, which keeps its log and its temporary files in `directory`."""

    def __init__(self, framework, command, directory):
        self.framework = framework
        self.command = command
        self.directory = directory
        self.log_path = directory / "log"

    def run(self, server, variables, on_fault, on_back):
        """Checks that `server` has the commands that the framework needs, then serves the script's requests until it succeeds."""
        missing = [command for command in self.framework.needs.split() if server.call("COMMAND", "INFO", command) == [None]]
        assert not missing, f"the server lacks {missing}"

        try:
            with self._start(variables) as process:
                print(serve_requests(process, {"@fault": on_fault, "@back": on_back}))
                process.wait(EXIT_TIMEOUT_SECONDS)
        except BaseException:
            self._print_log()
            raise

    @contextlib.contextmanager
    def _start(self, variables):
        database = self.framework.database
        settings = {"DATABASE": str(database), "STRONG": str(int(database != EVENTUAL)), "SCRATCH": str(self.directory)}

        with self.log_path.open("w") as log:
            process = subprocess.Popen(
                self.command,
                cwd=SCRIPTS,
                env=os.environ | settings | variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                errors="replace",
                start_new_session=True,
            )

        try:
            yield process
        finally:
            kill_group(process)

    def _print_log(self):
        # The first error is usually the cause, and the last one names the check that failed.
        lines = self.log_path.read_text(errors="replace").splitlines()
        if len(lines) > 40:
            lines[15:-25] = [f"... see {self.log_path}"]

        print(*lines, sep="\n")


def serve_requests(process, handlers):
    """Calls the handler of each request that the script prints. Returns the stats that follow `@ok`."""
    lines = queue.SimpleQueue()
    deadline = time.monotonic() + RUN_TIMEOUT_SECONDS

    def read_lines():
        for line in process.stdout:
            lines.put(line.strip())
        lines.put(None)

    threading.Thread(target=read_lines, daemon=True).start()

    while True:
        try:
            line = lines.get(timeout=max(0.0, deadline - time.monotonic()))
        except queue.Empty:
            pytest.fail(f"the script did not finish within {RUN_TIMEOUT_SECONDS:g} s")
        assert line is not None, f"the script exited with {process.wait(EXIT_TIMEOUT_SECONDS)} before it finished"

        word, _, stats = line.partition(" ")
        if word == "@ok":
            return stats

        if word in handlers:
            handlers[word]()
            print("done", file=process.stdin, flush=True)
        else:
            print(line)


def run_on_cluster(script, cluster, scenario, nodes, victims):
    """Gives the client the addresses of `nodes` in that order, and kills the next of `victims` at each `@fault`."""
    remaining = list(victims)
    variables = {
        "GATEWAYS": ",".join(node.address for node in nodes),
        "CLUSTER": ",".join(node.addresses["listen"] for node in nodes),
        "PASS": scenario,
        "ROUNDS": str(len(victims)),
    }

    def kill_next():
        if remaining:
            remaining.pop(0).kill()

    def recover():
        cluster.start_stopped_nodes()
        cluster.wait_until_no_findings()

    script.run(nodes[0], variables, on_fault=kill_next, on_back=recover)

    assert not remaining, f"the script finished before {[node.name for node in remaining]} had been killed"
    recover()


def data_owners(cluster, framework):
    """Returns the nodes whose failure the framework must survive."""
    if framework.database == QUEUES:
        return pinned_replicas(cluster)

    busiest = max(cluster.status()["nodes"], key=lambda node: node["partitions"])
    assert busiest["partitions"] > 0, f"{busiest['name']} is the primary of no partition, so its failure would test nothing"

    return [cluster.node(busiest["name"])]


def pinned_replicas(cluster):
    """Returns the primary and the replica of the pinned namespace, in no particular order."""

    def has_probe(node):
        return any(namespace["name"] == "queues" and namespace["items"] > 0 for namespace in node["report"]["namespaces"])

    def find_both():
        nodes = [cluster.node(node["name"]) for node in cluster.status()["nodes"] if has_probe(node)]
        return nodes if len(nodes) == 2 else None

    with cluster.nodes[0].connect() as client:
        client.call("SELECT", QUEUES)
        client.call("SET", "probe", 1)
        nodes = wait_until(find_both, "exactly two nodes to report the pinned key", REPORT_TIMEOUT_SECONDS)
        client.call("DEL", "probe")

    return nodes


def slot_owner(cluster, hash_tag):
    slot = crc_hqx(hash_tag.encode(), 0) % SLOTS

    for node in cluster.status()["nodes"]:
        if any(slots["first"] <= slot <= slots["last"] for slots in node["slotRanges"]):
            return cluster.node(node["name"])

    pytest.fail(f"no node serves slot {slot}")
