"""The rows of the failure table in `postgres.md`, and what operators see meanwhile."""

import os
import signal
import urllib.request

import pytest
from dcache_support import peak_resident_bytes, wait_until
from servers import FAST_SHUTDOWN, await_report

BULK_ROWS = 100 * int(os.environ.get("DCACHE_RACES", "1000"))


def metrics():
    with urllib.request.urlopen("http://127.0.0.1:7401/metrics") as response:
        return response.read().decode()


def test_stopped_follower_is_reported_and_catches_up(cache, primary):
    follower = cache.follow()
    cache.fill("product:1", "product:2")
    wait_until(lambda: 'dcache_source_state{source="shop",state="streaming"} 1' in metrics(), "the metrics to show it")
    assert "SRC" not in cache.run("doctor").stdout

    assert follower.stop(timeout=30) == 0
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    wait_until(lambda: cache.source()["lagMs"] > 1000, "the lag to grow")
    assert "SRC-01" in cache.run("doctor").stdout and "dcache_source_lag_seconds{" in metrics()

    cache.follow()
    cache.await_gone("product:1")
    assert cache.redis.get("product:2") == "old"


def test_changes_wait_for_a_stopped_cache(cache, primary):
    cache.json("namespace", "set", "products", "--persist", "stop")
    primary.configure(wal_sender_timeout="2s")
    follower = cache.follow()
    cache.fill("product:1", "product:2")

    cache.json("cluster", "stop", "local")
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    await_report(follower, "degraded: cannot invalidate")

    cache.json("cluster", "start", "local")
    cache.await_state("streaming")
    cache.await_gone("product:1")
    assert cache.redis.get("product:2") == "old"


def test_stalled_stream_is_reported(cache, primary):
    cache.follow()
    cache.fill("product:1")
    sender = primary.sql("SELECT active_pid FROM pg_replication_slots")

    os.kill(sender, signal.SIGSTOP)
    try:
        primary.sql("UPDATE product SET price = 1 WHERE id = 1")
        source = cache.await_state("degraded")
        assert "stalled" in source["problem"] and source["lagMs"] >= 3000
    finally:
        os.kill(sender, signal.SIGCONT)

    cache.await_gone("product:1")
    cache.await_state("streaming")
    wait_until(lambda: cache.source()["lagMs"] == 0, "the lag to be gone")


def test_database_restart_needs_no_reset(cache, primary):
    cache.follow()
    cache.fill("product:1", "product:2")

    primary.stop(FAST_SHUTDOWN)
    assert "PostgreSQL" in cache.await_state("failing")["problem"]

    primary.start()
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    cache.await_gone("product:1")
    assert cache.redis.get("product:2") == "old"


def test_first_start_invalidates_all(cache, primary):
    cache.fill("product:1")
    cache.follow()

    assert cache.redis.get("product:1") is None
    assert "the source is new" in cache.events()


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("ALTER PUBLICATION dcache DROP TABLE product", "ALTER PUBLICATION dcache ADD TABLE product"),
        ("DROP PUBLICATION dcache", "CREATE PUBLICATION dcache FOR TABLE product"),
    ],
)
def test_gap_in_the_publication_causes_a_reset(cache, primary, before, after, is_running):
    follower = cache.follow()
    cache.fill("product:1")
    if not is_running:
        assert follower.stop(timeout=30) == 0

    for statement in [before, "UPDATE product SET price = 1 WHERE id = 1", after]:
        primary.sql(statement)

    if not is_running:
        cache.follow()
    cache.await_gone("product:1")


def test_reset_outlasts_an_open_transaction(cache, primary):
    cache.follow()
    writer = primary.connect()
    writer.execute("BEGIN; SELECT pg_current_xact_id()")

    cache.fill("product:1")
    primary.sql("ALTER PUBLICATION dcache SET (publish_via_partition_root = true)")
    cache.await_gone("product:1")
    assert cache.await_state("degraded")["pendingReset"]

    cache.fill("product:1")
    writer.close()
    cache.await_gone("product:1")


def test_invalidated_slot_is_replaced(cache, primary):
    cache.follow().stop()
    cache.fill("product:1")
    primary.configure(max_slot_wal_keep_size="1MB")

    def is_lost():
        primary.sql("UPDATE product SET price = price + 1 WHERE id = 1; SELECT pg_switch_wal(); CHECKPOINT")
        return primary.sql("SELECT wal_status = 'lost' FROM pg_replication_slots")

    wait_until(is_lost, "the slot to be lost")
    cache.follow()
    assert cache.redis.get("product:1") is None
    assert "has invalidated its slot" in cache.events()


