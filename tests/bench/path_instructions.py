#!/usr/bin/env python3
"""Counts the instructions of unpipelined requests in real nodes, from socket to socket. Needs valgrind.

The counts cover the workers and script threads of both nodes of a cluster, without the kernel. Work that follows the clock is left
out, because valgrind slows the requests, and so is peer TLS.
With --check, fails if a count exceeds the one in README.md by more than 10 %."""

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from http import HTTPStatus
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

from dcache_support import Client, Cluster, wait_until

# A script moves from its worker to a script thread once it takes over a millisecond. Under valgrind, one with two calls takes about
# that long, so its count would depend on the machine's speed. This one always runs on a script thread.
SCRIPT = b"for i = 1, 20 do redis.call('INCR', KEYS[1]) end return 1"
TIMED_WORK = re.compile(r"sampled|WorkerSampler|Node::maintain|shrink_cache|pool::run::|::tend::|Pulse|check_burst")
SERVES_REQUESTS = re.compile(r"Invocation::run|Session::advance|keyspace::string::|LuaVm>::run_next|receive_replication_frames")
REQUESTS = 400
WINDOWS = 9
VALUE = b"v" * 100


def start_cluster(dcache, directory):
    """Starts two nodes under callgrind, which writes its profiles to `directory`."""
    callgrind = ["valgrind", "-q", "--tool=callgrind", "--compress-strings=no", "--separate-threads=yes"]
    callgrind.append(f"--callgrind-out-file={directory}/profile.%p")

    # The CLI runs at full speed, and waits longer for the slow nodes.
    wrapper = directory / "dcache"
    wrapper.write_text(f"""#!/bin/sh
[ "$1" = node ] && exec {shlex.join([*callgrind, dcache])} "$@"
exec {shlex.quote(dcache)} "$@" --timeout 2m
""")
    wrapper.chmod(0o755)

    return Cluster(wrapper, 2, flags=["--workers=1", "--insecure"], replicas=0, partitions=16, **{"failure-timeout": "10s"})


def instructions_in(profile):
    """Returns a profile's total, less the calls to TIMED_WORK."""
    total, caller, callee = 0, "", ""
    lines = iter(profile.splitlines())

    for line in lines:
        name, _, value = line.partition("=")
        if name == "fn":
            caller = value
        elif name == "cfn":
            callee = value
        elif name == "calls" and TIMED_WORK.search(callee) and not TIMED_WORK.search(caller):
            total -= sum(map(int, next(lines).split()[1:]))
        elif line.startswith("totals:"):
            total += int(line.split()[1])

    return total


def count_window(cluster, directory, client, request, reply):
    """Sends REQUESTS requests. Returns the instructions since the last call, per request."""
    for _ in range(REQUESTS):
        assert client.call(*request) == reply

    subprocess.run(["callgrind_control", "--dump", *map(str, cluster.pids)], check=True, capture_output=True)
    profiles = list(directory.glob("profile.*.*"))
    total = sum(instructions_in(text) for text in map(Path.read_text, profiles) if SERVES_REQUESTS.search(text))
    assert total > 1000 * REQUESTS, "the request path was not counted"

    for profile in profiles:
        profile.unlink()
    return total // REQUESTS


def store_keys(node, client):
    """Stores 100 keys. Returns one that `node` owns, and one that it does not."""
    keys = [b"key:%012d" % number for number in range(100)]
    client.pipeline([("CONFIG", "SET", "slowlog-log-slower-than", 10_000_000), *(("SET", key, VALUE) for key in keys)])

    with Client(node.cluster_port) as direct:
        is_local = [reply == VALUE for reply in direct.pipeline([("GET", key) for key in keys], check=False)]
    return keys[is_local.index(True)], keys[is_local.index(False)]


def count_requests(cluster, directory):
    """Yields the name of each request, and its lowest count."""
    wait_until(lambda: all(node.request("GET", "/readyz")[0] == HTTPStatus.OK for node in cluster.nodes), "both nodes")

    with cluster.nodes[0].connect() as client:
        local, remote = store_keys(cluster.nodes[0], client)
        digest = client.call("SCRIPT", "LOAD", SCRIPT)

        for name, request, reply in [
            ("local GET", ("GET", local), VALUE),
            ("forwarded GET", ("GET", remote), VALUE),
            ("script with 20 calls", ("EVALSHA", digest, 1, b"{%s}:count" % local), 1),
        ]:
            yield name, min(count_window(cluster, directory, client, request, reply) for _ in range(WINDOWS))


def budget(name):
    readme = Path(__file__).with_name("README.md").read_text().replace(",", "")
    return int(re.search(rf"\| {name} \| (\d+) \|", readme)[1])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("dcache", type=os.path.realpath)
    args = parser.parse_args()

    # The nodes have their own sessions, so only an exception in this process stops them.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))

    with tempfile.TemporaryDirectory() as directory, start_cluster(args.dcache, Path(directory)) as cluster:
        for name, count in count_requests(cluster, Path(directory)):
            print(f"| {name} | {count:,} |", flush=True)
            if args.check and count > 1.1 * budget(name):
                sys.exit("That is over 10 % more than in tests/bench/README.md. If the increase is justified, update the table.")


if __name__ == "__main__":
    main()
