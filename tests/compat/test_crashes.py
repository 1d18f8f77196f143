"""Kills one random node after the other while clients move money and list elements, and while BullMQ runs jobs.

No transfer may be torn, no job damaged, and no acknowledged write or deletion lost."""

import contextlib
import itertools
import os
import random
import subprocess
import threading
import time
from collections import Counter

import pytest
from dcache_support import Client, Cluster, ReplyError, wait_until
from programs import COMPAT

TIMEOUT_SECONDS = 120
BALANCE = 1000
ELEMENTS = 20
SCRIPT = "redis.call('DECRBY', KEYS[1], 2) redis.call('INCR', KEYS[2]) redis.call('INCR', KEYS[3])"

# The keys of the first set are spread over the cluster. Those of each other set share a hash tag.
PREFIXES = ["", "{a}", "{b}", "{c}"]
ACCOUNTS = {prefix: [f"{prefix}account:{number}" for number in range(30)] for prefix in PREFIXES}
LISTS = {prefix: [f"{prefix}list:{number}" for number in range(10)] for prefix in PREFIXES}

# A default pin rule keeps the first BullMQ queue in one partition. The keys of the second are spread over the cluster.
QUEUE_PREFIXES = ["bull", "spread"]


def transfer(client, dice):
    """Sends one random transfer, and returns its kind and its reply."""
    prefix = dice.choice(["", *PREFIXES])
    kind = dice.choice(["MULTI", "script", "LMOVE"])
    source, first, second = dice.sample(ACCOUNTS[prefix], 3)

    if kind == "MULTI":
        return kind, client.pipeline([["MULTI"], ["DECRBY", source, 2], ["INCR", first], ["INCR", second], ["EXEC"]], check=False)[-1]
    if kind == "script":
        return kind, client.call("EVAL", SCRIPT, 3, source, first, second, check=False)
    return kind, client.call("LMOVE", *dice.sample(LISTS[prefix], 2), "LEFT", "RIGHT", check=False)


def write_once(client, key, deletes, acknowledged):
    """Writes a new key, perhaps deletes it again, and records its value unless that is unknown."""
    if client.call("SET", key, key, check=False) != "OK":
        return
    if not deletes:
        acknowledged.append((key, key))
    elif client.call("DEL", key, check=False) == 1:
        acknowledged.append((key, None))


def run_client(seed, gateway, counts, acknowledged, finished):
    dice = random.Random(seed)
    keys = (f"once:{seed}:{number}" for number in itertools.count())
    while not finished.is_set():
        try:
            with Client(gateway, timeout=30, decode=True) as client:
                while not finished.is_set():
                    kind, reply = transfer(client, dice)
                    counts[str(reply).split()[0] if isinstance(reply, ReplyError) else kind] += 1
                    write_once(client, next(keys), dice.random() < 0.3, acknowledged)
        except OSError:
            time.sleep(0.1)


def read_at_once(gateway, requests):
    def read():
        with Client(gateway, timeout=10, decode=True) as client:
            reply = client.pipeline([["MULTI"], *requests, ["EXEC"]], check=False)[-1]
        return reply if isinstance(reply, list) else None

    return wait_until(read, "the keys to be readable", TIMEOUT_SECONDS, ignoring=(OSError,), interval=0.1)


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
    client = Client(gateway, timeout=10, decode=True)

    def read_settled():
        # A script that BullMQ sent before it exited may still be running, and KEYS is not isolated from it.
        before = read_at_once(gateway, requests)
        keys = client.call("KEYS", f"{prefix}:mail:[0-9]*")
        return (before, keys) if read_at_once(gateway, requests) == before else None

    (_, *listed, failed), keys = wait_until(read_settled, "the queue to stop changing", TIMEOUT_SECONDS, ignoring=(OSError,))

    reasons = [client.call("HGET", f"{prefix}:mail:{job}", "failedReason") for job in failed]
    assert not reasons, f"successful jobs are marked as failed: {Counter(reasons)}"

    jobs = {key.removeprefix(f"{prefix}:mail:") for key in keys if not key.endswith(":lock")}
    mismatched = jobs ^ {job for ids in listed for job in ids}
    assert jobs and not mismatched, f"these of {len(jobs)} jobs lack their hash or are in no list: {mismatched}"
    return len(jobs)


def fill(gateway):
    client = Client(gateway, timeout=10, decode=True)
    for prefix in PREFIXES:
        for key in ACCOUNTS[prefix]:
            assert client.call("SET", key, BALANCE) == "OK"
        for number, key in enumerate(LISTS[prefix]):
            assert client.call("RPUSH", key, *range(number * ELEMENTS, (number + 1) * ELEMENTS)) == ELEMENTS

    assert client.call("WAIT", 1, 10_000) == 1


@pytest.mark.full
def test_crashes_lose_and_tear_nothing(dcache, node_variables, install, pytestconfig):
    environment = os.environ | {"NODE_PATH": str(install.node("bullmq", "ioredis") / "node_modules")}
    counts = Counter()
    acknowledged = []

    with Cluster(dcache, variables=node_variables) as cluster, contextlib.ExitStack() as stack:
        cluster.wait_until_no_findings(TIMEOUT_SECONDS)
        gateways = [node.address for node in cluster.nodes]
        fill(gateways[0])

        finished = threading.Event()
        stack.callback(finished.set)
        for seed in range(9):
            threading.Thread(target=run_client, args=(seed, gateways[seed % 3], counts, acknowledged, finished), daemon=True).start()

        dice = random.Random(0)
        bullmq = ["node", COMPAT / "crashes/bullmq.cjs", gateways[0], *QUEUE_PREFIXES]
        with subprocess.Popen(bullmq, stdin=subprocess.PIPE, env=environment):
            for _ in range(pytestconfig.getoption("crashes")):
                target = counts.total() + 500
                wait_until(lambda target=target: counts.total() > target, "the clients to make progress", TIMEOUT_SECONDS)

                victim = dice.randrange(3)
                cluster.nodes[victim].kill()
                check_totals(gateways[victim - 1])

                cluster.nodes[victim].start()
                cluster.wait_until_no_findings(TIMEOUT_SECONDS)

        check_totals(gateways[0])
        checked = acknowledged.copy()
        check_acknowledged(gateways[0], checked)
        jobs = sum(check_queue(gateways[0], prefix) for prefix in QUEUE_PREFIXES)

    print(f"checked {len(checked)} acknowledged changes and {jobs} jobs; replies: {dict(counts)}")
