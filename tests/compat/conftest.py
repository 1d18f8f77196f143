"""The options and fixtures that the suites share."""

import ctypes
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from dcache_support import Certificate
from programs import Installer

CLONE_NEWNET = 0x40000000

# The tests in this directory run inside their frameworks. test_adapters.py starts them.
collect_ignore = ["adapters"]


def pytest_addoption(parser):
    add = parser.getgroup("dcache").addoption
    add("--seed", type=int, help="differential (default: 7), live_import (random): use this seed; operations (1): start at it")
    add("--commands", type=int, default=20_000, help="differential: send this many commands per protocol version")
    add("--sequences", type=int, default=20, help="operations: run this many seeds")
    add("--keep-going", action="store_true", help="operations: continue after a seed fails")
    add("--crashes", type=int, default=10, help="crashes: kill nodes this many times")
    add("--jobs", type=int, default=300, help="queues: run this many jobs per library")
    add("--nodes", type=int, default=3, help="queues: start this many nodes")
    add("--server", action="append", help="use this Redis or Valkey server; can be repeated for rdb and live_import")
    add("--redis-conf", default="/etc/redis/redis.conf", help="drop_in: start the servers with this file")
    add("--postgres", action="append", help="postgres: test `system` (default), or this version from conda-forge; can be repeated")


def pytest_configure():
    # pytest tears down the fixtures after an interrupt, which stops the servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_generate_tests(metafunc):
    if "source_name" in metafunc.fixturenames:
        # The test IDs show whether Valkey was found.
        installed = ["redis-server", "valkey-server"] if shutil.which("valkey-server") else ["redis-server"]
        metafunc.parametrize("source_name", metafunc.config.getoption("server") or installed)


@pytest.fixture(scope="session")
def dcache():
    """The path of the binary under test."""
    return Path(os.environ["DCACHE"])


@pytest.fixture(scope="session")
def node_variables():
    """The dcache variables that nodes inherit from the caller."""
    return {name: value for name, value in os.environ.items() if name == "DCACHE_FORCE_COMPRESSION"}


@pytest.fixture(scope="session")
def install(tmp_path_factory):
    return Installer(tmp_path_factory.mktemp("packages"))


@pytest.fixture(scope="session")
def certificate(tmp_path_factory):
    return Certificate.create(tmp_path_factory.mktemp("tls"), key_type="rsa:2048")


@pytest.fixture(scope="session")
def reference_server(pytestconfig, install):
    """The Redis or Valkey program to compare with."""
    if servers := pytestconfig.getoption("server"):
        (server,) = servers
        return server

    install.debian("redis-server")
    return "redis-server"


@pytest.fixture
def source_program(source_name, install):
    """Each Redis or Valkey program to import from."""
    install.debian("redis-server", "redis-tools")
    return source_name


@pytest.fixture
def private_network():
    """Moves the test, and the threads and processes that it starts, to a network namespace with only loopback. Needs root."""
    libc = ctypes.CDLL(None, use_errno=True)

    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(CLONE_NEWNET) == 0, f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}"
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0
