"""Django's tag adapter passes its own tests and Django's cache tests. `run-adapters` tests the other adapters."""

import pytest
from dcache_support import Cluster
from programs import COMPAT, run

ADAPTERS = COMPAT / "adapters"


@pytest.fixture(scope="module")
def cluster(dcache, node_variables):
    with Cluster(dcache, memory="128MiB", variables=node_variables) as cluster:
        yield cluster


@pytest.fixture
def variables(cluster):
    return {"GATEWAYS": ",".join(node.address for node in cluster.nodes)}


@pytest.mark.full
def test_django_adapter(cluster, variables, install):
    python = install.python("django", "redis")
    run(python, ADAPTERS / "test_django.py", variables=variables)

    variables |= {"REDIS_URL": f"redis://{cluster.nodes[0].address}", "REDIS_DATABASE": 0, "PYTHONPATH": f"{ADAPTERS}:{COMPAT}/suites"}
    tests = install.python_source("django") / "tests"
    run(python, "runtests.py", "--settings=django_suite", "--parallel", 1, "cache.tests.RedisCacheTests", cwd=tests, variables=variables)
