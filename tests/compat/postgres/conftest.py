"""Gives each test its own network, PostgreSQL server and cluster. Needs root."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from dcache_support import LocalCluster, free_port
from servers import (
    FAST_SHUTDOWN,
    PASSWORD,
    USER,
    Cache,
    Postgres,
    create_data_directory,
)

SCHEMA = f"""
CREATE ROLE dcache LOGIN REPLICATION PASSWORD '{PASSWORD}';
CREATE TABLE product (id int PRIMARY KEY, price int NOT NULL DEFAULT 0);
INSERT INTO product SELECT generate_series(0, 10100);
CREATE PUBLICATION dcache FOR TABLE product;
"""


def pytest_generate_tests(metafunc):
    if "postgres_version" in metafunc.fixturenames:
        metafunc.parametrize("postgres_version", metafunc.config.getoption("postgres") or ["system"], scope="session")


@pytest.fixture(scope="session")
def scratch(postgres_version):
    # PostgreSQL runs as `nobody`, who may have no access to the checkout or to pytest's directories.
    with tempfile.TemporaryDirectory() as directory:
        shutil.chown(directory, USER)
        yield Path(directory)


@pytest.fixture(scope="session")
def tools(postgres_version, scratch, install):
    """The directory of PostgreSQL's programs."""
    if postgres_version != "system":
        return install.conda(f"postgresql={postgres_version}", scratch / "conda")
    if "PG_BIN" in os.environ:
        return Path(os.environ["PG_BIN"])

    install.debian("postgresql")
    return max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name))


@pytest.fixture(scope="session")
def template(tools, scratch):
    """The data directory of a stopped server with the schema."""
    create_data_directory(tools, scratch / "template")

    with Postgres(tools, scratch / "template", free_port()) as server:
        server.sql(SCHEMA)
        server.stop(FAST_SHUTDOWN)

    return server.directory


def running(server):
    with server:
        yield server

    shutil.rmtree(server.directory)


@pytest.fixture
def primary(tools, scratch, template, private_network):
    subprocess.run(["cp", "-a", template, scratch / "primary"], check=True)
    yield from running(Postgres(tools, scratch / "primary", 5432))


@pytest.fixture
def standby(scratch, primary):
    yield from running(primary.clone(scratch / "standby", 5433))


@pytest.fixture
def bare_cache(request, dcache, primary, monkeypatch):
    """A cluster without namespaces, and a file for the table `product`."""
    # `dcache source` reads libpq's variables.
    for name in list(os.environ):
        if name.startswith("PG"):
            monkeypatch.delenv(name)

    marker = request.node.get_closest_marker("nodes")
    with LocalCluster(dcache, marker.args[0] if marker else 1, "--memory", "256MiB", variables={"USER": "nobody"}) as cluster:
        cache = Cache(cluster)
        cache.describe(primary.url)

        yield cache
        logs = cache.close_followers()

    print(*logs, sep="\n")
    assert not any("s3cr3t" in log for log in logs)


@pytest.fixture
def cache(bare_cache):
    bare_cache.guard_products()
    return bare_cache
