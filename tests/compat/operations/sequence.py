"""Chooses and runs the actions of one seed."""

import random

import saves
import settings
import starts
import stops
import traffic
import users
from deployment import SETTINGS

ACTIONS_PER_SEQUENCE = 20


def run(deployment, seed):
    """Raises an exception at the first check that fails."""
    rng = random.Random(seed)
    deployment.file_settings = {name: rng.choice(values) for name, values in SETTINGS.items()}
    deployment.dump_path = deployment.dump_path.with_name(rng.choice(["dump.rdb", "keys.rdb"]))

    actions = [first_start, *choose_actions(rng), crash]
    for step, action in enumerate(actions):
        # Each action has its own generator, so that a difference in timing does not change the later actions.
        perform(deployment, action, random.Random(f"{seed}/{step}"))


def choose_actions(rng):
    weights = {
        traffic.write_keys: 24,
        traffic.expire_key: 2,
        traffic.flush: 4,
        saves.save: 4,
        saves.background_save: 9,
        saves.rewrite_log: 5,
        saves.reach_save_point: 0.6,
        settings.change_at_run_time: 12,
        users.load_edited_file: 3,
        users.load_invalid_file: 1,
        restart: 12,
        restart_with_changed_files: 5,
        restart_from_backup: 5,
        toggle_full_disk: 7,
    }
    return rng.choices(list(weights), list(weights.values()), k=ACTIONS_PER_SEQUENCE)


def perform(deployment, action, rng):
    try:
        action(deployment, rng)
        deployment.check()
    except ConnectionError:
        assert deployment.may_exit, "the server closed the connection"
        deployment.server.wait_for_exit()
        deployment.note("exit because the log cannot be written")

        deployment.disk.free()
        starts.start(deployment, rng)
        deployment.check()


def first_start(deployment, rng):
    if rng.random() < 0.2:
        starts.restore_backup(deployment, rng)
    starts.start(deployment, rng)

    deployment.check()
    traffic.write_keys(deployment, rng, count=20)


def crash(deployment, rng):
    stops.stop(deployment, rng, "kill -9")
    starts.start(deployment, rng)


def restart(deployment, rng):
    stops.stop(deployment, rng)
    starts.start(deployment, rng)


def restart_with_changed_files(deployment, rng):
    stops.stop(deployment, rng)

    settings.edit_file(deployment, rng)
    if rng.random() < 0.3:
        users.edit_file(deployment, rng)

    starts.start(deployment, rng)


def restart_from_backup(deployment, rng):
    stops.stop(deployment, rng)

    # Redis ignores the dump unless the operator remembers to turn the log off.
    starts.restore_backup(deployment, rng)
    if rng.random() < 0.4:
        settings.set_in_file(deployment, "appendonly", "no")

    starts.start(deployment, rng)


def toggle_full_disk(deployment, rng):
    if deployment.disk.is_full:
        deployment.free_disk()
        return

    deployment.note("fill the disk")
    deployment.disk.fill()
    traffic.write_keys(deployment, rng)
