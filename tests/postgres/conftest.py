"""Gives each test its own PostgreSQL server and its own cluster."""

import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from servers import PASSWORD, Cache, Postgres

SCHEMA = f"""
CREATE ROLE dcache LOGIN REPLICATION PASSWORD '{PASSWORD}';
CREATE TABLE product (id int PRIMARY KEY, price int NOT NULL DEFAULT 0);
INSERT INTO product SELECT generate_series(0, 10100);
CREATE PUBLICATION dcache FOR TABLE product;
"""


def pytest_configure(config):
    config.addinivalue_line("markers", "nodes(count): the size of the cluster, by default 1")


@pytest.fixture(scope="session")
def scratch():
    with tempfile.TemporaryDirectory() as directory:
        shutil.chown(directory, "nobody")

        template = Postgres(Path(directory, "template"), 5432)
        template.initialize()
        template.start().sql(SCHEMA)
        template.stop("fast")

        yield Path(directory)


def running(server):
    yield server.start()
    server.stop()
    shutil.rmtree(server.directory)


@pytest.fixture
def primary(scratch):
    subprocess.run(["cp", "-a", scratch / "template", scratch / "primary"], check=True)
    yield from running(Postgres(scratch / "primary", 5432))


@pytest.fixture
def standby(scratch, primary):
    yield from running(primary.clone(scratch / "standby", 5433))


@pytest.fixture
def bare_cache(request, tmp_path, primary):
    """A cluster without namespaces, and a file for the table `product`."""
    marker = request.node.get_closest_marker("nodes")
    cache = Cache(tmp_path)
    cache.start(marker.args[0] if marker else 1)
    cache.describe(primary.url)

    yield cache
    cache.destroy()

    for follower in cache.followers:
        print(follower.log.read_text())
    for path in tmp_path.glob("*.log"):
        assert "s3cr3t" not in path.read_text()


@pytest.fixture
def cache(bare_cache):
    bare_cache.guard_products()
    return bare_cache
