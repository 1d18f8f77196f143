"""Real schemas: each change invalidates exactly the values of its old and new row."""

import pytest
from dcache_support import wait_until

UUID = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"


def follow(cache, primary, table, templates):
    cache.describe(primary.url, {table: {"keys": templates, "all": {"prefixes": ["product:"]}}})
    return cache.follow()


def assert_invalidates(cache, primary, statement, *keys):
    keys = [f"product:{key}" for key in keys]
    cache.fill("product:other", *keys)

    primary.sql(statement)
    cache.await_gone(*keys)
    assert cache.redis.get("product:other") == "old"


def test_composite_key_with_quoted_names(cache, primary):
    table = '"My ""Shop"""."Order.s\'"'
    primary.sql(f'CREATE SCHEMA "My ""Shop"""; CREATE TABLE {table} ("Key" uuid, "na me" text, n int, PRIMARY KEY ("Key", "na me"))')
    primary.sql(f"ALTER PUBLICATION dcache ADD TABLE {table}")
    follow(cache, primary, table, ["product:{Key}:{{{na me}}}"])

    odd = "é {id} *\r\n\\'"
    assert_invalidates(cache, primary, f"INSERT INTO {table} VALUES ('{UUID.upper()}', 'a')", f"{UUID}:{{a}}")
    assert_invalidates(cache, primary, f"UPDATE {table} SET n = 1", f"{UUID}:{{a}}")
    assert_invalidates(cache, primary, f'UPDATE {table} SET "na me" = $${odd}$$', f"{UUID}:{{a}}", f"{UUID}:{{{odd}}}")
    assert_invalidates(cache, primary, f"DELETE FROM {table}", f"{UUID}:{{{odd}}}")


@pytest.mark.parametrize("identity", ["DEFAULT", "FULL"])
def test_unchanged_toast_values(cache, primary, identity):
    primary.sql("CREATE TABLE t (name text PRIMARY KEY, body text, n int); ALTER PUBLICATION dcache ADD TABLE t")
    primary.sql(f"ALTER TABLE t ALTER name SET STORAGE EXTERNAL, ALTER body SET STORAGE EXTERNAL, REPLICA IDENTITY {identity}")
    primary.sql("INSERT INTO t VALUES (repeat('k', 2500), repeat('b', 3000000))")
    follow(cache, primary, "t", ["product:{name}"])

    assert_invalidates(cache, primary, "UPDATE t SET n = 1", "k" * 2500)


def test_null_skips_its_template(cache, primary):
    primary.sql("ALTER TABLE product ADD category int, REPLICA IDENTITY FULL")
    follow(cache, primary, "product", ["product:{id}", "product:of:{category}"])

    assert_invalidates(cache, primary, "UPDATE product SET price = 1 WHERE id = 1", 1)
    assert_invalidates(cache, primary, "UPDATE product SET category = 5 WHERE id = 1", 1, "of:5")
    assert_invalidates(cache, primary, "UPDATE product SET category = NULL WHERE id = 1", 1, "of:5")


@pytest.mark.parametrize("is_via_root", [False, True])
def test_partitioned_table(cache, primary, is_via_root):
    primary.sql(f"""
        CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
        CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10);
        CREATE TABLE high (n int, id int NOT NULL);
        ALTER TABLE t ATTACH PARTITION high FOR VALUES FROM (10) TO (20);
        ALTER PUBLICATION dcache ADD TABLE t;
        ALTER PUBLICATION dcache SET (publish_via_partition_root = {is_via_root})""")
    follow(cache, primary, "t", ["product:{id}"])

    assert_invalidates(cache, primary, "INSERT INTO t VALUES (1, 0)", 1)
    assert_invalidates(cache, primary, "UPDATE t SET id = 11", 1, 11)

    cache.fill("product:21")
    primary.sql("CREATE TABLE later PARTITION OF t FOR VALUES FROM (20) TO (30); INSERT INTO t VALUES (21, 0)")
    cache.await_gone("product:21")

    cache.fill("product:11")
    primary.sql("TRUNCATE high")
    cache.await_gone("product:11")


def test_truncate_and_overlong_names_invalidate_all(cache, primary):
    primary.sql("CREATE TABLE t (name text PRIMARY KEY); ALTER PUBLICATION dcache ADD TABLE t")
    cache.describe(primary.url, {"t": {"tags": ["product:{name}"], "all": {"tags": ["product"]}}})
    cache.follow()

    for statement in ["INSERT INTO t VALUES (repeat('x', 1024))", "TRUNCATE t"]:
        cache.fill("product:1")
        primary.sql(statement)
        cache.await_gone("product:1")

    wait_until(lambda: cache.source()["tableInvalidations"] == 2, "both invalidations to be counted")


def test_rollback_and_other_tables_invalidate_nothing(cache, primary):
    primary.sql("CREATE TABLE t (id int PRIMARY KEY); ALTER PUBLICATION dcache ADD TABLE t")
    follow(cache, primary, "product", ["product:{id}"])
    cache.fill("product:1")

    primary.sql("BEGIN; UPDATE product SET price = 1 WHERE id = 1; ROLLBACK; INSERT INTO t VALUES (1); TRUNCATE t")
    assert_invalidates(cache, primary, "UPDATE product SET price = 1 WHERE id = 2", 2)
    assert cache.redis.get("product:1") == "old"
