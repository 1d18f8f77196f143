"""Readers fill the cache while rows are updated. No value may stay stale, whatever else happens."""

import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import redis
from dcache_support import wait_until
from programs import ROOT

pytestmark = pytest.mark.nodes(3)

RACES = int(os.environ.get("DCACHE_RACES", "1000"))
ROWS_PER_COMMIT = 10
SENTINEL = 10_100

# The fill guard gives a value that may be stale this TTL.
DOUBT_MS = 2000


class Race:
    def __init__(self, cache, writes_to, reads_from):
        self.cache = cache
        self.writes_to = writes_to
        self.reads_from = reads_from
        self.recent = []
        self.fetched = set()
        self.has_read = threading.Event()
        self.is_over = threading.Event()

    def read(self):
        """Keeps the recently updated rows cached, like a cache-aside application."""
        client = redis.Redis(port=6379, decode_responses=True)
        chance = random.Random(1)
        database = None

        while not self.is_over.wait(0.0005):
            try:
                database = database or self.reads_from.connect()
                ids = self.recent
                missed = [id_ for id_, value in zip(ids, client.mget(map(key_of, ids)), strict=True) if value is None]
                rows = database.execute("SELECT id, price FROM product WHERE id = ANY (%s)", [missed]).fetchall()

                # Some readers are slow.
                time.sleep(chance.choice([0, 0, 0.005]))
                pipeline = client.pipeline(transaction=False)
                for id_, price in rows:
                    pipeline.set(key_of(id_), price)
                pipeline.execute()

                self.fetched.update(missed)
                self.has_read.set()
            except psycopg.OperationalError:
                database = None
            except redis.RedisError:
                pass

    def run(self, *faults):
        """Updates each row once, and runs the faults at even intervals. Returns the number of stale rows."""
        commits = RACES // ROWS_PER_COMMIT
        schedule = {commits * (index + 1) // (len(faults) + 1): fault for index, fault in enumerate(faults)}

        with ThreadPoolExecutor(1) as pool:
            self.recent = [0]
            reader = pool.submit(self.read)
            try:
                for commit in range(commits):
                    schedule.get(commit, lambda: None)()
                    self.update(commit * ROWS_PER_COMMIT, is_cached=commit % 2 == 1)
                self.await_follower()
            finally:
                self.is_over.set()
            reader.result()

        assert self.fetched >= set(range(RACES)), "every row must have had a reader"
        return self.count_stale()

    def update(self, first, is_cached):
        end = first + ROWS_PER_COMMIT
        self.recent = list(range(max(0, first - 9 * ROWS_PER_COMMIT), end))

        # The update meets either a cached row or its first fill.
        for _ in range(2 if is_cached else 0):
            self.has_read.clear()
            assert self.has_read.wait(60)

        self.writes_to.sql(f"UPDATE product SET price = 1 WHERE id >= {first} AND id < {end}")

    def await_follower(self):
        self.cache.await_state("streaming")
        wait_until(lambda: self.cache.source()["pendingReset"] is None, "the reset to be complete")

        self.cache.fill(key_of(SENTINEL))
        self.writes_to.sql(f"UPDATE product SET price = 1 WHERE id = {SENTINEL}")
        self.cache.await_gone(key_of(SENTINEL))

    def count_stale(self):
        pipeline = self.cache.redis.pipeline(transaction=False)
        for id_ in range(RACES):
            pipeline.pttl(key_of(id_)).get(key_of(id_))

        replies = pipeline.execute()
        lasting = [value for ttl, value in zip(replies[::2], replies[1::2], strict=True) if value and not 0 <= ttl <= DOUBT_MS]
        print(f"{lasting.count('0')} of {RACES} stale, {len(lasting)} cached")
        return lasting.count("0")


def key_of(id_):
    return f"product:{id_}"


def make_synchronous(primary, standby, delay):
    standby.configure(recovery_min_apply_delay=delay)
    primary.configure(synchronous_standby_names="standby", synchronous_commit="remote_apply")


def test_one_server(cache, primary):
    cache.follow()
    assert Race(cache, primary, primary).run() == 0


@pytest.mark.parametrize("delay", ["0", "20ms"])
def test_synchronous_standby(cache, primary, standby, delay):
    make_synchronous(primary, standby, delay)
    cache.follow()
    assert Race(cache, primary, primary).run() == 0


def test_reads_from_a_lagging_standby(cache, primary, standby):
    standby.configure(recovery_min_apply_delay="20ms")
    cache.describe(primary.url, readReplicas=[standby.url])
    cache.follow()
    assert Race(cache, primary, standby).run() == 0


@pytest.mark.parametrize("is_synchronous", [True, False])
def test_values_stay_stale_without_the_wait(cache, primary, standby, is_synchronous):
    if is_synchronous:
        make_synchronous(primary, standby, "20ms")
    else:
        standby.configure(recovery_min_apply_delay="20ms")
        cache.describe(primary.url, readReplicas=[standby.url])

    cache.follow(ROOT / "target/debug/dcache", _DCACHE_SOURCE_SKIPS_WAIT="1")
    assert Race(cache, primary, primary if is_synchronous else standby).run() > 0


def test_slot_on_the_standby(cache, primary, standby):
    standby.configure(recovery_min_apply_delay="20ms")
    cache.describe(standby.url)

    if primary.version() < 16:
        assert "list this server under readReplicas" in cache.check().stdout
        return

    # A standby can create a slot only after the primary has logged its running transactions.
    with ThreadPoolExecutor(1) as pool:
        started = pool.submit(cache.follow)
        wait_until(lambda: primary.sql("SELECT pg_log_standby_snapshot()") and started.done(), "the follower to have started")
        started.result()

    assert Race(cache, primary, standby).run() == 0


def test_followers_are_killed(cache, primary, standby):
    make_synchronous(primary, standby, "5ms")
    first = cache.follow()
    second = cache.follow()

    assert Race(cache, primary, primary).run(first.kill, second.kill, cache.follow) == 0
    assert cache.events().count("may have missed changes") == 1


def test_node_is_killed(cache, primary):
    # The follower talks to the second node, and the readers to the first.
    victim = cache.nodes[1]
    cache.follow(DCACHE_ENDPOINTS=f"127.0.0.1:{victim['ports']['control']}")

    assert Race(cache, primary, primary).run(lambda: os.kill(victim["pid"], signal.SIGKILL)) == 0


def test_slot_is_dropped(cache, primary):
    follower = cache.follow()

    def drop_slot():
        follower.kill()
        wait_until(lambda: not primary.sql("SELECT active FROM pg_replication_slots"), "the slot to be free")
        primary.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")

    assert Race(cache, primary, primary).run(drop_slot, cache.follow) == 0
    assert "its slot is missing" in cache.events()


def test_standby_is_promoted(cache, primary, standby):
    cache.describe("postgres://dcache@127.0.0.1:5432,127.0.0.1:5433/postgres", readReplicas=[standby.url])
    cache.follow()
    race = Race(cache, primary, standby)

    def fail_over():
        position = primary.sql("SELECT pg_current_wal_flush_lsn()")
        wait_until(lambda: standby.sql(f"SELECT pg_last_wal_replay_lsn() >= '{position}'"), "the standby to have every commit")
        primary.stop()
        standby.sql("SELECT pg_promote()")
        race.writes_to = standby

    def await_reset():
        wait_until(lambda: cache.events().count("has invalidated all") == 2, "the reset to be complete")

    assert race.run(fail_over, await_reset) == 0
    assert "new timeline" in cache.events()
