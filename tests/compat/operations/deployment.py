"""One server with its files, its settings and its history, and the checks that follow every action."""

import time
from dataclasses import dataclass

import keyspace
from disk import Disk
from dumps import Dumps
from history import History
from server import Server, wait_until
from users import Users

PORT = 6379

# A `maxmemory` below the size of any data set.
TINY_MEMORY = "1024"

# The values of each setting, as CONFIG GET prints them. Repeated values are chosen more often.
SETTINGS = {
    "appendonly": ["yes", "no"],
    "appendfsync": ["always", "everysec", "no"],
    "save": ["", "3600 1", "900 1 300 10", "1 1"],
    "stop-writes-on-bgsave-error": ["yes", "yes", "no"],
    "maxmemory": ["0", "0", "0", str(64 << 20), str(64 << 20), str(1 << 30), TINY_MEMORY],
}

# Redis reads a coarse clock, which can lag behind that of the test.
CLOCK_SLACK_SECONDS = 0.1


@dataclass
class Observation:
    """The last save time that the server reported while no save was in progress, and the history's index then."""

    save_time: int
    index: int


class Deployment:
    def __init__(self, program, reference, home, events):
        self.program = program
        self.home = home
        self.events = events
        self.trace = []

        self.history = History()
        self.users = Users(home / "users.acl")
        self.dumps = Dumps(reference, home / "reference")
        self.disk = Disk(home / "data")
        self.dump_path = self.disk.path / "dump.rdb"
        self.backups = []
        # A backup that has replaced the dump, until a start loads it.
        self.pending_restore = None
        self.has_sent_flushall = False

        # The settings in the configuration file, and those of the running server.
        self.file_settings = {}
        self.settings = {}

        self.server = None
        self.is_dcache = False
        self.started_at = 0.0
        self.state_at_start = {}
        self.last_idle = None
        # Whether the last INFO showed a failed save that must stop writes.
        self.blocks_writes = False

    def close(self):
        if self.server:
            self.server.kill()
        self.disk.unmount()

    def note(self, event, detail=""):
        """Adds a line to the trace, and counts the event for the summary."""
        self.events[event] += 1
        self.trace.append(f"[state {self.history.index}] {event} {detail}".rstrip())

    @property
    def client(self):
        return self.server.client

    @property
    def has_log(self):
        return self.settings["appendonly"] == "yes"

    @property
    def has_save_points(self):
        return self.settings["save"] != ""

    @property
    def log_may_fail(self):
        return self.has_log and self.disk.is_full

    @property
    def may_exit(self):
        """Returns True in the case in which Redis exits because it cannot write its log."""
        return self.log_may_fail and self.settings["appendfsync"] == "always"

    @property
    def must_accept_writes(self):
        return not (self.disk.is_full or self.blocks_writes or self.settings["maxmemory"] == TINY_MEMORY)

    @property
    def logs_before_reply(self):
        """Returns True if an acknowledged write must survive `kill -9`."""
        if not self.has_log:
            return False
        if self.settings["appendfsync"] == "always":
            return True

        # Redis acknowledges the write that finds the disk full.
        if self.disk.is_full:
            return False

        # With `everysec`, Redis postpones writing while a sync is in progress. dcache promises not to.
        return self.is_dcache or self.settings["appendfsync"] == "no"

    def launch(self):
        """Starts the server from the configuration file. Returns False if it exits instead of serving."""
        directives = {
            "bind": "127.0.0.1",
            "port": PORT,
            "dir": f'"{self.disk.path}"',
            "dbfilename": self.dump_path.name,
            "aclfile": f'"{self.users.path}"',
            # Redis notices signals and finished saves at this rate.
            "hz": 200,
            **{name: value or '""' for name, value in self.file_settings.items()},
        }
        path = self.home / "redis.conf"
        path.write_text("".join(f"{name} {value}\n" for name, value in directives.items()))

        self.settings = dict(self.file_settings)
        self.started_at = time.time()
        self.last_idle = None
        self.server = Server(self.program, self.home, PORT, [path])

        return self.server.wait_until_loaded()

    def check(self):
        """Compares the running server with the model."""
        for name, expected in self.settings.items():
            actual = self.server.setting(name)
            assert actual == expected, f"CONFIG GET {name} returned {actual!r} instead of {expected!r}"

        state = keyspace.read(self.client)
        difference = keyspace.describe_difference(self.history.latest, state)
        assert state == self.history.latest, f"the running server has the wrong data: {difference}"

        if self.has_log and not self.disk.is_full:
            self.wait_for_log()
            self.history.log.advance(self.history.index)

        self.observe()

    def observe(self):
        """Returns INFO persistence. Any save that it reports becomes a promise, which the next start checks."""
        before = self.client.call("LASTSAVE")
        info = self.server.info()
        after = self.client.call("LASTSAVE")

        save_time = int(info["rdb_last_save_time"])
        assert before <= save_time <= after, f"rdb_last_save_time is {save_time}, but LASTSAVE is {after}"
        assert after <= time.time(), f"LASTSAVE is {after}, which is in the future"
        assert before >= int(self.started_at - CLOCK_SLACK_SECONDS), f"LASTSAVE is {before}, which is before the start"
        assert info["aof_enabled"] == str(int(self.has_log)), f"aof_enabled is {info['aof_enabled']}"

        # A save that has ended since the server was last idle cannot hold an earlier state.
        if self.last_idle and save_time != self.last_idle.save_time:
            self.history.dump.advance(self.last_idle.index)
        if info["rdb_bgsave_in_progress"] == "0":
            self.last_idle = Observation(save_time, self.history.index)

        # The count starts at 0 even if the keys came from the log and are not in the dump.
        if info["rdb_changes_since_last_save"] == "0" and self.history.latest != self.state_at_start:
            self.history.dump.advance(self.history.index)

        stops_on_error = self.has_save_points and self.settings["stop-writes-on-bgsave-error"] == "yes"
        self.blocks_writes = stops_on_error and info["rdb_last_bgsave_status"] != "ok"

        return info

    def wait_for_log(self):
        def is_written():
            info = self.server.info()
            return info["aof_last_write_status"] == "ok" and info.get("aof_buffer_length", "0") == "0"

        wait_until(is_written, "the log to be written")

    def wait_until_idle(self):
        """Waits until no save or rewrite is in progress, and returns INFO persistence."""
        info = {}

        def is_idle():
            info.update(self.server.info())
            if "1" in (info["rdb_bgsave_in_progress"], info["aof_rewrite_in_progress"]):
                return False

            # The retry of a failed rewrite stays scheduled until the disk has room.
            awaits_room = self.disk.is_full and info["aof_last_bgrewrite_status"] == "err"
            return info["aof_rewrite_scheduled"] == "0" or awaits_room

        wait_until(is_idle, "background saves and rewrites to end")
        return info

    def free_disk(self):
        """Frees the disk, and waits until the running server has recovered."""
        self.note("free the disk")
        self.disk.free()

        self.wait_until_idle()
        if self.has_log:
            self.wait_for_log()
