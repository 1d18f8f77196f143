"""Job queues lose no acknowledged job if all nodes are killed together, or if memory fills and the cluster restarts.

The libraries' programs in crashes/ print `added ID` and `done ID`.
"""

import contextlib
import signal
import subprocess
import threading

import pytest
from dcache_support import Client, Cluster, LocalCluster, wait_until
from programs import COMPAT

pytestmark = pytest.mark.full

SCRIPTS = COMPAT / "crashes"
TIMEOUT_SECONDS = 120
JOBS_PER_OUTAGE = 100

MEMORY_MIB = 32
PAGE = b"p" * 4000
PAGES_PER_BATCH = 100


class Queue:
    """The processes of one library, and the jobs that they have reported."""

    def __init__(self, name, stack, *command):
        self.name = name
        self.stack = stack
        self.command = command
        self.jobs = {"added": set(), "done": set()}

    def start(self, role):
        """Returns a function that kills the process and collects its remaining output."""
        process = subprocess.Popen([*self.command, role], stdout=subprocess.PIPE, text=True)
        reader = threading.Thread(target=self.collect, args=(process.stdout,))
        reader.start()

        def stop():
            process.kill()
            process.wait()
            reader.join()

        self.stack.callback(stop)
        return stop

    def collect(self, lines):
        for line in lines:
            event, job = line.split()
            self.jobs[event].add(job)

    def await_progress(self):
        target = len(self.jobs["added"]) + JOBS_PER_OUTAGE
        wait_until(lambda: len(self.jobs["added"]) >= target, f"{self.name} to add jobs", TIMEOUT_SECONDS)

    def await_all_done(self):
        wait_until(lambda: self.jobs["added"] <= self.jobs["done"], f"{self.name} to have run every acknowledged job", TIMEOUT_SECONDS)
        print(f"{self.name} lost none of {len(self.jobs['added'])} acknowledged jobs")


@pytest.fixture(scope="module")
def bullmq(install):
    return ["env", f"NODE_PATH={install.node('bullmq', 'ioredis')}/node_modules", "node", SCRIPTS / "outage_bullmq.cjs"]


@pytest.fixture(scope="module")
def celery(install):
    return [install.python("celery[redis]"), SCRIPTS / "outage_celery.py"]


def test_logged_jobs_survive_killing_all_nodes(dcache, node_variables, bullmq, celery, pytestconfig):
    with Cluster(dcache, variables=node_variables) as cluster, contextlib.ExitStack() as stack:
        cluster.wait_until_no_findings(TIMEOUT_SECONDS)
        cluster.cli.run("namespace", "set", "default", "--consistency", "strong", "--eviction", "none", "--persist", "log", "--yes")
        cluster.wait_until_no_findings(TIMEOUT_SECONDS)
        gateways = [node.address for node in cluster.nodes]

        # A default pin rule keeps the first queue in one partition. The scripts of the second span nodes.
        pinned = Queue("BullMQ, pinned,", stack, *bullmq, gateways[0], "bull")
        spread = Queue("BullMQ, spread,", stack, *bullmq, gateways[1], "spread")
        tasks = Queue("Celery", stack, *celery, gateways[2])

        queues = [pinned, spread, tasks]
        producers = [queue.start("produce") for queue in queues]
        pinned.start("work")
        spread.start("work")

        for _ in range(pytestconfig.getoption("crashes")):
            for queue in queues:
                queue.await_progress()
            kill_and_restart_all(cluster)

        for stop in producers:
            stop()

        # Celery takes a job with BRPOP. If that reply is lost, so is the job, also with Redis.
        tasks.start("work")

        for queue in queues:
            queue.await_all_done()


def test_jobs_survive_full_memory_and_restart(dcache, node_variables, bullmq, celery, install):
    install.debian("ruby-sidekiq")

    with LocalCluster(dcache, 3, "--memory", f"{MEMORY_MIB}MiB", variables=node_variables) as cluster, contextlib.ExitStack() as stack:
        gateways = [node["addresses"]["gateway"] for node in cluster.cli.json("cluster", "status")["nodes"]]
        queues = [
            Queue("BullMQ, pinned,", stack, *bullmq, gateways[0], "bull"),
            Queue("BullMQ, spread,", stack, *bullmq, gateways[1], "spread"),
            Queue("Celery", stack, *celery, gateways[2]),
            Queue("Sidekiq", stack, "ruby", SCRIPTS / "outage_sidekiq.rb", gateways[0]),
        ]
        producers = [queue.start("produce") for queue in queues]

        for queue in queues:
            queue.await_progress()
        flood(gateways[0], "before")

        cluster.cli.run("cluster", "stop", "local", "--yes")
        cluster.cli.run("cluster", "start", "local")

        for queue in queues:
            queue.await_progress()
        for stop in producers:
            stop()
        flood(gateways[1], "after")

        # The workers start only now, so the jobs have been the oldest and least used keys.
        for queue in queues:
            queue.start("work")
            queue.await_all_done()


def kill_and_restart_all(cluster):
    # Every node gets its signal before the test waits for any, so that they die together.
    for node in cluster.nodes:
        node.send_signal(signal.SIGKILL)
    for node in cluster.nodes:
        node.wait()

    cluster.start_stopped_nodes()
    cluster.wait_until_no_findings(TIMEOUT_SECONDS)


def flood(gateway, prefix):
    """Writes and reads three times a node's memory in pages, half of them without a TTL. None may be refused."""
    keys = [f"{prefix}:{number}" for number in range((3 * MEMORY_MIB << 20) // len(PAGE))]

    with Client(gateway) as client:
        for start in range(0, len(keys), PAGES_PER_BATCH):
            ttl = ["EX", 3600] if start // PAGES_PER_BATCH % 2 else []
            requests = []
            for key in keys[start : start + PAGES_PER_BATCH]:
                requests += [["SET", key, PAGE, *ttl], ["STRLEN", key]]

            replies = client.pipeline(requests)
            assert set(replies[::2]) == {b"OK"}
            assert all(isinstance(length, int) for length in replies[1::2])

        assert client.call("EXISTS", *keys[:1000]) != 1000, "the pages did not fill the memory"
