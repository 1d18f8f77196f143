"""Stops the server in each of the usual ways, often with writes in flight, and records what the stop promises."""

import contextlib
import signal

import writes
from dcache_support import poll
from history import Promise

METHODS = ["kill -9"] * 4 + ["SIGTERM", "SIGTERM", "SHUTDOWN", "SHUTDOWN SAVE", "SHUTDOWN NOSAVE"]

# Only its log shows that Redis has given up a shutdown. Any other server is assumed to have done so after the timeout.
REFUSAL_TEXT = "errors trying to shut down"
REFUSAL_TIMEOUT_SECONDS = 1


def stop(deployment, rng, method=None):
    method = method or rng.choice(METHODS)
    burst = Burst(deployment)
    if rng.random() < 0.6 and deployment.must_accept_writes:
        burst.send(rng)

    deployment.note(method)
    if method != "kill -9" and not shut_down(deployment, method):
        method = handle_refusal(deployment, rng, method)

    if method == "kill -9":
        deployment.server.kill()
        burst.record(allows_errors=False)
        return

    code = deployment.server.wait_for_exit()
    assert code == 0 or deployment.disk.is_full, f"the exit code is {code}"

    acknowledged = burst.record(allows_errors=True)
    record_shutdown(deployment, method, acknowledged)


def shut_down(deployment, method):
    """Requests a graceful stop. Returns False if the server keeps running."""
    server = deployment.server

    if method == "SIGTERM":
        seen_lines = len(server.output)
        server.process.send_signal(signal.SIGTERM)
        if not deployment.disk.is_full:
            return True

        def has_refused():
            return REFUSAL_TEXT in "".join(server.output[seen_lines:]).lower()

        poll(lambda: server.has_exited() or has_refused(), REFUSAL_TIMEOUT_SECONDS)
        return server.has_exited()

    try:
        reply = server.client.call(*method.split(), check=False)
    except ConnectionError:
        return True

    assert deployment.disk.is_full, f"{method} failed although the disk has space: {reply}"
    return False


def handle_refusal(deployment, rng, method):
    """Acts as an impatient supervisor or as a careful operator. Returns the method that stops the server."""
    deployment.note("shutdown refused")
    if rng.random() < 0.5:
        deployment.note("kill -9")
        return "kill -9"

    deployment.note("free the disk")
    deployment.disk.free()

    deployment.note(method)
    shut_down(deployment, method)

    return method


def record_shutdown(deployment, method, acknowledged):
    history = deployment.history
    if deployment.has_log and not deployment.disk.is_full:
        history.log.advance(acknowledged)

    # Redis keeps running if this save fails, so an exit promises the keys even on a full disk.
    if method == "SHUTDOWN SAVE" or (deployment.has_save_points and method != "SHUTDOWN NOSAVE"):
        history.dump.advance(acknowledged)

    if method == "SHUTDOWN SAVE":
        backup = deployment.dumps.load(deployment.dump_path)
        history.check(backup.state, Promise(acknowledged), "the dump of SHUTDOWN SAVE")
        deployment.backups.append(backup)


class Burst:
    """Writes in flight during a stop. They share one connection, so the server applies a prefix of them."""

    def __init__(self, deployment):
        self.deployment = deployment
        self.connection = None
        self.writes = []
        # For each write that has a complete reply, its error or None.
        self.errors = []

    def send(self, rng):
        deployment = self.deployment
        self.connection = deployment.server.connect()
        self.writes = [writes.random_write(rng) for _ in range(rng.randint(5, 30))]
        background_command = rng.choice([None, None, "BGSAVE", "BGREWRITEAOF"])

        for write in self.writes:
            deployment.note("write in flight", write)

        # The reply does not matter, because the stop may interrupt the save.
        if background_command:
            deployment.note(f"{background_command} in flight")
            deployment.client.call(background_command, check=False)

        for write in self.writes:
            for request in write.requests():
                self.connection.send(*request)

        self.receive(rng.randrange(len(self.writes) // 2))

    def receive(self, count):
        for write in self.writes[len(self.errors) : count]:
            replies = [self.connection.read() for _ in write.requests()]
            self.errors.append(writes.first_error(replies))

    def record(self, allows_errors):
        """Adds the possible states to the history, after the exit. Returns the index of the last acknowledged one."""
        deployment = self.deployment
        history = deployment.history

        with contextlib.suppress(ConnectionError):
            self.receive(len(self.writes))
        assert allows_errors or not any(self.errors), f"a write failed: {writes.first_error(self.errors)}"

        # Errors at the end come from the shutdown, and leave the outcome open. Earlier ones are refusals.
        while self.errors and self.errors[-1]:
            self.errors.pop()

        for write, error in zip(self.writes, self.errors, strict=False):
            if not error:
                history.add(write.apply(history.latest))

        acknowledged = history.index
        if self.errors and deployment.logs_before_reply:
            history.log.advance(acknowledged)

        unacknowledged = self.writes[len(self.errors) :]
        for write in unacknowledged:
            history.add(write.apply(history.latest))
        if unacknowledged:
            deployment.note("stop with unacknowledged writes", f"after state {acknowledged}")

        return acknowledged
