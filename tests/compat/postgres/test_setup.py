"""`source check` names each mistake and its fix, and `source run` refuses it."""

import json
import subprocess
from urllib.parse import quote

import psycopg
import pytest
from servers import PASSWORD

PRODUCT = {"tags": ["product:{id}"], "all": {"tags": ["product"]}}


def problems_of(cache):
    result = cache.run("source", "check", "-f", cache.file, "-o", "json")
    return json.loads(result.stdout)["problems"]


def apply_fixes(cache, primary):
    for problem in problems_of(cache):
        for statement in problem["sql"]:
            primary.sql(statement)
        for command in problem["commands"]:
            subprocess.run(["bash", "-c", f'"$0" {command.removeprefix("dcache")}', cache.cli.program], env=cache.cli.environment, check=True)

    primary.configure(restarts=True)


def test_printed_commands_complete_the_setup(bare_cache, primary):
    primary.sql("DROP PUBLICATION dcache; ALTER ROLE dcache NOREPLICATION; ALTER TABLE product DROP CONSTRAINT product_pkey")
    primary.configure(restarts=True, wal_level="replica", max_slot_wal_keep_size="-1")

    assert bare_cache.check().returncode == 8
    assert len(problems_of(bare_cache)) == 6
    apply_fixes(bare_cache, primary)
    assert problems_of(bare_cache) == []

    bare_cache.follow()
    bare_cache.fill("product:1", "product:2")
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    bare_cache.await_gone("product:1")
    assert bare_cache.redis.get("product:2") == "old"


