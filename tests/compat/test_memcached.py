"""Memcached clients and libmemcached's protocol checks run against three nodes."""

import subprocess

import pytest
from dcache_support import Cluster
from programs import COMPAT, run

pytestmark = pytest.mark.ci

CLIENTS = COMPAT / "memcached"
CLIENT_TIMEOUT_SECONDS = 300
PASSWORD = "a-password-for-this-test"


@pytest.fixture(scope="module")
def python(install):
    return install.python("pymemcache", "python-binary-memcached")


@pytest.fixture
def cluster(dcache, node_variables):
    with Cluster(dcache, memory="128MiB", variables=node_variables, listeners=["memcached"]) as cluster:
        yield cluster


@pytest.fixture
def servers(cluster):
    return [node.addresses["memcached"] for node in cluster.nodes]


def test_pymemcache_works_through_every_node(servers, python):
    run(python, CLIENTS / "pymemcache_doors.py", *servers)


def test_every_node_passes_memccapable(servers, install):
    install.debian("libmemcached-tools")

    for server in servers:
        host, port = server.split(":")
        run("memccapable", "-h", host, "-p", port, "-t", 30)
        run("memcping", f"--servers={server}")


def test_binary_clients_work_with_and_without_sasl(cluster, servers, python, install):
    install.debian("libsasl2-modules", "php-cli", "php-memcached", "ruby-dalli")
    variables = {"NODE_PATH": install.node("memjs") / "node_modules"}
    clients = {"sessions.php": "php", "dalli_client.rb": "ruby", "memjs_client.cjs": "node", "bmemcached_client.py": python}

    def run_clients(variables):
        for script, interpreter in clients.items():
            run(interpreter, CLIENTS / script, *servers, variables=variables, timeout=CLIENT_TIMEOUT_SECONDS)

    run_clients(variables)

    cli = cluster.cli
    subprocess.run([cli.program, "user", "passwd", "default"], input=f"{PASSWORD}\n", text=True, env=cli.environment, check=True)

    # Dalli and memjs read these variables themselves.
    run_clients(variables | {"MEMCACHE_USERNAME": "default", "MEMCACHE_PASSWORD": PASSWORD})
