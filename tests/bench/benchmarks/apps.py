"""The CPU time and latency of dcache on the workloads in app_workloads.py, against what its user would otherwise deploy.

Both deployments run the same workload in alternating rounds, with clients on all of their gateways. The CPU time is that of all
server processes, less what they use when idle.
"""

import dataclasses
import functools
import itertools
import resource
import statistics

from benchmarks import app_workloads
from benchmarks.app_workloads import SCRIPTS, SMALL_MEMORY, Workload
from harness.clients import Applications
from harness.deployments import Deployments
from harness.load import batches
from harness.measure import alternate, measure_idle_rates, median_ratio, quantile
from harness.registry import benchmark

IDLE_SECONDS = 1.5
SETUP_DEPTH = 200

# The requests per second, and the requests in one round, at which latency is measured.
LATENCY_RATE = 3000
LATENCY_REQUESTS = 6000


@benchmark("apps-node")
def node(run):
    """One standalone node, against one peer, or memcached."""
    compare(run, Deployments.standalone, Deployments.peer, run.peer_name)


@benchmark("apps-primary")
def primary(run):
    """Three nodes with one partition and clients at its primary, against a peer with a replica."""
    compare(run, Deployments.one_primary, Deployments.peer_with_replica, f"{run.peer_name} with a replica")


@benchmark("apps-sharded")
def sharded(run):
    """Three sharded nodes with clients at all gateways, against a peer with a replica."""
    compare(run, Deployments.cluster, Deployments.peer_with_replica, f"{run.peer_name} with a replica")


@benchmark("apps-proxy")
def proxy(run):
    """Three sharded nodes with clients at all gateways, against twemproxy before three pairs of the peer."""
    compare(run, Deployments.cluster, Deployments.proxied_peers, "twemproxy", needs_portable=True)


@benchmark("apps-cluster")
def cluster(run):
    """Three sharded nodes with cluster-aware clients, against the peer's cluster of three pairs."""
    compare(run, Deployments.cluster_without_gateways, Deployments.peer_cluster, f"{run.peer_name} Cluster", needs_portable=True)


def compare(run, start_ours, start_theirs, their_name, *, needs_portable=False):
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))

    workloads = [workload for workload in app_workloads.all_workloads() if workload.is_portable or not needs_portable]
    workloads = run.select(workloads, lambda workload: workload.name)

    @functools.cache
    def pair(is_memory_small):
        deployments = Deployments(run, SMALL_MEMORY) if is_memory_small else Deployments(run)
        return Pair(run, deployments.tls, [start_ours(deployments), start_theirs(deployments)])

    row = run.table("CPU per operation, µs", "dcache", their_name, "ratio")
    ratios = []
    for workload in workloads:
        ours, theirs = pair(workload.is_memory_small).measure(workload, Pair.cpu_microseconds)
        ratios.append(median_ratio(ours, theirs))
        row(workload.name, f"{statistics.median(ours):.1f}", f"{statistics.median(theirs):.1f}", f"{ratios[-1]:.2f}")

    for title, summarize in (("median", statistics.median), ("worst", max)):
        row(f"**{title}**", "", "", f"{summarize(ratios):.2f}")

    if not run.options.only:
        compare_latency(run, pair(False), their_name)


def compare_latency(run, pair, their_name):
    row = run.table(f"p50 and p99 at {LATENCY_RATE:,} a second, µs", "dcache", their_name)

    for name, operation in (("GET", app_workloads.read_page), ("SET", app_workloads.write_page)):
        workload = Workload(name, operation, LATENCY_REQUESTS, rate=LATENCY_RATE, setup=app_workloads.pages)
        samples = [list(itertools.chain(*rounds)) for rounds in pair.measure(workload, Pair.latencies)]

        row(name, *(", ".join(f"{quantile(latencies, share) * 1e6:,.0f}" for share in (0.5, 0.99)) for latencies in samples))


class Pair:
    """The two deployments that are compared."""

    def __init__(self, run, tls, deployments):
        self.run = run
        self.tls = tls
        self.deployments = deployments

        for deployment, script in itertools.product(deployments, SCRIPTS):
            deployment.call_primaries("SCRIPT", "LOAD", script)

        run.pause(IDLE_SECONDS)
        measure_idle_rates(deployments, run.duration(IDLE_SECONDS))

    def measure(self, workload, sample):
        """Returns the results of the method `sample` for each deployment."""
        size = self.run.size
        workload = dataclasses.replace(
            workload,
            count=size(workload.count, smoke=10),
            clients=size(workload.clients, smoke=3),
            settle_seconds=size(workload.settle_seconds, smoke=0),
        )

        for deployment in self.deployments:
            self.prepare(deployment, workload)
        return alternate(lambda it: sample(self, it, workload), self.deployments, self.run.rounds(5), warm_up=size(1, smoke=0))

    def prepare(self, deployment, workload):
        """Replaces the keys of the previous workload."""
        deployment.call_primaries("FLUSHALL")
        commands = itertools.islice(workload.setup(), self.run.size(None, smoke=10))

        def send_setup(_):
            yield from batches(commands, SETUP_DEPTH)

        with Applications(deployment, workload.protocol, self.tls) as applications:
            applications.run(applications.add(1), send_setup, 1)

    def cpu_microseconds(self, deployment, workload):
        with Applications(deployment, workload.protocol, self.tls) as applications:
            action = connect(applications, workload)
            return deployment.cpu_microseconds(action, workload.count, workload.settle_seconds)

    def latencies(self, deployment, workload):
        with Applications(deployment, workload.protocol, self.tls) as applications:
            return connect(applications, workload)()


def connect(applications, workload):
    """Opens the workload's connections. Returns a function that runs one sample on them."""
    # A first request keeps the cost of accepting a connection out of the sample.
    first_request = (("get" if workload.protocol == "memcached" else "GET", "absent"),)
    clients = applications.add(workload.clients, workload.greeting or first_request)
    consumers = applications.add(workload.consumers, workload.consumer_greeting or first_request)

    return functools.partial(
        applications.run,
        clients,
        workload.operation,
        workload.count,
        rate=workload.rate,
        consumers=consumers,
        consume=workload.consume,
        deliveries=workload.count * workload.deliveries,
    )
