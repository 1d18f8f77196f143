"""The CPU time of dcache and of a peer on the workloads in cpu_workloads.py, for each shape of deployment.

Both systems receive the same requests in alternating rounds, and every round repeats them. The CPU time is that of all server
processes, less what they use when idle.
"""

import dataclasses
import functools
import statistics

from benchmarks.cpu_workloads import all_workloads, strings
from dcache_support import connect, encode
from harness.deployments import Deployments
from harness.load import open_connections, send_all, send_pipelines
from harness.measure import alternate, measure_idle_rates, median_ratio
from harness.registry import benchmark

SETTLE_SECONDS = 0.03
IDLE_SECONDS = 1.5


@benchmark("cpu-node")
def node(run):
    """CPU of one standalone node, against one peer."""
    shapes = Shapes(run)
    shapes.compare({"dcache": shapes.standalone(), run.peer_name: shapes.peer()})


@benchmark("cpu-primary")
def primary(run):
    """CPU of three nodes with one partition and clients at its primary, against a peer with a replica."""
    shapes = Shapes(run)
    shapes.compare({"dcache": shapes.one_primary(), run.peer_name: shapes.peer_with_replica()})


@benchmark("cpu-gateway")
def gateway(run):
    """CPU of three sharded nodes with clients at one gateway, against a peer with a replica."""
    shapes = Shapes(run)
    shapes.compare({"dcache": shapes.cluster(gateways=1), run.peer_name: shapes.peer_with_replica()})


@benchmark("cpu-workers")
def workers(run):
    """CPU of a standalone node with two workers, against one with a single worker."""
    shapes = Shapes(run)
    shapes.compare({"two workers": shapes.standalone("--workers=2"), "one worker": shapes.standalone("--workers=1")})


class Shapes(Deployments):
    """Starts deployments and compares them."""

    def compare(self, systems):
        """Prints the CPU time of two named systems on each workload, and the ratio of the first to the second."""
        workloads = self.run.select(all_workloads(), lambda workload: workload.name)
        for system in systems.values():
            send_all(system.port, strings())

        self.run.pause(IDLE_SECONDS)
        measure_idle_rates(systems.values(), self.run.duration(IDLE_SECONDS))

        row = self.run.table("CPU per operation, µs", *systems, "ratio")
        ratios = []
        for workload in workloads:
            ours, theirs = self.measure(list(systems.values()), workload)
            ratios.append(median_ratio(ours, theirs))
            row(workload.name, f"{statistics.median(ours):.1f}", f"{statistics.median(theirs):.1f}", f"{ratios[-1]:.2f}")

        for title, summarize in (("best", min), ("median", statistics.median), ("worst", max)):
            row(f"**{title}**", "", "", f"{summarize(ratios):.2f}")

    def measure(self, systems, workload):
        """Returns the samples of each system."""
        count = self.run.size(workload.count, smoke=2 * workload.depth)
        workload = dataclasses.replace(workload, count=count)

        setup = workload.setup()
        for system in systems:
            send_all(system.port, setup)

        lines = reply_lines(systems[-1].port, workload.operation()) * workload.depth
        sample = functools.partial(self.sample, workload=workload, pipelines=make_pipelines(workload), lines=lines)
        return alternate(sample, systems, self.run.rounds(5), warm_up=self.run.size(1, smoke=0))

    def sample(self, system, workload, pipelines, lines):
        """Returns the CPU time per operation, in microseconds."""
        port, tls = (system.ports["tls"][0], self.tls) if workload.uses_tls else (system.port, None)
        settle_seconds = self.run.size(SETTLE_SECONDS, smoke=0)

        def send_on_new_connections():
            for pipeline in pipelines:
                with open_connections([port], tls) as connections:
                    send_pipelines(connections, [pipeline], lines)

        if workload.reconnects:
            return system.cpu_microseconds(send_on_new_connections, workload.count, settle_seconds)

        with open_connections([port] * workload.connections, tls) as connections:
            send_pipelines(connections, [encode([("PING",)])] * len(connections), 1)
            return system.cpu_microseconds(lambda: send_pipelines(connections, pipelines, lines), workload.count, settle_seconds)


def reply_lines(port, commands):
    """Returns the number of lines in the replies to `commands`."""
    with connect(port) as connection, connection.makefile("rb") as replies:
        connection.sendall(encode([*commands, ("PING",)]))

        for count, line in enumerate(replies):
            if line == b"+PONG\r\n":
                return count

    raise ConnectionError("the server closed the connection")


def make_pipelines(workload):
    assert workload.count % workload.depth == 0, "every pipeline must have the same length"
    operations = [encode(workload.operation()) for _ in range(workload.count)]

    return [b"".join(operations[start : start + workload.depth]) for start in range(0, workload.count, workload.depth)]
