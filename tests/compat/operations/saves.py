"""The actions that save keys: SAVE, BGSAVE, BGREWRITEAOF and save points. They may fail only on a full disk."""

import time
from pathlib import Path

import settings
import traffic
from dcache_support import ReplyError
from deployment import CLOCK_SLACK_SECONDS
from history import Promise
from server import wait_until


def save(deployment, _rng):
    deployment.note("SAVE")
    attempt = SaveAttempt(deployment)
    reply = call_when_idle(deployment, "SAVE")

    attempt.check(reply if isinstance(reply, ReplyError) else None)


def background_save(deployment, rng):
    """Follows the usual backup job, while clients write."""
    deployment.note("BGSAVE")
    attempt = SaveAttempt(deployment)
    reply = call_when_idle(deployment, "BGSAVE")
    if isinstance(reply, ReplyError):
        attempt.check(reply)
        return

    if rng.random() < 0.6:
        traffic.write_keys(deployment, rng)

    status = deployment.wait_until_idle()["rdb_last_bgsave_status"]
    attempt.check(None if status == "ok" else f"rdb_last_bgsave_status:{status}")


def rewrite_log(deployment, rng):
    deployment.note("BGREWRITEAOF")
    index = deployment.history.index
    was_full = deployment.disk.is_full

    deployment.wait_until_idle()
    reply = deployment.client.call("BGREWRITEAOF", check=False)
    if isinstance(reply, ReplyError):
        # Redis writes the file even with `appendonly no`. A refusal in that case is not a false success.
        assert was_full or not deployment.has_log, f"BGREWRITEAOF failed: {reply}"
        deployment.note("rewrite failed", reply)
        return

    if rng.random() < 0.6:
        traffic.write_keys(deployment, rng)

    if deployment.wait_until_idle()["aof_last_bgrewrite_status"] == "ok":
        deployment.history.log.advance(index)
    else:
        assert was_full, "the rewrite failed although the disk has space"
        deployment.note("rewrite failed")


def reach_save_point(deployment, rng):
    # After a failed save, Redis waits five seconds before it honours a save point.
    if deployment.disk.is_full or deployment.observe()["rdb_last_bgsave_status"] != "ok":
        return

    settings.config_set(deployment, "save", "1 1")
    traffic.write_keys(deployment, rng)

    deployment.note("wait for a save point")
    wait_until(lambda: deployment.observe()["rdb_changes_since_last_save"] == "0", "the save point")


def call_when_idle(deployment, command):
    """Sends a command, and repeats it if a save point has just started a save."""
    replies = []

    def is_accepted():
        deployment.wait_until_idle()
        replies.append(deployment.client.call(command, check=False))
        return "already in progress" not in str(replies[-1])

    wait_until(is_accepted, f"{command} to be accepted")
    return replies[-1]


class SaveAttempt:
    """The situation before a save, with which its outcome is compared."""

    def __init__(self, deployment):
        self.deployment = deployment
        self.path = Path(deployment.server.setting("dir"), deployment.server.setting("dbfilename"))

        deployment.wait_until_idle()
        self.began_at = time.time()
        self.index = deployment.history.index
        self.was_full = deployment.disk.is_full
        self.old_content = self.content()
        self.old_save_time = deployment.client.call("LASTSAVE")

    def content(self):
        return self.path.read_bytes() if self.path.exists() else None

    def check(self, error):
        if error:
            self.check_failure(error)
        else:
            self.check_success()

    def check_success(self):
        deployment = self.deployment
        history = deployment.history

        backup = deployment.dumps.load(self.path)
        history.check(backup.state, Promise(self.index), "the dump of a successful save")
        history.dump.advance(history.states.index(backup.state, self.index))
        deployment.backups.append(backup)

        info = deployment.observe()
        assert int(info["rdb_last_save_time"]) >= int(self.began_at - CLOCK_SLACK_SECONDS), "the save did not update LASTSAVE"
        assert self.was_full or info["rdb_last_bgsave_status"] == "ok", "the save did not reset rdb_last_bgsave_status"

        changes = info["rdb_changes_since_last_save"]
        assert changes == "0" or history.index > self.index, f"rdb_changes_since_last_save is {changes} after a save"

    def check_failure(self, error):
        deployment = self.deployment
        assert self.was_full, f"the save failed although the disk has space: {error}"
        deployment.note("save failed", error)

        # A save point can succeed at any time, if a deleted file has left enough space.
        if deployment.settings["save"] != "1 1":
            assert self.content() == self.old_content, "a failed save changed the dump"
            assert deployment.client.call("LASTSAVE") == self.old_save_time, "a failed save changed LASTSAVE"
