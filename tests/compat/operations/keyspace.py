"""A model of the keys: applies commands to a state, and reads a server's keys in the same form.

A state is a dict from (database, key) to `Entry`, and is never changed once it is built. A key's name starts with its type.
"""

from typing import Any, NamedTuple

DATABASES = (0, 1, 7)

# The expiry time of a key with a TTL of a few milliseconds. Such a key is gone before the next state is observed.
EXPIRES_SOON = -1


class Entry(NamedTuple):
    value: Any
    # Unix time in seconds, or None if the key has no TTL.
    expires_at: int | None = None


def pairs(words):
    return dict(zip(words[::2], words[1::2], strict=True))


# For each type, the command that reads a value and the conversion of its reply.
READERS = {
    "string": (["GET"], str),
    "counter": (["GET"], int),
    "list": (["LRANGE", 0, -1], tuple),
    "set": (["SMEMBERS"], frozenset),
    "hash": (["HGETALL"], pairs),
    "zset": (["ZRANGE", 0, -1, "WITHSCORES"], lambda reply: {member: float(score) for member, score in pairs(reply).items()}),
    "stream": (["XRANGE", "-", "+"], lambda reply: tuple((entry_id, *fields) for entry_id, fields in reply)),
}


def apply(state, database, commands):
    """Returns the state after one atomic group of commands."""
    model = Model(dict(state), database)
    for name, *arguments in commands:
        getattr(model, f"run_{name.lower()}")(*arguments)

    return {key: entry for key, entry in model.entries.items() if entry.expires_at != EXPIRES_SOON}


def read(client):
    """Returns the state of a server on which no write is in progress."""
    state = {}
    for database in DATABASES:
        _, keys = client.pipeline([["SELECT", database], ["KEYS", "*"]])

        requests = []
        for key in keys:
            name, *arguments = READERS[type_of(key)][0]
            requests += [[name, key, *arguments], ["PEXPIRETIME", key]]
        replies = client.pipeline(requests)

        for key, value, milliseconds in zip(keys, replies[::2], replies[1::2], strict=True):
            convert = READERS[type_of(key)][1]
            expires_at = None if milliseconds == -1 else round(milliseconds / 1000)
            state[database, key] = Entry(convert(value), expires_at)

    return state


def differing_keys(one, other):
    return sorted(key for key in one.keys() | other.keys() if one.get(key) != other.get(key))


def describe_difference(expected, actual):
    keys = differing_keys(expected, actual)
    lines = [f"{len(keys)} keys differ; expected {len(expected)} keys and found {len(actual)}"]
    for key in keys[:4]:
        lines.append(f"  {key}: expected {expected.get(key)!s:.200}, found {actual.get(key)!s:.200}")

    return "\n".join(lines)


def type_of(key):
    return key.partition(":")[0]


class Model:
    """The commands that `writes.py` generates, with only the options that it uses."""

    def __init__(self, entries, database):
        self.entries = entries
        self.database = database

    def get(self, key, default=None):
        return self.entries.get((self.database, key), Entry(default)).value

    def update(self, key, value):
        """Replaces a value and keeps its TTL. Deletes an empty collection."""
        old = self.entries.pop((self.database, key), Entry(None))
        if value or value == 0:
            self.entries[self.database, key] = Entry(value, old.expires_at)

    def set_expiry(self, key, expires_at):
        if (self.database, key) in self.entries:
            self.entries[self.database, key] = Entry(self.get(key), expires_at)

    def run_set(self, key, value, _pxat=None, milliseconds=None):
        self.entries[self.database, key] = Entry(value, milliseconds and milliseconds // 1000)

    def run_mset(self, *words):
        for key, value in pairs(words).items():
            self.run_set(key, value)

    def run_append(self, key, value):
        self.update(key, self.get(key, "") + value)

    def run_incrby(self, key, amount):
        self.update(key, self.get(key, 0) + amount)

    def run_rpush(self, key, *elements):
        self.update(key, self.get(key, ()) + elements)

    def run_lpop(self, key):
        self.update(key, self.get(key, ())[1:])

    def run_lmove(self, source, target, _left, _right):
        moved = self.get(source, ())[:1]
        self.run_lpop(source)
        self.run_rpush(target, *moved)

    def run_sadd(self, key, *members):
        self.update(key, self.get(key, frozenset()).union(members))

    def run_smove(self, source, target, member):
        if member in self.get(source, ()):
            self.update(source, self.get(source) - {member})
            self.run_sadd(target, member)

    def run_sunionstore(self, target, *sources):
        members = [member for source in sources for member in self.get(source, ())]
        self.run_del(target)
        self.run_sadd(target, *members)

    def run_hset(self, key, field, value):
        self.update(key, {**self.get(key, {}), field: value})

    def run_hdel(self, key, field):
        self.update(key, {name: value for name, value in self.get(key, {}).items() if name != field})

    def run_zincrby(self, key, amount, member):
        scores = self.get(key, {})
        self.update(key, {**scores, member: scores.get(member, 0) + amount})

    def run_zrem(self, key, member):
        self.run_hdel(key, member)

    def run_xadd(self, key, _maxlen, length, *entry):
        entries = (*self.get(key, ()), entry)
        self.update(key, entries[-length:])

    def run_del(self, *keys):
        for key in keys:
            self.entries.pop((self.database, key), None)

    def run_rename(self, source, target):
        self.entries[self.database, target] = self.entries.pop((self.database, source))

    def run_move(self, key, database):
        if (self.database, key) in self.entries and (database, key) not in self.entries:
            self.entries[database, key] = self.entries.pop((self.database, key))

    def run_copy(self, source, target, _replace):
        if (self.database, source) in self.entries:
            self.entries[self.database, target] = self.entries[self.database, source]

    def run_pexpireat(self, key, milliseconds):
        self.set_expiry(key, milliseconds // 1000)

    def run_pexpire(self, key, _milliseconds):
        self.set_expiry(key, EXPIRES_SOON)

    def run_persist(self, key):
        self.set_expiry(key, None)

    def run_flushdb(self, _mode):
        self.entries = {key: entry for key, entry in self.entries.items() if key[0] != self.database}

    def run_flushall(self, _mode):
        self.entries = {}
