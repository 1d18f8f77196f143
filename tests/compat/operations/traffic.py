"""The actions that write keys and wait for the reply. A write is applied whole, or is refused for a reason that Redis has too."""

import keyspace
import writes
from deployment import TINY_MEMORY
from server import wait_until
from writes import Write


def write_keys(deployment, rng, count=None):
    for _ in range(count or rng.randint(1, 12)):
        is_large = rng.random() < (0.2 if deployment.disk.is_full else 0.02)
        send(deployment, writes.large_write(rng) if is_large else writes.random_write(rng))


def expire_key(deployment, rng):
    key = writes.random_key(rng)
    if send(deployment, Write(writes.random_database(rng), [["PEXPIRE", key, 1]])):
        wait_until(lambda: deployment.client.call("EXISTS", key) == 0, f"{key} to expire")


def flush(deployment, rng):
    name = rng.choice(["FLUSHDB", "FLUSHDB", "FLUSHALL"])
    deployment.note(name)
    deployment.has_sent_flushall |= name == "FLUSHALL"

    is_applied = send(deployment, Write(writes.random_database(rng), [[name, rng.choice(["SYNC", "ASYNC"])]]))

    # With save points, FLUSHALL saves an empty dump before it replies.
    if is_applied and name == "FLUSHALL" and deployment.has_save_points and not deployment.disk.is_full:
        deployment.history.dump.advance(deployment.history.index)


def send(deployment, write):
    """Sends a write and records its outcome. Returns True if it was acknowledged."""
    history = deployment.history
    was_blocked = deployment.blocks_writes
    deployment.note("write", write)

    try:
        error = writes.first_error(deployment.client.pipeline(write.requests(), check=False))
    except ConnectionError:
        history.add(write.apply(history.latest))
        raise

    if error:
        handle_error(deployment, write, error)
        return False

    history.add(write.apply(history.latest))
    if deployment.logs_before_reply:
        history.log.advance(history.index)

    if was_blocked:
        deployment.observe()
        assert not deployment.blocks_writes, "a write was accepted after a failed save, despite stop-writes-on-bgsave-error"

    return True


def handle_error(deployment, write, error):
    # dcache saves FLUSHALL before it replies, even without a log.
    is_unsaved_flush = deployment.disk.is_full and write.commands[0][0] == "FLUSHALL"
    if str(error).startswith("TIMEOUT") and (deployment.log_may_fail or is_unsaved_flush):
        deployment.note("write with an unknown outcome", error)
        resolve_outcome(deployment, write)
        return

    if "OOM" in str(error) and deployment.settings["maxmemory"] == TINY_MEMORY:
        deployment.note("write refused with OOM")
        return

    was_blocked = deployment.blocks_writes
    info = deployment.observe()
    has_log_error = deployment.log_may_fail and info["aof_last_write_status"] != "ok"
    has_cause = was_blocked or deployment.blocks_writes or has_log_error

    assert "MISCONF" in str(error) and has_cause, f"a write failed without a cause in the settings or in INFO: {error}"
    deployment.note("write refused with MISCONF")


def resolve_outcome(deployment, write):
    """Finds out whether a write that dcache could not log was applied."""
    history = deployment.history
    before = history.latest
    history.add(write.apply(before))

    deployment.free_disk()
    if keyspace.read(deployment.client) == before:
        history.add(before)
