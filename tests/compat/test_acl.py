"""Runs Redis's own ACL suites, from Debian's source package, against one node and against a gateway of three nodes."""

import contextlib
import re
import shutil

import pytest
from dcache_support import Cluster, Node, Process
from dcache_support.ports import HOST

SUITES = ["acl", "acl-v2"]
MIN_PASS_PERCENT = 97
SUITE_TIMEOUT_SECONDS = 600.0


def test_redis_acl_suites_pass(dcache, node_variables, sources):
    passed = failed = 0

    for node_count in (1, 3):
        for suite in SUITES:
            with start_gateway(dcache, node_count, node_variables) as gateway:
                output = run_suite(sources, suite, gateway)

            successes = re.findall(r"(?m)^\[ok\]", output)
            failures = re.findall(r"(?m)^\[(?:err|exception)\].*\n?.*", output)
            assert successes, f"no test of {suite} passed:\n{output}"

            print(f"{suite}, {node_count} node(s): {len(successes)} passed, {len(failures)} failed", *failures, sep="\n")
            passed += len(successes)
            failed += len(failures)

    assert 100 * passed >= MIN_PASS_PERCENT * (passed + failed), f"{passed} passed, {failed} failed"


@pytest.fixture
def sources(install):
    """Redis's source tree, with the ACL suites adapted to an external server."""
    install.debian("tcl", "redis-tools")
    sources = install.debian_source("redis")

    # The suites look for these programs, but start none of them for an external server.
    for program in ("server", "cli", "benchmark", "check-aof", "check-rdb", "sentinel"):
        (sources / f"src/redis-{program}").symlink_to(shutil.which("redis-cli"))

    for suite in SUITES:
        path = sources / f"tests/unit/{suite}.tcl"
        path.write_text(expect_redis_7_2(without_file_tests(path.read_text())))

    return sources


def without_file_tests(suite):
    """Returns the first server block of a suite, enabled for an external server. The other tests need the server's ACL file."""
    blocks = re.split(r"(?m)^(?=set server_path|start_server )", suite)
    block = next(block for block in blocks if block.startswith("start_server {tags"))
    block = block.replace("external:skip", "")

    return re.sub(r"(?ms)^    test {ACL load non-existing.*?^    } {[^\n]*\n", "", block)


def expect_redis_7_2(suite):
    """Replaces the replies of Redis 7.0, which Debian ships, with those of 7.2."""
    suite = re.sub(r"\*NOPERM\*(key|channel)s\*", r"*NOPERM*\1*", suite)

    # Since 7.2, a denial names the user. `ACL DRYRUN` is compared exactly, and everything else with a pattern.
    suite = re.sub(r'"This user has no permissions([^"]*)"(\s*\[r ACL DRYRUN (\S+))', r'"User \3 has no permissions\1"\2', suite)
    suite = suite.replace("This user has no permissions", "*User * has no permissions")

    suite = suite.replace("on nopass resetchannels", "on nopass sanitize-payload resetchannels")
    return suite.replace("assert_equal {+@all} $cmdstr", "assert_equal {+@all +client|id} $cmdstr")


@contextlib.contextmanager
def start_gateway(dcache, node_count, variables):
    """Yields a standalone node, or the first node of a cluster."""
    if node_count == 1:
        with Node(dcache, "--debug-commands", memory="128MiB", variables=variables) as node:
            yield node
    else:
        with Cluster(dcache, node_count, flags=["--debug-commands"], memory="128MiB", variables=variables) as cluster:
            yield cluster.nodes[0]


def run_suite(sources, suite, gateway):
    """Returns the suite's output without colors."""
    command = [sources / "runtest", "--host", HOST, "--port", gateway.port, "--single", f"unit/{suite}", "--ignore-encoding"]

    with Process(command, directory=sources) as process:
        process.wait(SUITE_TIMEOUT_SECONDS)
        return re.sub(r"\x1b\[[0-9;]*m", "", process.log())
