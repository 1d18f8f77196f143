#!/usr/bin/env python3
"""How right `dcache keys hot` is: replays a trace through the gateways of a cluster, and compares its shares with those that were sent.

    tests/bench/hot_keys.py DCACHE HOST:PORT,HOST:PORT… TRACE

DCACHE is the program, with `--endpoint` if it needs one. TRACE is CSV, packed with gzip or not, with the columns key_id, key_size,
value_size and op (g, s or d). The last minute counts, so the trace is spread over less than that.
"""

from __future__ import annotations

import csv
import gzip
import json
import shlex
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from typing import IO

SECONDS = 50.0
BATCH = 32


def request(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def read_reply(stream: IO[bytes]) -> None:
    line = stream.readline()
    if not line:
        raise RuntimeError("the gateway closed the connection")
    if line.startswith(b"$") and line != b"$-1\r\n":
        stream.read(int(line[1:]) + 2)


def replay(address: str, requests: list[tuple[bytes, bytes]], sent: Counter[str], until: float) -> None:
    host, port = address.rsplit(":", 1)
    with socket.create_connection((host, int(port))) as connection, connection.makefile("rb") as stream:
        for first in range(0, len(requests), BATCH):
            if time.monotonic() > until:
                return
            # Nodes sample so many requests a second: what comes in a moment has few samples.
            time.sleep(max(0.0, until - SECONDS * (1 - first / len(requests)) - time.monotonic() - 1))
            batch = requests[first : first + BATCH]
            connection.sendall(b"".join(words for _, words in batch))
            for key, _ in batch:
                read_reply(stream)
                sent[key.decode()] += 1


def load(path: str) -> list[tuple[bytes, bytes]]:
    requests: list[tuple[bytes, bytes]] = []
    with gzip.open(path, "rt") if path.endswith(".gz") else open(path) as lines:
        for row in csv.DictReader(lines):
            key = row["key_id"].zfill(int(row["key_size"])).encode()
            words = {"g": (b"GET", key), "s": (b"SET", key, b"v" * int(row["value_size"])), "d": (b"DEL", key)}[row["op"]]
            requests.append((key, request(*words)))
    return requests


def main() -> None:
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    program, gateways, path = shlex.split(sys.argv[1]), sys.argv[2].split(","), sys.argv[3]
    requests, sent = load(path), [Counter[str]() for _ in gateways]
    until = time.monotonic() + SECONDS
    threads = [
        threading.Thread(target=replay, args=(gateway, requests[index :: len(gateways)], sent[index], until))
        for index, gateway in enumerate(gateways)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    truth: Counter[str] = sum(sent, Counter())
    all_sent = truth.total()
    said = json.loads(subprocess.check_output([*program, "keys", "hot", "--limit", "1000", "-o", "json"]))
    shares = {row["name"]: (row["share"], row["shareError"]) for row in said["items"]}
    first = truth.most_common(10)
    # Keys with as many requests as the tenth are as good.
    wanted = {key for key, count in truth.items() if count >= first[-1][1]}
    found = sum(row["name"] in wanted for row in said["items"][:10])
    off = [abs(shares[key][0] * all_sent / count - 1) for key, count in first if key in shares]
    within = [abs(share - truth[key] / all_sent) <= error for key, (share, error) in shares.items() if key in truth]
    print(f"{path}: {all_sent} requests, {said['sampled']} sampled")
    print(f"  of the first 10: {found} found, shares off by {100 * sum(off) / max(len(off), 1):.1f} % on average")
    print(f"  within the error shown: {100 * sum(within) / max(len(within), 1):.0f} % of {len(within)} keys")


if __name__ == "__main__":
    main()
