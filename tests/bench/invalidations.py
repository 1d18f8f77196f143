#!/usr/bin/env python3
"""How long invalidations take on three nodes with one further copy, and that nothing old is read after them.

    invalidations.py [--keys N] [--rounds N] [--parts common,faults,many,prefix] PATH_TO_DCACHE

`common`: all keys have one tag, which is invalidated while 16 readers ask all gateways; then they are written again. `faults`: the same
while a node hands over, is killed, stands still, joins and is drained. `many`: 100,000 tags of ten keys each. `prefix`: keys without
tags. One node beside Redis's sets is in tags.py.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from multiprocessing.sharedctypes import Synchronized

from restarts import Cluster, Node, Wire, wait_until

BATCH = 1000
MEMORY_MIB = 1024
READERS = 16


def key(number: int, prefix: bytes = b"page") -> bytes:
    """Keys of one batch share a slot, so that filling them takes one round trip."""
    return b"%s:{%05d}%012d" % (prefix, number // BATCH, number)


def fill(cluster: Cluster, keys: int, write: Callable[[int], tuple[bytes, ...]]) -> None:
    wire = Wire(cluster.nodes[0].gateway)
    for first in range(0, keys, BATCH):
        requests = [write(number) for number in range(first, first + BATCH)]
        wait_until("a batch is written", lambda requests=requests: set(wire.ask(requests)) == {b"+OK"})


def existing(cluster: Cluster, keys: int, prefix: bytes) -> int:
    wire = Wire(cluster.nodes[1].gateway)
    batches = ([key(number, prefix) for number in range(first, first + BATCH)] for first in range(0, keys, BATCH))
    return sum(int((wire.ask([(b"EXISTS", *batch)])[0] or b"")[1:]) for batch in batches)


def timed(cluster: Cluster, requests: list[tuple[bytes, ...]]) -> float:
    """Milliseconds until all are answered with OK."""
    wire = Wire(cluster.nodes[0].gateway)
    wire.ask([(b"PING",)])
    begun = time.perf_counter()
    for first in range(0, len(requests), BATCH):
        if refused := set(wire.ask(requests[first : first + BATCH])) - {b"+OK"}:
            raise SystemExit(f"an invalidation was refused: {refused}")
    return (time.perf_counter() - begun) * 1000


def read(door: str, keys: int, ended: Synchronized[int], results: multiprocessing.Queue[tuple[int, list[float]]]) -> None:
    """Values are the number of their round. `ended`: the last round that was invalidated; below 0: stop."""
    wire, old, waits = None, 0, []
    while (before := ended.value) >= 0:
        time.sleep(0.004)
        try:
            wire = wire or Wire(door)
            begun = time.perf_counter()
            value = wire.ask([(b"GET", key(random.randrange(keys)))])[0]
        except OSError:
            wire = None
            continue
        if value is None:
            waits.append((time.perf_counter() - begun) * 1000)
        elif value.isdigit() and int(value) <= before:
            old += 1
    results.put((old, waits))


@contextmanager
def readers(cluster: Cluster, keys: int, number: int) -> Iterator[Synchronized[int]]:
    ended, results = multiprocessing.Value("i", number - 1), multiprocessing.Queue()
    for reader in range(READERS):
        multiprocessing.Process(target=read, args=(cluster.nodes[reader % 3].gateway, keys, ended, results), daemon=True).start()
    time.sleep(0.3)
    yield ended
    ended.value = -1
    olds, lists = zip(*(results.get() for _ in range(READERS)), strict=True)
    waits = [wait for one in lists for wait in one]
    print(f"{len(waits)} reads after it, p99 {statistics.quantiles(waits, n=100)[98]:.1f} ms, {sum(olds)} old", flush=True)
    if sum(olds):
        raise SystemExit("an old value was read")


def one_round(cluster: Cluster, keys: int, number: int, what: str, fault: Callable[[], object]) -> float:
    fill(cluster, keys, lambda at: (b"SET", key(at), b"%0100d" % number, b"TAGS", b"1", b"home"))
    wait_until("all copies are in sync", cluster.is_whole)
    wire = Wire(cluster.nodes[0].gateway)
    with readers(cluster, keys, number) as ended, ThreadPoolExecutor() as pool:
        meanwhile = pool.submit(fault)
        time.sleep(0.1)
        took = timed(cluster, [(b"INVALIDATE", b"TAG", b"home")])
        ended.value, begun = number, time.perf_counter()
        wait_until("the memory is free", lambda: wire.ask([(b"DBSIZE",)]) == [b":0"])
        print(f"{what}: answered in {took:.1f} ms, swept in {time.perf_counter() - begun:.1f} s, ", end="")
        meanwhile.result()
        time.sleep(0.2)
    return took


def common(cluster: Cluster, keys: int, rounds: int) -> None:
    times = [one_round(cluster, keys, number, "one tag", lambda: None) for number in range(1, rounds + 1)]
    print(f"one tag of {keys} keys: median {statistics.median(times):.1f} ms, longest {max(times):.1f} ms")


def faults(cluster: Cluster, keys: int, _rounds: int) -> None:
    first, victim = cluster.nodes[:2]

    def operate(*words: str) -> None:
        command = [first.dcache, "cluster", *words, "--yes", "--endpoint", first.control]
        subprocess.run(command, check=True, capture_output=True, env={**os.environ, "HOME": cluster.home})

    def interrupt(sent: signal.Signals, go_on: Callable[[], None]) -> None:
        victim.process.send_signal(sent)
        time.sleep(3)
        go_on()

    cluster.nodes.append(Node(first.dcache, cluster.home, "n4", MEMORY_MIB, "--join", first.peers))
    kinds: dict[str, Callable[[], None]] = {
        "kill -9": lambda: interrupt(signal.SIGKILL, victim.start),
        "kill -STOP": lambda: interrupt(signal.SIGSTOP, lambda: victim.process.send_signal(signal.SIGCONT)),
        "failover": lambda: operate("failover", "n2"),
        "add": lambda: operate("add", "n4", "--rate", "2GiB/s"),
        "drain": lambda: operate("drain", "n4", "--rate", "2GiB/s"),
    }
    for number, (what, fault) in enumerate(kinds.items(), 1):
        one_round(cluster, keys, number, what, fault)


def many(cluster: Cluster, keys: int, _rounds: int) -> None:
    tags = [b"t:%d" % number for number in range(keys // 10)]
    fill(cluster, keys, lambda at: (b"SET", key(at, b"kept"), b"v", b"TAGS", b"1", b"u:%d" % at))
    for names in (1000, 1):
        fill(cluster, keys, lambda at: (b"SET", key(at), b"v", b"TAGS", b"1", tags[at // 10]))
        took = timed(cluster, [(b"INVALIDATE", b"TAG", *tags[at : at + names]) for at in range(0, len(tags), names)])
        old, lost = existing(cluster, keys, b"page"), keys - existing(cluster, keys, b"kept")
        print(f"{len(tags)} tags, {names} a call: {took:.0f} ms, {old} old, {lost} of {keys} other keys lost", flush=True)


def prefix(cluster: Cluster, keys: int, _rounds: int) -> None:
    fill(cluster, keys, lambda at: (b"SET", key(at), b"v"))
    took = timed(cluster, [(b"INVALIDATE", b"PREFIX", b"page:")])
    print(f"a prefix of {keys} keys: {took:.1f} ms, {existing(cluster, keys, b'page')} old")


def main() -> None:
    parts = {part.__name__: part for part in (common, faults, many, prefix)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--parts", default=",".join(parts))
    parser.add_argument("dcache")
    args = parser.parse_args()
    for name in args.parts.split(","):
        with Cluster(args.dcache, 3, MEMORY_MIB) as cluster:
            wait_until("all copies are in sync", cluster.is_whole)
            parts[name](cluster, args.keys, args.rounds)


if __name__ == "__main__":
    main()
