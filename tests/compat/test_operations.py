"""Applies random operator actions to Redis and to dcache. The model and the actions are in operations/."""

import sys

import pytest
from programs import COMPAT, run

# The mount namespace holds the disk that the test fills. The network namespace keeps the servers' ports private.
# A process cannot leave a user namespace, so the sequences run in a child.
ISOLATED = ["unshare", "--map-root-user", "--mount", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]


@pytest.mark.ci
def test_operator_actions_keep_redis_promises(dcache, reference_server, pytestconfig):
    arguments = [dcache, "--reference", reference_server, "--sequences", pytestconfig.getoption("sequences")]
    if (seed := pytestconfig.getoption("seed")) is not None:
        arguments += ["--seed", seed]
    if pytestconfig.getoption("keep_going"):
        arguments.append("--keep-going")

    run(*ISOLATED, sys.executable, COMPAT / "operations/drive.py", *arguments)
