"""The states that have existed, and the oldest of them to which Redis could return at a start.

The history spans restarts: each start appends the state that it loaded. Redis loads the append-only file if `appendonly` is
set and the dump otherwise, so each file has its own promise. A server may always keep more, that is, load a later state.
"""

from dataclasses import dataclass

import keyspace


@dataclass
class Promise:
    """The states that a start from one file may load."""

    # Index of the oldest allowed state. State 0 is empty, which is all that a missing file promises.
    oldest: int = 0
    # The state of a backup that has replaced the file.
    restored: dict | None = None

    def advance(self, index):
        if index >= self.oldest:
            self.oldest = index
            self.restored = None


class History:
    def __init__(self):
        self.states = [{}]
        self.dump = Promise()
        self.log = Promise()

    @property
    def latest(self):
        return self.states[-1]

    @property
    def index(self):
        return len(self.states) - 1

    def add(self, state):
        self.states.append(state)

    def replace_dump(self, state):
        """Records a restore. No earlier state is allowed in place of the backup."""
        self.dump = Promise(len(self.states), state)

        # Without an append-only file, a server may fall back to the dump.
        if self.log.oldest == 0:
            self.log.restored = state

    def check(self, state, promise, subject):
        """Fails unless `promise` allows `state`."""
        if state == promise.restored or state in self.states[promise.oldest :]:
            return

        if promise.oldest > self.index:
            difference = keyspace.describe_difference(promise.restored, state)
            raise AssertionError(f"{subject} is not the restored backup: {difference}")

        matches = [index for index, other in enumerate(self.states) if other == state]
        if matches:
            raise AssertionError(f"{subject} is state {matches[-1]}, but state {promise.oldest} or later was promised")

        nearest = min(self.states, key=lambda other: len(keyspace.differing_keys(other, state)))
        difference = keyspace.describe_difference(nearest, state)
        raise AssertionError(f"{subject} never existed. Compared with state {self.states.index(nearest)}, {difference}")

    def record_start(self, state, promise):
        """Checks the state that a start has loaded, and continues the history from it."""
        self.check(state, promise, "the data after the start")

        # A server that kept more than Redis promises need not keep the surplus at the next start.
        is_promised_state = state == promise.restored or [state] == self.states[promise.oldest : promise.oldest + 1]
        self.add(state)
        if is_promised_state:
            promise.advance(self.index)
