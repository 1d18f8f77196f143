"""Fills a default cluster with cached pages, and stops and starts it, while BullMQ, Celery and Sidekiq add jobs.

The workers start only at the end, so the jobs are the oldest and least used keys. Every accepted job must run."""

import contextlib
import socket
import sys

from cluster import NAME, cli, gateway_addresses, start_cluster
from outages import HERE, Queue

MEMORY_MIB = 32
PAGE = b"p" * 4000
BATCH = 100


def flood(gateway, prefix):
    """Writes and reads three times a node's memory in pages, half of them without a TTL. None may be refused."""
    host, port = gateway.rsplit(":", 1)
    keys = [f"{prefix}:{number}".encode() for number in range((3 * MEMORY_MIB << 20) // len(PAGE))]

    with socket.create_connection((host, int(port)), timeout=60) as connection, connection.makefile("rb") as replies:
        for start in range(0, len(keys), BATCH):
            batch = keys[start : start + BATCH]
            ttl = b" EX 3600" if start // BATCH % 2 else b""
            connection.sendall(b"".join(b"SET %s %s%s\r\nSTRLEN %s\r\n" % (key, PAGE, ttl, key) for key in batch))

            for _ in batch:
                stored, length = replies.readline(), replies.readline()
                assert stored == b"+OK\r\n" and length.startswith(b":"), (stored, length)

        connection.sendall(b"EXISTS %s\r\n" % b" ".join(keys[:1000]))
        assert replies.readline() != b":1000\r\n", "the pages did not fill the memory"


def main():
    start_cluster("--memory", f"{MEMORY_MIB}MiB")
    gateways = gateway_addresses()

    with contextlib.ExitStack() as stack:
        queues = [
            Queue("BullMQ, pinned,", stack, "node", HERE / "outage_bullmq.cjs", gateways[0], "bull"),
            Queue("BullMQ, spread,", stack, "node", HERE / "outage_bullmq.cjs", gateways[1], "spread"),
            Queue("Celery", stack, sys.executable, HERE / "outage_celery.py", gateways[2]),
            Queue("Sidekiq", stack, "ruby", HERE / "outage_sidekiq.rb", gateways[0]),
        ]
        producers = [queue.start("produce") for queue in queues]

        for queue in queues:
            queue.await_progress()
        flood(gateways[0], "before")

        cli("cluster", "stop", NAME, "--yes")
        cli("cluster", "start", NAME)

        for queue in queues:
            queue.await_progress()
        for stop in producers:
            stop()
        flood(gateways[1], "after")

        print("after two floods and a restart of all nodes:")
        for queue in queues:
            queue.start("work")
            queue.await_all_done()


if __name__ == "__main__":
    main()
