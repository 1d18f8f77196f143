#!/usr/bin/env python3
"""Checks that no command's CPU time grows faster with the size of its keys than Redis documents.

Each case runs on keys of one size and of ten times that size, in three ways:

node        on a standalone node
replicated  on the primary of a partition with a replica
undoable    the same, in a script that keeps undo data

Prints the cases that exceed their limit, and exits with 1 if there are any. Needs Linux and openssl.
"""

import argparse
import itertools
import os
import random
import signal
import sys
import time

import complexity_cases
from client import Client, ReplyError
from servers import Servers

SIZES = (5_000, 50_000)
SMALL_SIZE = 10
STRING_BYTES_PER_ELEMENT = 20

# The highest accepted cost at the larger size, as a multiple of that at the smaller one.
GROWTH_MAX = {"constant": 3, "linear": 25}

SAMPLE_SECONDS = 0.02
REPEATS_MAX = 2000
SETTLE_SECONDS = 0.01

# Any loop makes dcache keep undo data.
UNDOABLE = "for _ = 1, 1 do redis.call(unpack(ARGV)) end"
NOT_IN_SCRIPTS = ("WATCH", "SELECT")

# All keys share a slot, so that no command needs another node.
TAG = "{k}"

unique_numbers = itertools.count()


def fill(client, size):
    def add(command, key, count, words_of):
        for start in range(0, count, 1000):
            words = [word for index in range(start, min(start + 1000, count)) for word in words_of(index)]
            client.call(command, TAG + key, *words)

    for key in ("HASH", "EXPIRING"):
        add("HSET", key, size, lambda index: (f"m{index}", "value"))
    for start in range(0, size, 1000):
        client.call("HEXPIRE", TAG + "EXPIRING", 9000, "FIELDS", 1000, *(f"m{index}" for index in range(start, start + 1000)))
        client.call("MSET", *(word for index in range(start, start + 1000) for word in (f"key{index}", "value")))

    for command, key in (("RPUSH", "LIST"), ("SADD", "SET"), ("SADD", "OTHERS"), ("PFADD", "SKETCH")):
        add(command, key, size, lambda index: (f"m{index}",))
    for command, key in (("SADD", "set"), ("PFADD", "sketch")):
        add(command, key, SMALL_SIZE, lambda index: (f"m{index}",))

    add("ZADD", "SORTED", size, lambda index: (index, f"m{index}"))
    add("ZADD", "sorted", SMALL_SIZE, lambda index: (index, f"m{index}"))
    add("ZADD", "LEXICAL", size, lambda index: (0, f"m{index}"))
    add("GEOADD", "PLACES", size, lambda index: (10 + index % 70 / 100, 40 + index // 70 / 100, f"m{index}"))
    client.call("SET", TAG + "STRING", "x" * size * STRING_BYTES_PER_ELEMENT)

    for key, start in itertools.product(("STREAM", "CAPPED"), range(0, size, 1000)):
        client.pipeline([("XADD", TAG + key, f"{index}-1", "f", "v") for index in range(start, start + 1000)])
    client.call("XGROUP", "CREATE", TAG + "STREAM", "g", 0)
    client.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", TAG + "STREAM", ">")


def expand(case, size):
    """Returns the commands of one run of a case."""

    def expand_word(word):
        if word.startswith("$"):
            return TAG + word[1:]

        word = {"SIZE": str(size), "DATABASE": str(SIZES.index(size))}.get(word, word)
        return word.replace("#", str(random.randrange(size))).replace("@", str(next(unique_numbers)))

    return [[expand_word(word) for word in command.split()] for command in case.split(";")]


def cost(system, client, case, size, is_undoable):
    """Returns the CPU time of one run, in seconds."""
    client.call("SELECT", SIZES.index(size))

    repeats = 0
    before = system.cpu_seconds()
    while repeats < REPEATS_MAX and system.cpu_seconds() - before < SAMPLE_SECONDS:
        batch = min(repeats + 1, 50)
        commands = [command for _ in range(batch) for command in expand(case, size)]
        if is_undoable:
            commands = [("EVAL", UNDOABLE, 1, TAG, *command) for command in commands]

        client.pipeline(commands)
        repeats += batch

    time.sleep(SETTLE_SECONDS)
    return (system.cpu_seconds() - before) / repeats


def growth(system, client, case, is_undoable):
    try:
        small, large = (cost(system, client, case, size, is_undoable) for size in SIZES)
    except ReplyError as error:
        sys.exit(f"{case}: {error}")
    return large / small


def check_coverage(client, cases):
    """Exits if the server has a command with keys that no case runs."""
    commands = [command.lower().split() for case in cases for command in case.split(";")]
    covered = {name for words in commands for name in (words[0], "|".join(words[:2]))}
    covered.update(" ".join(complexity_cases.EXEMPT).split())

    rows = [row for top in client.call("COMMAND") for row in (top, *top[9])]
    missing = sorted({row[0].decode() for row in rows if row[8]} - covered)
    if missing:
        sys.exit(f"these commands have no case: {' '.join(missing)}")


def check(way, system, limits):
    """Returns the number of cases that exceed their limit."""
    is_undoable = way == "undoable"
    failures = 0

    with Client(system.port) as client:
        client.call("FLUSHALL")
        for database, size in enumerate(SIZES):
            client.call("SELECT", database)
            fill(client, size)

        for case, limit in limits.items():
            if is_undoable and any(name in case for name in NOT_IN_SCRIPTS):
                continue

            # A short sample is noisy, so a case must exceed its limit three times.
            samples = (growth(system, client, case, is_undoable) for _ in range(3))
            exceeding = list(itertools.takewhile(lambda ratio, limit=limit: ratio > limit, samples))
            if len(exceeding) == 3:
                print(f"{way}: {min(exceeding):.1f} times the cost, above {limit}: {case}", flush=True)
                failures += 1

    return failures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dcache", help="the binary")
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the cases that contain TEXT")
    args = parser.parse_args()

    tables = {"constant": complexity_cases.CONSTANT, "linear": complexity_cases.LINEAR}
    limits = {case: GROWTH_MAX[name] for name, table in tables.items() for case in complexity_cases.parse(table)}
    chosen = {case: limit for case, limit in limits.items() if args.only in case}
    if not chosen:
        parser.error(f"no case contains {args.only!r}")

    # Exiting normally stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    random.seed(1)

    with Servers(os.path.abspath(args.dcache), valkey=None) as servers:
        node = servers.start_standalone()
        with Client(node.port) as client:
            check_coverage(client, limits)
        failures = check("node", node, chosen)

        cluster = servers.start_cluster(partitions=1)
        failures += sum(check(way, cluster, chosen) for way in ("replicated", "undoable"))

    print(f"{len(chosen)} cases in three ways; {failures} above their limit")
    sys.exit(int(failures > 0))


if __name__ == "__main__":
    main()
