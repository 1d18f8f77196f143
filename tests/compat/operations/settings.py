"""The actions that change settings, at run time and in the configuration file."""

from deployment import SETTINGS
from server import wait_until

# `appendonly` decides which file a start loads, so it changes most often.
NAMES = [*SETTINGS, "appendonly", "appendonly", "save"]


def change_at_run_time(deployment, rng):
    name = rng.choice(NAMES)
    value = rng.choice(SETTINGS[name])
    config_set(deployment, name, value)

    # Otherwise the next start undoes the change.
    if rng.random() < 0.6:
        set_in_file(deployment, name, value)


def edit_file(deployment, rng):
    for name in rng.sample(NAMES, 2):
        set_in_file(deployment, name, rng.choice(SETTINGS[name]))


def set_in_file(deployment, name, value):
    deployment.note("edit redis.conf", f"{name} {value!r}")
    deployment.file_settings[name] = value


def config_set(deployment, name, value):
    deployment.note(f"CONFIG SET {name}", repr(value))
    enables_log = (name, value) == ("appendonly", "yes") and not deployment.has_log

    # The model changes first, because `appendfsync always` can make Redis exit before it replies.
    deployment.settings[name] = value
    reply = deployment.client.call("CONFIG", "SET", name, value, check=False)

    if enables_log and deployment.disk.is_full:
        enable_log_on_full_disk(deployment, reply)
        return

    assert reply == "OK", f"CONFIG SET failed: {reply}"
    if enables_log:
        # The log holds nothing until its first rewrite has ended.
        status = deployment.wait_until_idle()["aof_last_bgrewrite_status"]
        assert status == "ok", "the first rewrite failed although the disk has space"

    deployment.observe()


def enable_log_on_full_disk(deployment, reply):
    """Turns the log off again if its first rewrite fails, because Redis then retries with pauses of minutes."""
    info = {}

    def has_failed():
        return info["aof_last_bgrewrite_status"] != "ok"

    def has_ended():
        info.update(deployment.server.info())
        return has_failed() or info["aof_rewrite_in_progress"] == info["aof_rewrite_scheduled"] == "0"

    if reply == "OK":
        wait_until(has_ended, "the first rewrite to end")
        if not has_failed():
            deployment.history.log.advance(deployment.history.index)
            return

    deployment.note("the log cannot be enabled")
    config_set(deployment, "appendonly", "no")
