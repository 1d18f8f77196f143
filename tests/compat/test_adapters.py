"""Each tag adapter passes its own tests and its framework's cache tests."""

import shutil

import pytest
from dcache_support import Cluster
from programs import COMPAT, run

ADAPTERS = COMPAT / "adapters"

PHP_PACKAGES = ["php-cli", "php-redis", "phpunit"]
SYMFONY_PACKAGES = ["php-symfony-cache", "php-cache-integration-tests"]
LARAVEL_PACKAGES = ["php-illuminate-cache", "php-illuminate-container", "php-illuminate-redis", "php-mockery"]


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


def test_next_adapter(variables, install):
    run("node", ADAPTERS / "test_next.mjs", install.node("next", "react", "react-dom", "ioredis"), variables=variables)


def test_symfony_adapter(cluster, variables, install):
    install.debian(*PHP_PACKAGES, *SYMFONY_PACKAGES)
    variables |= {"REDIS_HOST": cluster.nodes[0].address, "SYMFONY": install.debian_source("symfony")}

    # The excluded test misses a key, invalidates its tag and then writes it, which dcache discards as a late fill.
    run_phpunit("--filter", "/::(?!testInvalidateCommits)/", ADAPTERS / "SymfonyTagsTest.php", variables=variables)


def test_laravel_adapter(variables, install):
    install.debian(*PHP_PACKAGES, *LARAVEL_PACKAGES)
    sources = install.debian_source("php-laravel-framework")

    path = sources / "tests/Cache/CacheTaggedCacheTest.php"
    tests = path.read_text()
    array_store = r"use Illuminate\Cache\ArrayStore;"
    assert array_store in tests, "Laravel's tests no longer import the store that the adapter replaces"
    path.write_text(tests.replace(array_store, "use EmptyStore as ArrayStore;"))

    # The excluded tests check Laravel's own key sets against a mock connection.
    run_phpunit("--filter", "/::(?!testRedisCacheTags)/", ADAPTERS / "LaravelTagsTest.php", variables=variables | {"LARAVEL": sources})


def run_phpunit(*arguments, variables):
    # Symfony validates keys with assertions.
    run("php", "-d", "zend.assertions=1", shutil.which("phpunit"), "--do-not-cache-result", *arguments, variables=variables)