MISTAKES = {
    "ALTER ROLE dcache NOREPLICATION": "ALTER ROLE dcache REPLICATION;",
    "ALTER SYSTEM SET wal_level = replica": "ALTER SYSTEM SET wal_level = logical;",
    "ALTER SYSTEM SET synchronous_standby_names = '*'": "synchronous_standby_names matches the follower",
    "ALTER TABLE product RENAME id TO ids": "did you mean {ids}?",
    "ALTER TABLE product RENAME TO other": "the table public.product does not exist",
    "ALTER TABLE product REPLICA IDENTITY NOTHING": "public.product has no replica identity",
    "ALTER TABLE product DROP CONSTRAINT product_pkey, ADD k serial PRIMARY KEY": "id is outside the replica identity",
    "ALTER PUBLICATION dcache DROP TABLE product": "ALTER PUBLICATION dcache ADD TABLE public.product;",
    "ALTER PUBLICATION dcache SET (publish = 'insert')": "leaves out some operations",
    "ALTER PUBLICATION dcache SET TABLE product (price)": "leaves out rows or columns",
    "ALTER PUBLICATION dcache SET TABLE product WHERE (id > 1)": "leaves out rows or columns",
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_each_mistake_gets_one_message(cache, primary, mistake):
    primary.sql(mistake)
    primary.configure(restarts=True)

    result = cache.check()
    assert (result.returncode, result.stdout.count("error:")) == (8, 1)
    assert MISTAKES[mistake] in result.stdout

    refusal = cache.run("source", "run", "-f", cache.file)
    assert refusal.returncode == 7 and MISTAKES[mistake] in refusal.stderr
    assert primary.sql("SELECT count(*) FROM pg_replication_slots") == 0


@pytest.mark.parametrize(
    "schema",
    [
        "ALTER TABLE product ADD total int GENERATED ALWAYS AS (price * 2) STORED",
        "ALTER TABLE product ADD total int GENERATED ALWAYS AS (price * 2) STORED, REPLICA IDENTITY FULL",
        "CREATE PUBLICATION other FOR TABLE product (id)",
    ],
)
def test_fixes_never_break_updates(cache, primary, schema):
    primary.sql(f"DROP PUBLICATION dcache; {schema}")
    cache.describe(primary.url, {"product": {"tags": ["product:{price}"], "all": {"tags": ["product"]}}})

    apply_fixes(cache, primary)
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    assert all("USING INDEX" in problem["message"] for problem in problems_of(cache))


@pytest.mark.parametrize("contents", ["ALL TABLES", "TABLES IN SCHEMA public", "TABLE product (id)"])
def test_other_forms_of_publication_are_accepted(cache, primary, contents):
    primary.sql(f"DROP PUBLICATION dcache; CREATE PUBLICATION dcache FOR {contents}")
    assert problems_of(cache) == []


def test_namespace_needs_the_fill_guard(cache):
    cache.json("namespace", "set", "products", "--fill-guard", "none")
    assert "dcache namespace set products --fill-guard 30s" in cache.check().stdout


def test_removed_tag_rule_degrades_the_source(cache):
    cache.follow()
    cache.json("namespace", "set", "products", "--tags", "product:*=product")
    assert "no tag rule derives product:{id}" in cache.await_state("degraded")["problem"]

    cache.guard_products()
    cache.await_state("streaming")


def test_second_file_with_the_same_name_is_noticed(cache, primary):
    cache.follow()
    cache.describe(primary.url, {"product": {"keys": ["product:{{id}}"], "all": {"tags": ["product"]}}})

    output = cache.check().stdout
    assert "a different file" in output and "has literal braces" in output


def test_second_database_needs_another_name(cache, primary):
    cache.follow()
    primary.sql("CREATE DATABASE other")

    url = primary.url.rpartition("/")[0] + "/other"
    with psycopg.connect(primary.connect().info.dsn, dbname="other") as other:
        other.execute("CREATE TABLE product (id int PRIMARY KEY); CREATE PUBLICATION dcache FOR TABLE product")
    cache.describe(url)

    refusal = cache.run("source", "run", "-f", cache.file)
    assert refusal.returncode == 7 and "from another database" in refusal.stderr


def test_suggested_namespaces_replace_no_other(bare_cache, primary):
    bare_cache.json("namespace", "set", "orderitem", "--prefix", "session:")
    names = {"keys": ["order:item:{id}", "orderitem:{id}"], "all": {"prefixes": ["order:item:", "orderitem:"]}}
    bare_cache.describe(primary.url, {"product": names})

    apply_fixes(bare_cache, primary)
    assert problems_of(bare_cache) == []
    assert "session:" in bare_cache.run("namespace", "list").stdout


def test_wrong_password_names_its_file(cache):
    (cache.home / "db.password").write_text("s3cr3t but wrong")
    result = cache.check()

    assert result.returncode == 6
    assert "password authentication failed" in result.stderr and "db.password" in result.stderr


def test_errors_in_the_file_hide_the_password(cache):
    valid = "name: shop\npostgres:\n  url: postgres://dcache:s3cr3t@127.0.0.1/postgres\n  publication: dcache\n"
    valid += "tables:\n  product:\n    all: {tags: [product]}\n"

    for old, new, message in [
        ("publication", "publicaton", "did you mean `publication`?"),
        ("publication: dcache", "password: s3cr3t", "unknown field `password`"),
        ("url: ", "url: [", "shop.yaml"),
        ("/postgres\n", "/postgres?sslmod=require\n", "did you mean sslmode?"),
        ("@127.0.0.1", "", "port"),
        ("all:", "tags: ['product:{id']\n    all:", "a brace is not closed"),
        ("all:", "tags: [product:{id}]\n    all:", "put each template in quotes"),
        ("all:", "tags: product:{id}, list\n    all:", "write a list in brackets"),
        ("all:", "keys: product:${id}\n    all:", "without $"),
        ("all:", "keys: product:{id}:*\n    all:", "not a pattern"),
        ("all: {tags: [product]}", "tags: [a]", "`all` is missing"),
    ]:
        cache.file.write_text(valid.replace(old, new))
        result = cache.check()
        assert result.returncode == 2 and message in result.stderr, result.stderr


def test_file_works_however_it_is_saved(cache, primary):
    text = f"name: shop\npostgres:\n  url: {primary.url}\n  passwordFile: db.password\ntables:\n  product:\n"
    text += "    tags: product:{id}\n    all:\n      tags:\n        - product\n"

    for encoding, newline in [("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\n")]:
        cache.file.write_text(text, encoding=encoding, newline=newline)
        (cache.home / "db.password").write_text(PASSWORD + "\n", encoding=encoding, newline=newline)
        assert cache.check().returncode == 0, encoding


def test_usual_connection_settings_work(cache, primary):
    passfile = cache.home / ".pgpass"
    variables = {"PGHOST": "127.0.0.1", "PGUSER": "dcache", "PGDATABASE": "postgres", "PGPASSWORD": PASSWORD}

    def check(url, **variables):
        cache.file.write_text(json.dumps({"name": "shop", "postgres": {"url": url}, "tables": {"product": PRODUCT}}))
        return cache.check(**variables)

    assert check("", **variables).returncode == 0
    assert check(f"postgresql://dcache:{quote(PASSWORD, safe='')}@localhost:5432/postgres").returncode == 0
    assert check(f"host={primary.directory} user=dcache dbname=postgres").returncode == 0
    assert "passwordFile" in check(primary.url).stderr

    passfile.write_text("127.0.0.1:*:*:dcache:" + PASSWORD.replace(":", "\\:"))
    passfile.chmod(0o600)
    assert check(primary.url).returncode == 0

    primary.sql(f"SET password_encryption = md5; ALTER ROLE dcache PASSWORD '{PASSWORD}'")
    primary.write_file("pg_hba.conf", "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 md5\n")
    primary.configure()
    assert check(primary.url).returncode == 0


def test_tls_is_verified_as_sslmode_says(cache, primary):
    def check(query):
        cache.describe(f"postgres://dcache@localhost/postgres?{query}")
        return cache.check().returncode

    def create(name, *options):
        files = ["-keyout", f"{name}.key", "-out", f"{name}.crt", "-subj", f"/CN={name}"]
        subprocess.run(["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", *files, *options], cwd=cache.home, check=True)

    assert [check("sslmode=require"), check("channel_binding=require")] == [6, 6]

    create("ca")
    create("other")
    leaf = ["-addext", "subjectAltName=DNS:localhost", "-addext", "basicConstraints=CA:FALSE"]
    create("server", "-CA", "ca.crt", "-CAkey", "ca.key", *leaf)

    for name in ("server.crt", "server.key"):
        primary.write_file(name, (cache.home / name).read_text())
    primary.write_file("pg_hba.conf", "host all postgres 127.0.0.1/32 trust\nhostssl all all 127.0.0.1/32 scram-sha-256\n")
    primary.configure(restarts=True, ssl="on")

    assert [check(""), check("sslmode=require&channel_binding=require"), check("sslmode=disable")] == [0, 0, 6]
    assert [check("sslmode=verify-ca&sslrootcert=other.crt"), check("sslmode=verify-full")] == [6, 6]
    assert check("sslmode=verify-full&sslrootcert=ca.crt&host=wrong&hostaddr=127.0.0.1") == 6
    assert check("sslmode=verify-full&sslrootcert=ca.crt") == 0

    cache.follow()
    cache.fill("product:1")
    primary.sql("UPDATE product SET price = 1 WHERE id = 1")
    cache.await_gone("product:1")
