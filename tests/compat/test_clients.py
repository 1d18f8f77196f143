"""Real clients run basic commands on the cluster port and on a gateway, with and without TLS.

The programs in clients/ take both addresses. They use TLS if `TLS_CA` names the CA certificate.
"""

import os
import sys

import pytest
from dcache_support import Cluster
from programs import COMPAT, ROOT, run

CLIENTS = COMPAT / "clients"

CI = pytest.mark.ci
FULL = pytest.mark.full


@pytest.fixture(scope="module")
def unencrypted_cluster(dcache, node_variables):
    with Cluster(dcache, memory="512MiB", variables=node_variables) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def tls_cluster(dcache, node_variables, certificate):
    with Cluster(dcache, variables=node_variables, certificate=certificate, listeners=["memcached"]) as cluster:
        yield cluster


@pytest.mark.parametrize(
    "client",
    [
        pytest.param("redis-py", marks=CI),
        pytest.param("ioredis", marks=CI),
        pytest.param("redis-tools", marks=CI),
        pytest.param("recorded", marks=CI),
        pytest.param("valkey-py", marks=FULL),
        pytest.param("glide", marks=FULL),
        pytest.param("node-redis", marks=FULL),
        pytest.param("hiredis", marks=FULL),
        pytest.param("ruby", marks=FULL),
        pytest.param("php", marks=FULL),
        pytest.param("rust", marks=FULL),
        # CI leaves this out because Go's toolchain is a large package.
        "go",
    ],
)
def test_client_reads_what_it_wrote(client, unencrypted_cluster, install, tmp_path):
    command = prepare(client, install, tmp_path)
    extra_arguments = ["valkey"] if client == "valkey-py" else []

    run_client(unencrypted_cluster, [*command, *addresses(unencrypted_cluster), *extra_arguments])


@pytest.mark.parametrize(
    "client",
    [
        pytest.param("redis-py", marks=CI),
        pytest.param("redis-tools", marks=CI),
        pytest.param("ioredis", marks=FULL),
        pytest.param("node-redis", marks=FULL),
        pytest.param("hiredis-tls", marks=FULL),
        pytest.param("ruby", marks=FULL),
        pytest.param("php", marks=FULL),
        pytest.param("rust", marks=FULL),
        pytest.param("recorded", marks=FULL),
    ],
)
def test_client_works_over_tls(client, tls_cluster, install, tmp_path):
    run_client(tls_cluster, [*prepare(client, install, tmp_path), *addresses(tls_cluster)])


@FULL
def test_pymemcache_works_over_tls(tls_cluster, install):
    servers = [node.addresses["memcached"] for node in tls_cluster.nodes]
    run_client(tls_cluster, [install.python("pymemcache"), COMPAT / "memcached/pymemcache_doors.py", *servers])


def addresses(cluster):
    node = cluster.nodes[0]
    return [node.addresses["listen"], node.address]


def run_client(cluster, command):
    variables = {}
    if cluster.certificate:
        variables = {"TLS_CA": cluster.certificate.ca, "NODE_EXTRA_CA_CERTS": cluster.certificate.ca}

    try:
        run(*command, variables=variables)
    finally:
        # The next client counts the keys.
        assert cluster.nodes[0].call("FLUSHALL") == b"OK"


def prepare(client, install, directory):
    """Installs a client, builds its program in `directory` if necessary, and returns the command."""
    program = directory / "client"

    match client:
        case "redis-py":
            return [install.python("redis"), CLIENTS / "redis_py.py"]
        case "valkey-py":
            return [install.python("valkey"), CLIENTS / "redis_py.py"]
        case "glide":
            return [install.python("valkey-glide"), CLIENTS / "valkey_glide.py"]
        case "recorded":
            return [sys.executable, CLIENTS / "recorded_clients.py"]
        case "node-redis":
            return ["node", install.node("redis", scripts=CLIENTS) / "node_redis.mjs"]
        case "ioredis":
            return ["node", install.node("ioredis", scripts=CLIENTS) / "ioredis.mjs"]
        case "redis-tools":
            install.debian("redis-tools")
            return [CLIENTS / "redis_tools.sh"]
        case "ruby":
            install.debian("ruby", "ruby-redis")
            return ["ruby", CLIENTS / "ruby_redis.rb"]
        case "php":
            install.debian("php-cli", "php-redis", "php-predis")
            return ["php", CLIENTS / "php_clients.php"]
        case "hiredis":
            install.debian("gcc", "libc6-dev", "libhiredis-dev")
            run("gcc", "-O1", "-Wall", "-Wextra", "-Werror", "-o", program, CLIENTS / "hiredis.c", "-lhiredis")
            return [program]
        case "hiredis-tls":
            # Debian's hiredis is built without TLS. The official Python binding includes the library's sources.
            install.debian("libssl-dev")
            vendor = install.python_source("hiredis") / "vendor"
            sources = [vendor / f"hiredis/{name}.c" for name in ("alloc", "async", "hiredis", "net", "read", "sds", "ssl")]
            run("cc", "-DWITH_TLS", f"-I{vendor}", "-o", program, CLIENTS / "hiredis.c", *sources, "-lssl", "-lcrypto")
            return [program]
        case "go":
            install.debian("golang-go", "golang-github-gomodule-redigo-dev", "golang-github-mna-redisc-dev")
            variables = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": directory / "cache"}
            run("go", "build", "-o", program, ".", cwd=CLIENTS / "go", variables=variables)
            return [program]
        case "rust":
            # Cargo writes its lock file next to the manifest, so a fresh copy gets the latest releases.
            run("cp", "-r", CLIENTS / "rust", directory)
            target = os.environ.get("CLIENTS_TARGET_DIR", ROOT / "target/clients")
            manifest = directory / "rust/Cargo.toml"
            return ["cargo", "run", "--quiet", "--manifest-path", manifest, "--target-dir", target, "--example", "clients", "--"]
        case _:
            raise ValueError(f"unknown client {client}")
