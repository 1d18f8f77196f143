"""Starts the server, also from a restored backup, and checks the data that it loads."""

import shutil
from dataclasses import dataclass

import keyspace
from dumps import Backup
from history import Promise


@dataclass
class Restore:
    """A backup that has replaced the dump."""

    backup: Backup
    # The promise of the dump that was replaced.
    displaced: Promise
    # Whether the operator could have meant the server's own data even with `appendonly no`: the dump's content is
    # unchanged, or the server has run since without loading it.
    is_doubtful: bool


def restore_backup(deployment, rng):
    """Replaces the dump of a stopped server with one of its backups, or with that of another server."""
    path = deployment.dump_path
    is_foreign = rng.random() < 0.3 or not deployment.backups
    backup = deployment.dumps.create(rng) if is_foreign else rng.choice(deployment.backups)
    is_unchanged = path.exists() and path.read_bytes() == backup.content

    if deployment.disk.is_full:
        deployment.note("free the disk")
        deployment.disk.free()

    # `cp` keeps the inode, and `mv` replaces it.
    tool = rng.choice(["cp", "mv"])
    target = path if tool == "cp" else path.with_name("backup")
    target.write_bytes(backup.content)
    target.rename(path)

    origin = "another server" if is_foreign else f"state {deployment.history.states.index(backup.state)}"
    deployment.note("restore a backup", f"of {origin} with {tool}")
    deployment.pending_restore = Restore(backup, deployment.history.dump, is_unchanged)
    deployment.history.replace_dump(backup.state)


def start(deployment, rng):
    history = deployment.history
    deployment.note("start", deployment.file_settings)
    is_running = deployment.launch()

    # Redis cannot create a log on a full disk. A failed start must not cost any data.
    if not is_running and deployment.disk.is_full:
        deployment.note("start failed on a full disk")
        deployment.disk.free()
        is_running = deployment.launch()

    if not is_running and has_damaged_redis_log(deployment):
        deployment.note("Redis has damaged its log; remove it")
        shutil.rmtree(deployment.disk.path / "appendonlydir")
        history.log = Promise()
        is_running = deployment.launch()

    promise = history.log if deployment.has_log else history.dump
    if not is_running:
        promise = follow_refusal(deployment, rng)
        assert deployment.launch(), "the server does not start after one of its choices was followed"

    state = keyspace.read(deployment.client)
    if state != history.latest:
        deployment.note("start with an earlier state")
    history.record_start(state, promise)

    restore = deployment.pending_restore
    if restore and not deployment.has_log and state == restore.backup.state:
        deployment.note("start from a restored backup")
        deployment.pending_restore = None
    elif restore:
        restore.is_doubtful = True

    deployment.state_at_start = state
    deployment.is_dcache = "dcache_version" in deployment.server.info("server")

    # Redis saves an empty dump when it replays FLUSHALL from its log. dcache is held to the earlier promise.
    may_replay_flushall = deployment.has_log and deployment.has_sent_flushall
    if may_replay_flushall and deployment.has_save_points and not deployment.is_dcache:
        history.dump = Promise()

    deployment.users.record_load()
    deployment.users.check(deployment.server)


def has_damaged_redis_log(deployment):
    """Detects a fault of Redis and Valkey that dcache is not allowed to share.

    After a partial write to a full disk, they truncate the log. If a rewrite has opened the file, they resume at the old
    offset, which leaves a gap of zeros. The test writes no zero bytes itself.
    """
    if deployment.is_dcache:
        return False

    return any(b"\0" in path.read_bytes() for path in deployment.disk.path.glob("appendonlydir/*.incr.aof"))


def follow_refusal(deployment, rng):
    """Checks that a refusal to start is justified, and takes one of its two choices. Returns the resulting promise."""
    history = deployment.history
    restore = deployment.pending_restore
    path = deployment.dump_path

    is_replaced = restore and path.exists() and path.read_bytes() == restore.backup.content
    assert is_replaced, "the server does not start, although the dump has not been replaced"
    assert deployment.has_log or restore.is_doubtful, "the server does not start, although Redis would load the backup"

    message = "".join(deployment.server.output)
    directories = [directory for directory in deployment.disk.path.glob("dcache-*") if directory.name in message]
    assert deployment.server.process.returncode > 0, "a refusal to start must exit with an error code"
    assert path.name in message and directories, "the refusal does not name both the dump and the data directory"

    deployment.pending_restore = None
    if rng.random() < 0.5:
        deployment.note("start refused; remove the data directory")
        shutil.rmtree(directories[0])
        history.replace_dump(restore.backup.state)
        history.log = Promise()
        return history.dump

    deployment.note("start refused; remove the dump")
    path.unlink()
    history.dump = Promise()
    return history.log if deployment.has_log else restore.displaced
