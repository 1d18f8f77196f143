"""Starts and inspects the local cluster. The program's first argument is the path of dcache."""

import json
import subprocess
import sys
import time

NAME = "crashes"


def cli(*words):
    result = subprocess.run([sys.argv[1], *words, "-o", "json"], capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise ConnectionError(result.stderr)
    return json.loads(result.stdout)


def wait_until(what, check):
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        try:
            if result := check():
                return result
        except (OSError, EOFError):
            pass
        time.sleep(0.1)
    sys.exit(f"timed out until {what}")


def start_cluster(*flags):
    """Starts the nodes that are not running. Returns the process ID of each node."""
    nodes = cli("cluster", "init", "--local", "3", "--name", NAME, "--detach", *flags)["nodes"]

    def is_healthy():
        statuses = [cli("cluster", "status", "--endpoint", f"127.0.0.1:{node['ports']['control']}") for node in nodes]
        return not any(status["findings"] for status in statuses) and len({status["epoch"] for status in statuses}) == 1

    wait_until("all replicas are in sync", is_healthy)
    return [node["pid"] for node in nodes]


def gateway_addresses():
    return [node["addresses"]["gateway"] for node in cli("-c", NAME, "cluster", "status")["nodes"]]
