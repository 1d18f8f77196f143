"""Sends the same random requests to dcache and to Redis, and compares every reply. The generators are in differential/."""

import os
import subprocess
import sys

import pytest
from dcache_support import Cluster, Node
from programs import COMPAT, ROOT, run

DEFAULT_SEED = 7

# Without a hash tag, the keys spread over the nodes.
SPREAD_KEYS = {"KEY_PREFIX": "key"}


@pytest.fixture(scope="module", params=[pytest.param("default", marks=pytest.mark.ci), pytest.param("compressed", marks=pytest.mark.full)])
def node(request, dcache, node_variables):
    variables = {"DCACHE_FORCE_COMPRESSION": "1"} if request.param == "compressed" else node_variables
    with Node(dcache, "--debug-commands", memory="512MiB", variables=variables) as node:
        yield node


@pytest.fixture(scope="module")
def gateway(dcache, node_variables):
    with Cluster(dcache, variables=node_variables) as cluster:
        yield cluster.nodes[0]


@pytest.fixture(scope="module")
def redis_8(install):
    """The variables that make Redis 8.8 the `redis-server` of a generator."""
    directory = os.environ.get("REDIS_8_BIN") or install.conda("redis-server=8.8.0", ROOT / "target/redis-8.8")
    version = subprocess.check_output([f"{directory}/redis-server", "--version"], text=True)
    assert "v=8.8." in version, f"{directory} has no Redis 8.8. Set REDIS_8_BIN to the directory of its redis-server."

    return {"PATH": f"{directory}:{os.environ['PATH']}"}


@pytest.fixture
def compare(pytestconfig, install):
    """A function that runs a generator against a node and the `redis-server` in `PATH`."""
    install.debian("redis-server")
    seed = pytestconfig.getoption("seed")
    seed = DEFAULT_SEED if seed is None else seed

    def compare(script, node, *arguments, variables=None):
        run(sys.executable, COMPAT / "differential" / script, "--dcache", node.address, "--seed", seed, *arguments, variables=variables)

    return compare


@pytest.fixture
def commands(pytestconfig):
    return pytestconfig.getoption("commands")


def test_commands_match_redis(compare, node, commands):
    compare("differential.py", node, "--commands", commands)


def test_functions_match_redis(compare, node):
    compare("differential_functions.py", node)


def test_blocking_commands_match_redis(compare, node):
    compare("waiting.py", node)


def test_new_commands_match_redis_8(compare, node, commands, redis_8):
    compare("differential_redis8.py", node, "--commands", commands, variables=redis_8)


@pytest.mark.ci
def test_gateway_commands_match_redis(compare, gateway, commands):
    compare("differential.py", gateway, "--commands", commands, variables=SPREAD_KEYS)


@pytest.mark.ci
def test_gateway_blocking_commands_match_redis(compare, gateway):
    compare("waiting.py", gateway, "--steps", 500, variables=SPREAD_KEYS)


@pytest.mark.ci
def test_gateway_new_commands_match_redis_8(compare, gateway, commands, redis_8):
    compare("differential_redis8.py", gateway, "--commands", commands, variables=SPREAD_KEYS | redis_8)
