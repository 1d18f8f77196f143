#!/usr/bin/env python3
"""How right the operator's answers are: known work goes to three nodes, and what `dcache` says of it is printed beside the truth.

    answers.py [--parts groups,big,misses,advice,choice,trace,logs] PATH_TO_DCACHE

Hot keys and the miss-ratio curve have scripts of their own: hot_keys.py, miss_curve.py.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import signal
import subprocess
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterable

import cluster_load
from copies import Cluster
from tags import Client, request

BATCH = 200


def connect(cluster: Cluster, node: int = 0) -> Client:
    return Client(int(cluster.gateways[node].rsplit(":", 1)[1]))


def write(client: Client, keys: Iterable[bytes], value: bytes, *options: bytes) -> None:
    requests = [request(b"SET", key, value, *options) for key in keys]
    for first in range(0, len(requests), BATCH):
        client.pipeline(requests[first : first + BATCH])


def missing(client: Client, keys: list[bytes]) -> list[bytes]:
    client.socket.sendall(b"".join(request(b"GET", key) for key in keys))
    return [key for key in keys if client.reply() == b"$-1\r\n"]


def use_as_cache(client: Client, key: Callable[[], bytes], reads: int) -> float:
    """Reads, and writes what is missing; the share that was."""
    misses = 0
    for _ in range(reads // BATCH):
        missed = missing(client, [key() for _ in range(BATCH)])
        write(client, missed, b"v" * 1000)
        misses += len(missed)
    return misses / reads


def tell(what: str, said: float, truth: float) -> None:
    print(f"{what:<44} said {said:7.1%}   true {truth:7.1%}", flush=True)


def groups(cluster: Cluster, dice: random.Random) -> None:
    client = connect(cluster)
    users = [b"user:%d:profile" % number for number in range(70_000)]
    sessions = [b"sess:%s" % str(uuid.UUID(int=dice.getrandbits(128), version=4)).encode() for _ in range(30_000)]
    write(client, users, b"v" * 100)
    write(client, sessions, b"v" * 700)
    for _ in range(2000):
        missing(client, [dice.choice(users if dice.random() < 0.7 else sessions) for _ in range(BATCH)])
    rows = cluster.run_json("keys", "groups")["items"]
    print("groups:", ", ".join(row["name"] for row in rows))
    sizes = [sum(len(key) + size for key in keys) for keys, size in ((users, 100), (sessions, 700))]
    for what, field, truth in (("requests", "share", 0.7), ("keys", "keys", 0.7), ("memory", "memoryBytes", sizes[0] / sum(sizes))):
        tell(f"{rows[0]['name']}: of all {what}", rows[0][field] / sum(row.get(field, 0) for row in rows), truth)


def big(cluster: Cluster, _: random.Random) -> None:
    client = connect(cluster)
    for first in range(0, 1_000_000, 1000):
        client.ask(b"MSET", *(word for number in range(first, first + 1000) for word in (b"small:%d" % number, b"v" * 50)))
    client.ask(b"SET", b"string", b"v" * (20 << 20))
    for field in range(40 << 10):
        client.ask(b"HSET", b"hash", b"%d" % field, b"v" * 1024)
    for _attempt in range(2):
        begun = time.monotonic()
        rows = cluster.run_json("keys", "big")["items"][:2]
        print(f"keys big, {1000 * (time.monotonic() - begun):.0f} ms:", ", ".join(f"{row['name']} {row['bytes']} B" for row in rows))
        client.ask(b"DEL", b"string", b"hash")


def misses(cluster: Cluster, _: random.Random) -> None:
    client = connect(cluster)
    cluster.run("namespace", "set", "default", "--memory-max", "8MiB", "--eviction", "fifo")
    counts = {"evicted": 100_000, "expired": 15_000, "deleted": 10_000, "new": 25_000}
    keys = {cause: [b"%s:%d" % (cause.encode(), number) for number in range(count)] for cause, count in counts.items()}
    write(client, keys["evicted"], b"v" * 200)
    write(client, keys["expired"], b"v", b"PX", b"100")
    write(client, keys["deleted"], b"v")
    client.ask(b"DEL", *keys["deleted"])
    time.sleep(2)
    truth = {cause: sum(len(missing(client, some[at : at + BATCH])) for at in range(0, len(some), BATCH)) for cause, some in keys.items()}
    row = cluster.run_json("stats", "misses")["items"][0]
    for cause, count in truth.items():
        tell(f"misses: {cause}", row[cause]["share"], count / sum(truth.values()))


def advice(cluster: Cluster, dice: random.Random) -> None:
    client = connect(cluster)
    cluster.run("namespace", "set", "steep", "--prefix", "steep:", "--replicas", "0", "--memory-max", "2MiB", "--eviction", "lru")
    cluster.run("namespace", "set", "roomy", "--prefix", "roomy:", "--replicas", "0", "--memory-max", "8MiB", "--eviction", "lru")
    cluster.run("namespace", "set", "short", "--prefix", "short:", "--replicas", "0", "--default-ttl", "1s")
    work = {
        "steep": lambda: b"steep:%d" % dice.randrange(14_000),
        "roomy": lambda: b"roomy:%d" % (dice.randrange(1500) if dice.random() < 0.7 else dice.getrandbits(40)),
        "short": lambda: b"short:%d" % dice.randrange(10_000),
    }
    before = [{name: use_as_cache(client, key, 2000) for name, key in work.items()} for _ in range(150)][50:]
    items = cluster.run_json("advise")["items"]
    for item in items:
        print(item["id"], item["message"])
    first = next(item for item in items if item["namespace"] == "steep")
    cluster.run(*first["command"].split()[1:])
    use_as_cache(client, work["steep"], 100_000)
    saved = 1 - use_as_cache(client, work["steep"], 100_000) * len(before) / sum(one["steep"] for one in before)
    print(f"after {first['command']}: {saved:.1%} of the misses are saved")


def choice(cluster: Cluster, dice: random.Random) -> None:
    client = connect(cluster)
    cluster.run("namespace", "set", "default", "--memory-max", "4MiB", "--default-ttl", "2s")
    truth = use_as_cache(client, lambda: b"%d" % int(30_000 * dice.random() ** 3), 400_000)
    figures = cluster.run_json("namespace", "show", "default")["figures"]
    tell("misses under auto, while keys expire", figures["misses"] / (figures["hits"] + figures["misses"]), truth)


def trace(cluster: Cluster, _: random.Random) -> None:
    traced, other = connect(cluster), connect(cluster)
    traced.ask(b"CLIENT", b"SETNAME", b"a")

    def p99_ms() -> float:
        waits, until = [], time.monotonic() + 4
        while (begun := time.monotonic()) < until:
            other.ask(b"GET", b"other")
            waits.append(time.monotonic() - begun)
            traced.ask(b"GET", b"traced:%d" % len(waits))
            time.sleep(0.002)
        return 1000 * sorted(waits)[len(waits) * 99 // 100]

    cluster_load.run(cluster, "GET", "key:__rand_int__", 1000)
    load = multiprocessing.get_context("fork").Process(target=cluster_load.run, args=(cluster, "GET", "key:__rand_int__", 10**12))
    load.start()
    try:
        before = p99_ms()
        words = [cluster.dcache, "trace", "--client", "a", "--for", "4s", "-o", "ndjson"]
        with subprocess.Popen(words, env=cluster.environment, stdout=subprocess.PIPE) as tracer:
            meanwhile = p99_ms()
            lines = [json.loads(line) for line in tracer.communicate()[0].splitlines()]
        rate = sum(node["report"]["windows"][0]["opsPerSecond"] for node in cluster.status()["nodes"])
        assert load.is_alive(), "the load has failed"
    finally:
        load.kill()
    off = max(abs(sum(line["stages"].values()) - line["value"]) for line in lines)
    print(f"trace among {rate:.0f} requests a second: {dict(Counter(line['client'] for line in lines))}; stages are {off} us off at most")
    print(f"another client's p99: {before:.1f} ms before, {meanwhile:.1f} ms meanwhile")


def logs(cluster: Cluster, _: random.Random) -> None:
    def lines() -> list[str]:
        return cluster.run("node", "logs", "n1", "--no-headers").splitlines()

    before, port = len(lines()), cluster.gateways[0].rsplit(":", 1)[1]
    clients = [Client(int(port)) for _ in range(1000)]
    os.kill(cluster.pids()[2], signal.SIGKILL)
    until = time.monotonic() + 290
    while time.monotonic() < until:
        for number, client in enumerate(clients):
            client.socket.sendall(request(b"SET", b"planted:%d" % number, b"v"))
        for client in clients:
            client.file.readline()
        time.sleep(1)
    cluster.run("cluster", "init", "--local", "3", "--name", "bench", "--detach", "--memory", "1GiB")
    cluster.wait_until_healthy()
    time.sleep(20)
    print("n1's log while n3 was away for five minutes:", *lines()[before:], sep="\n")


PARTS = {part.__name__: part for part in (groups, big, misses, advice, choice, trace, logs)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default=",".join(PARTS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("dcache")
    args = parser.parse_args()
    for part in args.parts.split(","):
        with Cluster(args.dcache) as cluster:
            PARTS[part](cluster, random.Random(args.seed))


if __name__ == "__main__":
    main()
