"""Takes one sample of each cost of a write log: CPU time, disk space and replay time."""

import contextlib
import itertools
import random
import threading
import time
from collections.abc import Iterable

from client import connect, encode, run_closed_loop
from logged_server import LoggedServer
from servers import call

CONNECTIONS = 48
PIPELINE_DEPTH = 16
DISK_POLL_INTERVAL_SECONDS = 0.01


def set_pipelines(keys: Iterable[str], value_bytes: int) -> list[bytes]:
    """Returns full pipelines that set the keys to random values, which cannot be compressed."""
    commands = (("SET", key, random.randbytes(value_bytes)) for key in keys)

    pipelines = []
    while len(batch := list(itertools.islice(commands, PIPELINE_DEPTH))) == PIPELINE_DEPTH:
        pipelines.append(encode(batch))

    return pipelines


def send(server: LoggedServer, pipelines: list[bytes]) -> None:
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(connect(server.port)) for _ in range(CONNECTIONS)]
        run_closed_loop(connections, pipelines, PIPELINE_DEPTH)


def cpu_microseconds(server: LoggedServer, pipelines: list[bytes]) -> float:
    """Returns the CPU time per SET, including the background work that follows, less the idle rate."""
    began = time.monotonic()
    before = server.cpu_seconds()

    send(server, pipelines)
    idle_rate = server.wait_until_quiet()

    used = server.cpu_seconds() - before
    idle = idle_rate * (time.monotonic() - began)
    return (used - idle) * 1e6 / (len(pipelines) * PIPELINE_DEPTH)


def peak_disk_megabytes(server: LoggedServer, passes: list[list[bytes]]) -> float:
    """Returns the largest size of the server's files while it takes each pass of writes in turn."""
    sizes = []
    is_done = threading.Event()

    def watch() -> None:
        while not is_done.wait(DISK_POLL_INTERVAL_SECONDS):
            sizes.append(server.disk_bytes())

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        for pipelines in passes:
            send(server, pipelines)
        server.wait_until_quiet()
    finally:
        is_done.set()
        watcher.join()

    return max(sizes) / 1e6


def replay_milliseconds(server: LoggedServer, pipelines: list[bytes]) -> float:
    """Returns the time from a start after `kill -9` to the first served GET, or NaN if the server has lost keys."""
    send(server, pipelines)
    server.wait_until_quiet()
    keys = call(server.port, "DBSIZE")

    server.kill()
    seconds = server.start()

    return seconds * 1000 if call(server.port, "DBSIZE") == keys else float("nan")
