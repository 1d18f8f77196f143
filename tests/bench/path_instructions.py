#!/usr/bin/env python3
"""Counts the instructions of unpipelined requests in real nodes, from socket to socket. Needs valgrind.

The counts cover the workers and script threads of both nodes of a cluster, without the kernel. Work that follows the clock is left
out, because valgrind slows the requests, and so is peer TLS.
With --check, fails if a count exceeds the one in README.md by more than 10 %."""

import argparse
import os
import re
import shlex
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from restarts import Node, Wire, wait_until

# A script moves from its worker to a script thread once it takes over a millisecond. Under valgrind, one with two calls takes about
# that long, so its count would depend on the machine's speed. This one always runs on a script thread.
SCRIPT = b"for i = 1, 20 do redis.call('INCR', KEYS[1]) end return 1"
TIMED_WORK = re.compile(r"sampled|WorkerSampler|Node::maintain|shrink_cache|worker::run::|::tend::|Pulse|check_burst")
SERVES_REQUESTS = re.compile(r"Invocation::run|Session::advance|keyspace::string::|LuaVm>::run_next|receive_replication_frames")
REQUESTS, WINDOWS = 400, 9
VALUE = b"v" * 100


def start_cluster(dcache, home, cleanup, replicas=0):
    callgrind = ["valgrind", "-q", "--tool=callgrind", "--compress-strings=no", "--separate-threads=yes"]
    callgrind.append(f"--callgrind-out-file={home}/profile.%p")
    wrapper = home / "dcache"
    wrapper.write_text(f'#!/bin/sh\nexec {shlex.join([*callgrind, dcache])} "$@"\n')
    wrapper.chmod(0o755)
    nodes = []
    for name in ("n1", "n2"):
        nodes.append(Node(str(wrapper), str(home), name, 256, "--workers", "1", "--insecure"))
        cleanup.callback(nodes[-1].process.wait)
        cleanup.callback(nodes[-1].process.kill)
    members = ", ".join(f"{{peers: '{node.peers}'}}" for node in nodes)
    settings = f"name: counted, copies: {replicas}, partitions: 16, failure-timeout: 10s"
    (home / "cluster.yaml").write_text(f"{{{settings}, nodes: [{members}]}}")
    init = [dcache, "-q", "cluster", "init", "-f", home / "cluster.yaml", "--yes", "--timeout", "2m", "--endpoint", nodes[0].control]
    subprocess.run(init, check=True, stdout=subprocess.DEVNULL, env={**os.environ, "HOME": str(home)})
    wait_until("both nodes are ready", lambda: all(node.get("/readyz")[0] == 200 for node in nodes))
    return nodes


def instructions_in(profile):
    """Returns a profile's total, less the calls to TIMED_WORK."""
    total, caller, callee, lines = 0, "", "", iter(profile.splitlines())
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


def take_instructions(nodes, home, requests):
    """Returns the instructions since the last call, divided by `requests`."""
    subprocess.run(["callgrind_control", "--dump", *(str(node.process.pid) for node in nodes)], check=True, capture_output=True)
    profiles = list(home.glob("profile.*.*"))
    total = sum(instructions_in(text) for text in map(Path.read_text, profiles) if SERVES_REQUESTS.search(text))
    assert total > 1000 * requests, "the request path was not counted"
    for profile in profiles:
        profile.unlink()
    return total // requests


def count(nodes, home, client, request, reply):
    """Returns the instructions per request since the last call."""
    for _ in range(REQUESTS):
        assert client.ask([request]) == [reply]
    return take_instructions(nodes, home, REQUESTS)


def store_keys(node, client):
    """Stores 100 keys. Returns those that `node` owns, and the others."""
    keys = [b"key:%012d" % number for number in range(100)]
    setup = [(b"CONFIG", b"SET", b"slowlog-log-slower-than", b"10000000")] + [(b"SET", key, VALUE) for key in keys]
    assert set(client.ask(setup)) == {b"+OK"}

    replies = Wire(node.cluster).ask([(b"GET", key) for key in keys])
    local = [key for key, reply in zip(keys, replies) if reply == VALUE]
    return local, [key for key in keys if key not in local]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("dcache", type=os.path.realpath)
    args = parser.parse_args()
    readme = Path(__file__).with_name("README.md").read_text().replace(",", "")
    with ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        nodes = start_cluster(args.dcache, home, cleanup)
        client = Wire(nodes[0].gateway)
        (local, *_), (remote, *_) = store_keys(nodes[0], client)
        [digest] = client.ask([(b"SCRIPT", b"LOAD", SCRIPT)])
        for name, request, reply in [
            ("local GET", (b"GET", local), VALUE),
            ("forwarded GET", (b"GET", remote), VALUE),
            ("script with 20 calls", (b"EVALSHA", digest, b"1", b"{%s}:count" % local), b":1"),
        ]:
            lowest = min(count(nodes, home, client, request, reply) for _ in range(WINDOWS))
            print(f"| {name} | {lowest:,} |")
            if args.check and lowest > 1.1 * int(re.search(rf"\| {name} \| (\d+) \|", readme)[1]):
                sys.exit("That is over 10 % more than in tests/bench/README.md. If the increase is justified, update the table.")


if __name__ == "__main__":
    main()
