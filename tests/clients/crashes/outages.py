"""Kills all three nodes together while BullMQ and Celery add jobs to a strong, logged namespace.

Every job that was acknowledged must run. The libraries print `added ID` and `done ID`."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

from cluster import NAME, cli, gateway_addresses, start_cluster, wait_until

HERE = Path(__file__).parent
JOBS_PER_OUTAGE = 100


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
        wait_until(f"{self.name} adds jobs", lambda: len(self.jobs["added"]) >= target)

    def await_all_done(self):
        wait_until(f"{self.name} has run every acknowledged job", lambda: self.jobs["added"] <= self.jobs["done"])
        print(f"{self.name} lost none of {len(self.jobs['added'])} acknowledged jobs")


def has_exited(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError:
        return True


def kill_all(pids):
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until("the nodes have exited", lambda: all(map(has_exited, pids)))


def main():
    start_cluster()
    settings = ["--consistency", "strong", "--eviction", "none", "--persist", "log"]
    cli("-c", NAME, "namespace", "set", "default", *settings, "--yes")

    pids = start_cluster()
    gateways = gateway_addresses()
    outages = int(sys.argv[2])

    with contextlib.ExitStack() as stack:
        # A default pin rule keeps the first queue in one partition. The scripts of the second span nodes.
        pinned = Queue("BullMQ, pinned,", stack, "node", HERE / "outage_bullmq.cjs", gateways[0], "bull")
        spread = Queue("BullMQ, spread,", stack, "node", HERE / "outage_bullmq.cjs", gateways[1], "spread")
        celery = Queue("Celery", stack, sys.executable, HERE / "outage_celery.py", gateways[2])

        queues = [pinned, spread, celery]
        producers = [queue.start("produce") for queue in queues]
        pinned.start("work")
        spread.start("work")

        for _ in range(outages):
            for queue in queues:
                queue.await_progress()
            kill_all(pids)
            pids = start_cluster()

        for stop in producers:
            stop()

        # Celery takes a job with BRPOP. If that reply is lost, so is the job, also with Redis.
        celery.start("work")

        print(f"after {outages} outages of all nodes:")
        for queue in queues:
            queue.await_all_done()


if __name__ == "__main__":
    main()
