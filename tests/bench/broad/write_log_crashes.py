"""Kills a server while it takes jobs, and counts the jobs that survive. A job is a hash and an element of a list."""

import collections
import itertools
import threading

from client import Client, ReplyError, encode
from logged_server import LoggedServer

COLUMNS = ("acknowledged", "whole", "half applied", "gone")
JOBS_PER_PIPELINE = 8
CHECKS_PER_PIPELINE = 1000


def crash_once(server: LoggedServer, seconds: float) -> collections.Counter[str]:
    """Returns a count for each of `COLUMNS`. An unacknowledged job counts only if it is half applied."""
    acknowledged = add_jobs_until_killed(server, seconds)
    server.start()

    sent = acknowledged + JOBS_PER_PIPELINE
    with Client(server.port) as client:
        queued = collections.Counter(int(job) for job in client.call("LRANGE", "wait", 0, -1))
        hashes = []
        for start in range(0, sent, CHECKS_PER_PIPELINE):
            jobs = range(start, min(start + CHECKS_PER_PIPELINE, sent))
            hashes += client.pipeline([("EXISTS", f"job:{job}") for job in jobs])

    counts = collections.Counter(acknowledged=acknowledged)
    for job, has_hash in enumerate(map(int, hashes)):
        if has_hash != queued[job]:
            counts["half applied"] += 1
        elif job < acknowledged:
            counts["whole" if has_hash else "gone"] += 1

    return counts


def add_jobs_until_killed(server: LoggedServer, seconds: float) -> int:
    """Returns the number of acknowledged jobs."""
    is_killed = threading.Event()

    def kill() -> None:
        is_killed.set()
        server.kill()

    timer = threading.Timer(seconds, kill)
    acknowledged = 0

    with Client(server.port) as client:
        timer.start()
        try:
            while True:
                jobs = [transaction(acknowledged + offset) for offset in range(JOBS_PER_PIPELINE)]
                client.socket.sendall(encode(itertools.chain(*jobs)))

                for commands in jobs:
                    for _ in commands:
                        client.read_reply()
                    acknowledged += 1
        except (OSError, ReplyError, ValueError):
            if not is_killed.is_set():
                raise
        finally:
            timer.cancel()
            timer.join()

    return acknowledged


def transaction(job: int) -> list[tuple[object, ...]]:
    return [("MULTI",), ("HSET", f"job:{job}", "data", "x" * 100), ("RPUSH", "wait", job), ("EXEC",)]
