"""Finds the commands whose CPU time grows faster with the size of their keys than Redis documents.

Each case of complexity_cases.py runs on keys of one size and of ten times that size, in three ways:

node        on a standalone node
replicated  on the primary of a partition with a replica
undoable    the same, in a script that keeps undo data
"""

import itertools
import random
import time

from benchmarks import complexity_cases
from dcache_support import Client, ReplyError
from harness.measure import System, ratio
from harness.registry import benchmark

MEMORY = "2GiB"
SMALL_SIZE = 10
STRING_BYTES_PER_ELEMENT = 20

# The highest accepted cost at the larger size, as a multiple of that at the smaller one.
GROWTH_MAX = {"constant": 3, "linear": 25}

SAMPLE_SECONDS = 0.02
SETTLE_SECONDS = 0.01

# A short sample is noisy, so a case is listed only if it exceeds its limit this many times in a row.
ATTEMPTS = 3

# Any loop makes dcache keep undo data.
UNDOABLE = "for _ = 1, 1 do redis.call(unpack(ARGV)) end"
NOT_IN_SCRIPTS = ("WATCH", "SELECT")

# All keys share a slot, so that no command needs another node.
TAG = "{k}"

unique_numbers = itertools.count()


@benchmark("complexity")
def complexity(run):
    """Commands whose CPU time grows faster with the size of a key than Redis documents."""
    tables = {"constant": complexity_cases.CONSTANT, "linear": complexity_cases.LINEAR}
    limits = {case: GROWTH_MAX[name] for name, table in tables.items() for case in complexity_cases.parse(table)}
    cases = run.select(limits)

    node = run.node(memory=MEMORY)
    with node.connect() as client:
        check_coverage(client, limits)

    replicated = System.from_cluster(run.cluster(memory=MEMORY, partitions=1))

    row = run.table("case", "way", "growth", "limit")
    for way, system in (("node", System(node)), ("replicated", replicated), ("undoable", replicated)):
        with Client(system.port) as client:
            sampler = Sampler(run, system, client, is_undoable=way == "undoable")
            for case in filter(sampler.supports, cases):
                if growth := sampler.excessive_growth(case, limits[case]):
                    row(f"`{case}`", way, f"{growth:.1f}", limits[case])

    row(f"{len(cases)} cases in three ways, {run.rows} above their limit", "", "", "")


class Sampler:
    """Measures cases on one system. Each size has its own database."""

    def __init__(self, run, system, client, is_undoable):
        self.system = system
        self.client = client
        self.is_undoable = is_undoable
        self.sizes = run.size((5_000, 50_000), smoke=(1000, 2000))
        self.repeats_max = run.size(2000, smoke=1)
        self.settle_seconds = run.size(SETTLE_SECONDS, smoke=0)

        client.call("FLUSHALL")
        for database, size in enumerate(self.sizes):
            client.call("SELECT", database)
            fill(client, size)

    def supports(self, case):
        return not (self.is_undoable and any(name in case for name in NOT_IN_SCRIPTS))

    def excessive_growth(self, case, limit):
        """Returns the lowest growth of all attempts, or None if one is within `limit`."""
        samples = []
        for _ in range(ATTEMPTS):
            try:
                small, large = (self.cost(case, size) for size in self.sizes)
            except ReplyError as error:
                error.add_note(f"in the case {case}")
                raise

            if large <= small * limit:
                return None
            samples.append(ratio(large, small))

        return min(samples)

    def cost(self, case, size):
        """Returns the CPU time of one run of a case, in seconds."""
        self.client.call("SELECT", self.sizes.index(size))

        repeats = 0
        before = self.system.cpu_seconds()
        while True:
            batch = min(repeats + 1, 50)
            self.client.pipeline(command for _ in range(batch) for command in self.expand(case, size))

            repeats += batch
            if repeats >= self.repeats_max or self.system.cpu_seconds() - before >= SAMPLE_SECONDS:
                break

        time.sleep(self.settle_seconds)
        return (self.system.cpu_seconds() - before) / repeats

    def expand(self, case, size):
        """Returns the commands of one run of a case."""

        def expand_word(word):
            if word.startswith("$"):
                return TAG + word[1:]

            word = {"SIZE": str(size), "DATABASE": str(self.sizes.index(size))}.get(word, word)
            return word.replace("#", str(random.randrange(size))).replace("@", str(next(unique_numbers)))

        prefix = ["EVAL", UNDOABLE, 1, TAG] if self.is_undoable else []
        return [[*prefix, *map(expand_word, command.split())] for command in case.split(";")]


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


def check_coverage(client, cases):
    """Fails if the server has a command with keys that no case runs."""
    commands = [command.lower().split() for case in cases for command in case.split(";")]
    covered = {name for words in commands for name in (words[0], "|".join(words[:2]))}
    covered.update(" ".join(complexity_cases.EXEMPT).split())

    rows = [row for top in client.call("COMMAND") for row in (top, *top[9])]
    missing = sorted({row[0].decode() for row in rows if row[8]} - covered)
    if missing:
        raise AssertionError(f"these commands have no case: {' '.join(missing)}")