def test_absent_standby_is_reset_by_the_next_follower(cache, primary, standby):
    cache.describe(primary.url, readReplicas=[standby.url])
    follower = cache.follow()
    cache.fill("product:1", "product:2")

    standby.stop()
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    cache.await_gone("product:1")
    assert "127.0.0.1:5433 is unreachable" in cache.await_state("degraded")["problem"]
    assert cache.redis.get("product:2") == "old"

    follower.kill()
    standby.start()
    cache.follow()
    assert cache.redis.get("product:2") is None


def test_restart_of_a_standby_between_followers_causes_a_reset(cache, primary, standby):
    cache.describe(primary.url, readReplicas=[standby.url])
    cache.follow().stop()
    cache.fill("product:1")

    cache.follow().stop()
    assert cache.redis.get("product:1") == "old"

    standby.stop()
    standby.start()
    cache.follow()
    cache.await_gone("product:1")


def test_renamed_publication_does_not_block_the_slot(cache, primary):
    cache.follow().stop()
    cache.fill("product:1")
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    primary.sql("ALTER PUBLICATION dcache RENAME TO other")

    cache.file.write_text(cache.file.read_text().replace('"passwordFile"', '"publication": "other", "passwordFile"'))
    cache.follow()
    cache.await_gone("product:1")

    cache.fill("product:2")
    primary.sql("UPDATE product SET price = 1 WHERE id = 2")
    cache.await_gone("product:2")


def test_locked_table_stops_nothing(cache, primary):
    primary.sql("CREATE TABLE other (id int PRIMARY KEY); ALTER PUBLICATION dcache ADD TABLE other")
    cache.follow().stop()

    with primary.connect() as migration:
        migration.execute("BEGIN; LOCK other")
        cache.follow()
        cache.fill("product:1")

        primary.sql("UPDATE product SET price = 1 WHERE id = 1")
        cache.await_gone("product:1")


def test_paused_standby_holds_the_invalidation(cache, primary, standby):
    cache.describe(primary.url, readReplicas=[standby.url])
    cache.follow()
    cache.fill("product:1")

    standby.sql("SELECT pg_wal_replay_pause()")
    wait_until(lambda: standby.sql("SELECT pg_get_wal_replay_pause_state()") == "paused", "replay to have paused")
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    assert cache.await_state("degraded")["lagMs"] >= 5000
    assert cache.redis.get("product:1") == "old"

    standby.sql("SELECT pg_wal_replay_resume()")
    cache.await_gone("product:1")


def test_idle_tables_retain_no_wal(cache, primary):
    cache.follow()
    primary.sql("CREATE TABLE other AS SELECT generate_series(1, 10000)")

    position = primary.sql("SELECT pg_current_wal_flush_lsn()")
    wait_until(lambda: primary.sql(f"SELECT confirmed_flush_lsn >= '{position}' FROM pg_replication_slots"), "the slot to advance")


@pytest.mark.nodes(3)
@pytest.mark.parametrize("kind", ["tags", "keys"])
def test_bulk_update_is_bounded(cache, primary, kind):
    primary.sql(f"INSERT INTO product SELECT generate_series(10101, {BULK_ROWS})")
    cache.describe(primary.url, {"product": {kind: ["product:{id}"], "all": {"tags": ["product"]}}})
    follower = cache.follow()
    cache.fill("product:1", f"product:{BULK_ROWS}")

    primary.sql("UPDATE product SET price = 1")
    others = iter(range(10_000))

    def is_done():
        assert cache.redis.execute_command("INVALIDATE", "TAG", f"user:{next(others)}") == "OK"
        return cache.source()["changes"] > BULK_ROWS

    wait_until(is_done, "every row to have arrived", timeout=300)
    cache.await_gone("product:1", f"product:{BULK_ROWS}")

    peak_mebibytes = peak_resident_bytes(follower.pid) / 2**20
    print(f"{BULK_ROWS} rows by {kind}: {peak_mebibytes:.1f} MiB")
    assert peak_mebibytes < 64


def test_delete_drops_the_slot_of_a_stopped_source(cache, primary):
    follower = cache.follow()
    assert cache.run("source", "delete", "shop").returncode == 7

    follower.kill()
    cache.json("source", "delete", "-f", cache.file)
    assert cache.json("source", "list")["items"] == []
    assert primary.sql("SELECT count(*) FROM pg_replication_slots") == 0
    assert cache.run("source", "delete", "shop").returncode == 3


def test_delete_reports_a_slot_that_it_did_not_find(cache, primary, standby):
    cache.follow().stop()
    cache.describe(standby.url)

    assert "its slot is not on that server" in cache.run("source", "delete", "-f", cache.file).stderr
