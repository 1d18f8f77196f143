"""Runs the test suites of the latest redis-py, valkey-py and Django's Redis cache against dcache. Needs root.

    one      the gateway of a single node
    three    a gateway of three nodes, in a sharded database
    pinned   the same in a pinned database
    cluster  the cluster port of three nodes, for the clients' cluster tests

The plugins in suites/ record each outcome, and skip the tests that suites/not-applicable.txt lists.
"""

import json
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
from dcache_support import LocalCluster, Process
from programs import COMPAT

PLUGINS = COMPAT / "suites"
MIN_PASS_PERCENT = 97
SUITE_TIMEOUT_SECONDS = 7200.0
TEST_TIMEOUT_SECONDS = 60

# The module of each client, which is also its package and its URL scheme, and the packages that its tests import.
CLIENTS = {
    "redis-py": ("redis", ["numpy", "xxhash", "aiohttp", "pybreaker", "redis-entraid", "opentelemetry-api", "opentelemetry-sdk"]),
    "valkey-py": ("valkey", ["numpy", "cachetools", "ujson"]),
}
PYTEST_PACKAGES = ["pytest", "pytest-asyncio", "pytest-timeout", "pytest-cov", "packaging", "mock"]

# The clients' own CI leaves these out too.
EXCLUDED_MARKS = ["redismod", "valkeymod", "ssl", "cp_integration", "multidb_integration"]
# These modules contact Redis Enterprise's fault injector when they are imported.
EXCLUDED_PATHS = ["tests/test_scenario", "tests/test_asyncio/test_scenario"]


@dataclass(frozen=True)
class Target:
    nodes: int
    database: int = 0
    listener: str = "gateway"


TARGETS = {"one": Target(1), "three": Target(3), "pinned": Target(3, database=1), "cluster": Target(3, listener="cluster")}


@dataclass(frozen=True)
class Suite:
    """A source tree with tests, and an interpreter that has their dependencies."""

    name: str
    sources: Path
    python: Path


@pytest.mark.parametrize("target", TARGETS.values(), ids=list(TARGETS))
def test_library_suite_passes(client, target, addresses, tmp_path):
    check_record(run_client_suite(client, target, addresses, tmp_path))


@pytest.mark.parametrize("target", [pytest.param(TARGETS[name], id=name) for name in ("one", "three", "pinned")])
def test_django_cache_suite_passes(django, target, addresses, tmp_path):
    arguments = ["runtests.py", "--settings=django_settings", "--parallel", 1, "cache.tests.RedisCacheTests"]
    variables = {"REDIS_URL": f"redis://{addresses[0]}", "REDIS_DATABASE": str(target.database)}

    check_record(run_suite(django, arguments, variables, tmp_path))


@pytest.mark.parametrize("target", [pytest.param(TARGETS["one"], id="one")])
def test_every_exclusion_matches_a_test(all_clients, target, addresses, tmp_path):
    records = [run_client_suite(client, target, addresses, tmp_path, "--collect-only") for client in all_clients]
    unused = set.intersection(*(set(record["unused"]) for record in records))

    assert not unused, f"these lines of not-applicable.txt match no test: {sorted(unused)}"


# The suites are module-scoped so that they are installed before a test leaves the machine's network.
@pytest.fixture(scope="module", params=CLIENTS)
def client(request, install):
    return install_client(request.param, install)


@pytest.fixture(scope="module")
def all_clients(install):
    return [install_client(name, install) for name in CLIENTS]


@pytest.fixture(scope="module")
def django(install):
    return Suite("django", install.python_source("django") / "tests", install.python("django", "redis"))


@pytest.fixture
def addresses(target, dcache, node_variables, private_network):
    """The target's listener on each node of a new cluster.

    Some tests ignore the URL that they are given: they expect a server on port 6379, or none on port 6390.
    """
    flags = ["--replicas", 0] if target.nodes == 1 else []

    with LocalCluster(dcache, target.nodes, "--memory", "256MiB", *flags, variables=node_variables) as cluster:
        if target == TARGETS["pinned"]:
            for database in range(1, 16):
                cluster.cli.run("namespace", "set", f"db{database}", "--database", database, "--placement", "pinned", "--yes")

        yield [node["addresses"][target.listener] for node in cluster.cli.json("cluster", "status")["nodes"]]


def install_client(name, install):
    module, packages = CLIENTS[name]
    sources = install.python_source(module)

    if name == "valkey-py":
        # Its tests look for this directory even if they need no certificate, and the source distribution lacks it.
        (sources / "dockers/stunnel/keys").mkdir(parents=True, exist_ok=True)

    return Suite(name, sources, install.python(sources, *PYTEST_PACKAGES, *packages))


def run_client_suite(suite, target, addresses, directory, *options):
    scheme, _ = CLIENTS[suite.name]
    other_mode = "onlynoncluster" if target.listener == "cluster" else "onlycluster"

    arguments = ["-m", "pytest", "-q", "--tb=short", "-p", "recorder", "-p", "no:cacheprovider", "-o", "log_cli=false", *options]
    arguments += ["--timeout", TEST_TIMEOUT_SECONDS, *(f"--ignore={path}" for path in EXCLUDED_PATHS)]
    arguments += ["-m", " and ".join(f"not {mark}" for mark in [other_mode, *EXCLUDED_MARKS])]
    arguments += [f"--{scheme}-url={scheme}://{addresses[0]}/{target.database}", f"--{scheme}-cluster-nodes={target.nodes}"]

    ports = [address.rpartition(":")[2] for address in addresses]
    return run_suite(suite, arguments, {"SUITE": suite.name, "SERVER_PORTS": ",".join(ports)}, directory)


def run_suite(suite, arguments, variables, directory):
    """Returns the record that the plugin wrote, and keeps it and the log in `directory`. The suite's exit code is ignored."""
    record_path = directory / f"{suite.name}.json"
    log_path = directory / f"{suite.name}.log"
    variables = {"RECORD": str(record_path), "PYTHONPATH": f"{PLUGINS}:{suite.sources}", **variables}

    with Process(["nice", "-n", 5, suite.python, *arguments], directory=suite.sources, variables=variables) as process:
        try:
            process.wait(SUITE_TIMEOUT_SECONDS)
        finally:
            log_path.write_text(process.log())

    assert record_path.exists(), f"{suite.name} wrote no record. See {log_path}"
    return json.loads(record_path.read_text())


def check_record(record):
    """Prints every failure, the reason for every skip and a summary, then checks the pass rate."""
    passed = failed = offline = 0
    skips = Counter({"marked by the suite for another kind of server": record.get("deselected", 0)})

    for name, test in sorted(record["tests"].items()):
        if test["outcome"] == "skipped":
            skips[test["reason"]] += 1
        elif test["outcome"] == "failed":
            failed += 1
            print(f"failed: {name}\n    {' '.join(test['reason'].splitlines())[:300]}")
        elif test["connected"]:
            passed += 1
        else:
            offline += 1

    for reason, count in (+skips).most_common():
        print(f"not applicable, {count}: {reason}")
    print(f"{passed} passed, {failed} failed, {skips.total()} not applicable, {offline} passed without connecting")

    assert passed > 0, "no test that connected to dcache passed"
    assert 100 * passed >= MIN_PASS_PERCENT * (passed + failed), f"only {passed / (passed + failed):.1%} of the applicable tests passed"
