"""Kills one random node after the other while clients move money and list elements, and while BullMQ runs jobs.

No transfer may be torn, no job damaged, and no acknowledged write or deletion lost."""

import itertools
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path

from cluster import gateway_addresses, start_cluster, wait_until
from wire import Error, Wire

BALANCE = 1000
ELEMENTS = 20
SCRIPT = "redis.call('DECRBY', KEYS[1], 2) redis.call('INCR', KEYS[2]) redis.call('INCR', KEYS[3])"

# The keys of the first set are spread over the cluster. Those of each other set share a hash tag.
PREFIXES = ["", "{a}", "{b}", "{c}"]
ACCOUNTS = {prefix: [f"{prefix}account:{number}" for number in range(30)] for prefix in PREFIXES}
LISTS = {prefix: [f"{prefix}list:{number}" for number in range(10)] for prefix in PREFIXES}

# A default pin rule keeps the first BullMQ queue in one partition. The keys of the second are spread over the cluster.
QUEUE_PREFIXES = ["bull", "spread"]


def transfer(wire, dice):
    """Sends one random transfer, and returns its kind and its reply."""
    prefix = dice.choice(["", *PREFIXES])
    kind = dice.choice(["MULTI", "script", "LMOVE"])
    source, first, second = dice.sample(ACCOUNTS[prefix], 3)

    if kind == "MULTI":
        return kind, wire.pipeline(["MULTI"], ["DECRBY", source, 2], ["INCR", first], ["INCR", second], ["EXEC"])[-1]
    if kind == "script":
        return kind, wire("EVAL", SCRIPT, 3, source, first, second)
    return kind, wire("LMOVE", *dice.sample(LISTS[prefix], 2), "LEFT", "RIGHT")


def write_once(wire, key, deletes, acknowledged):
    """Writes a new key, perhaps deletes it again, and records its value unless that is unknown."""
    if wire("SET", key, key) != "OK":
        return
    if not deletes:
        acknowledged.append((key, key))
    elif wire("DEL", key) == 1:
        acknowledged.append((key, None))


def run_client(seed, gateway, counts, acknowledged):
    dice = random.Random(seed)
    keys = (f"once:{seed}:{number}" for number in itertools.count())
    while True:
        try:
            wire = Wire(gateway, timeout=30)
            while True:
                kind, reply = transfer(wire, dice)
                counts[reply.split()[0] if isinstance(reply, Error) else kind] += 1
                write_once(wire, next(keys), dice.random() < 0.3, acknowledged)
        except (OSError, EOFError):
            time.sleep(0.1)


def read_at_once(gateway, requests):
    def read():
        reply = Wire(gateway).pipeline(["MULTI"], *requests, ["EXEC"])[-1]
        return reply if isinstance(reply, list) else None

    return wait_until("the keys can be read", read)


def check_totals(gateway):
    for prefix in PREFIXES:
        balances = read_at_once(gateway, [["GET", key] for key in ACCOUNTS[prefix]])
        total = sum(map(int, balances))
        assert total == BALANCE * len(balances), f"the accounts {prefix}account:* hold {total}"

        lists = read_at_once(gateway, [["LRANGE", key, 0, -1] for key in LISTS[prefix]])
        elements = sorted(int(element) for elements in lists for element in elements)
        assert elements == list(range(ELEMENTS * len(lists))), f"the lists {prefix}list:* hold {elements}"


def check_acknowledged(gateway, acknowledged):
    for start in range(0, len(acknowledged), 1000):
        batch = acknowledged[start : start + 1000]
        (values,) = read_at_once(gateway, [["MGET", *(key for key, _ in batch)]])
        lost = [(key, value) for (key, expected), value in zip(batch, values, strict=True) if value != expected]
        assert not lost, f"acknowledged changes are lost: {lost}"


def check_queue(gateway, prefix):
    """Returns the number of jobs."""
    lists = [["LRANGE", f"{prefix}:mail:{name}", 0, -1] for name in ("wait", "active")]
    sets = [["ZRANGE", f"{prefix}:mail:{name}", 0, -1] for name in ("completed", "failed")]
    requests = [["GET", f"{prefix}:mail:id"], *lists, *sets]
    wire = Wire(gateway)

    def read_settled():
        # A script that BullMQ sent before it exited may still be running, and KEYS is not isolated from it.
        before = read_at_once(gateway, requests)
        keys = wire("KEYS", f"{prefix}:mail:[0-9]*")
        return (before, keys) if read_at_once(gateway, requests) == before else None

    (_, *listed, failed), keys = wait_until("the queue stops changing", read_settled)

    reasons = [wire("HGET", f"{prefix}:mail:{job}", "failedReason") for job in failed]
    assert not reasons, f"successful jobs are marked as failed: {Counter(reasons)}"

    jobs = {key.removeprefix(f"{prefix}:mail:") for key in keys if not key.endswith(":lock")}
    mismatched = jobs ^ {job for ids in listed for job in ids}
    assert jobs and not mismatched, f"these of {len(jobs)} jobs lack their hash or are in no list: {mismatched}"
    return len(jobs)


def fill(gateway):
    wire = Wire(gateway)
    for prefix in PREFIXES:
        for key in ACCOUNTS[prefix]:
            assert wire("SET", key, BALANCE) == "OK"
        for number, key in enumerate(LISTS[prefix]):
            assert wire("RPUSH", key, *range(number * ELEMENTS, (number + 1) * ELEMENTS)) == ELEMENTS

    assert wire("WAIT", 1, 10_000) == 1


def main():
    pids = start_cluster()
    gateways = gateway_addresses()
    fill(gateways[0])

    counts = Counter()
    acknowledged = []
    for seed in range(9):
        threading.Thread(target=run_client, args=(seed, gateways[seed % 3], counts, acknowledged), daemon=True).start()

    dice = random.Random(0)
    crashes = int(sys.argv[2])
    bullmq = ["node", Path(__file__).with_name("bullmq.cjs"), gateways[0], *QUEUE_PREFIXES]
    with subprocess.Popen(bullmq, stdin=subprocess.PIPE):
        for _ in range(crashes):
            target = counts.total() + 500
            wait_until("the clients make progress", lambda target=target: counts.total() > target)

            victim = dice.randrange(3)
            os.kill(pids[victim], signal.SIGKILL)
            check_totals(gateways[victim - 1])
            pids = start_cluster()

    check_totals(gateways[0])
    checked = acknowledged.copy()
    check_acknowledged(gateways[0], checked)
    jobs = sum(check_queue(gateways[0], prefix) for prefix in QUEUE_PREFIXES)
    print(f"{crashes} crashes lost none of {len(checked)} acknowledged changes,")
    print(f"tore no transfer and damaged none of {jobs} jobs; replies: {dict(counts)}")


if __name__ == "__main__":
    main()
