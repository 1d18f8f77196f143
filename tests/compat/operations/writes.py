"""Generates random writes. Each is atomic and valid in every state, so a seed gives the same writes on every server."""

import itertools
import json
import time
from dataclasses import dataclass

import keyspace
from dcache_support import ReplyError

KEYS_PER_TYPE = 4
DAY_SECONDS = 86_400

# Larger than a page, so that appending the value to a file fails on a full disk.
LARGE_VALUE_BYTES = 6000

# The loop widens the window in which a crash or a snapshot could split the script.
SCRIPT = """
for _, command in ipairs(cjson.decode(ARGV[1])) do
  redis.call(unpack(command))
  for _ = 1, 20000 do end
end
"""

# Stream IDs must increase across restarts and restores.
stream_ids = itertools.count(1)


@dataclass
class Write:
    database: int
    commands: list
    # "command", "transaction" or "script".
    form: str = "command"

    def __str__(self):
        commands = "; ".join(" ".join(f"{word!s:.20}" for word in command) for command in self.commands)
        return f"{self.form} in database {self.database}: {commands}"

    def requests(self):
        select = ["SELECT", self.database]
        if self.form == "command":
            return [select, *self.commands]
        if self.form == "transaction":
            return [select, ["MULTI"], *self.commands, ["EXEC"]]

        commands = [[str(word) for word in command] for command in self.commands]
        keys = sorted({word for command in commands for word in command if ":" in word})
        return [select, ["EVAL", SCRIPT, len(keys), *keys, json.dumps(commands)]]

    def apply(self, state):
        return keyspace.apply(state, self.database, self.commands)


def first_error(reply):
    """Returns the first error in a reply or in a nested list of replies, or None."""
    if isinstance(reply, list):
        return next(filter(None, map(first_error, reply)), None)

    return reply if isinstance(reply, ReplyError) else None


def random_write(rng):
    database = random_database(rng)
    form = rng.choice(["command", "command", "transaction", "script"])

    if form != "command":
        groups = [random_group(rng) for _ in range(rng.randint(1, 3))]
        return Write(database, list(itertools.chain(*groups)), form)

    if rng.random() < 0.08:
        target = rng.choice([other for other in keyspace.DATABASES if other != database])
        return Write(database, [["MOVE", random_key(rng), target]])

    return Write(database, [random_command(rng)])


def large_write(rng):
    value = rng.randbytes(LARGE_VALUE_BYTES // 2).hex()
    return Write(random_database(rng), [["SET", random_key(rng, "string"), value]])


def random_database(rng):
    return rng.choice([0, *keyspace.DATABASES])


def random_key(rng, key_type=None):
    return two_keys(rng, key_type)[0]


def two_keys(rng, key_type=None):
    key_type = key_type or rng.choice(list(keyspace.READERS))
    return [f"{key_type}:{index}" for index in rng.sample(range(KEYS_PER_TYPE), 2)]


def random_command(rng):
    value = f"v{rng.randrange(10**6)}"
    member = f"m{rng.randrange(5)}"
    expires_at = (int(time.time()) // DAY_SECONDS + rng.randint(2, 30)) * DAY_SECONDS * 1000
    string, other_string = two_keys(rng, "string")

    return rng.choice([
        ["SET", string, value],
        ["SET", string, value, "PXAT", expires_at],
        ["MSET", string, value, other_string, value],
        ["APPEND", string, value],
        ["INCRBY", random_key(rng, "counter"), rng.randint(1, 99)],
        ["RPUSH", random_key(rng, "list"), value, member],
        ["LPOP", random_key(rng, "list")],
        ["LMOVE", *two_keys(rng, "list"), "LEFT", "RIGHT"],
        ["SADD", random_key(rng, "set"), member, value],
        ["SMOVE", *two_keys(rng, "set"), member],
        ["SUNIONSTORE", random_key(rng, "set"), *two_keys(rng, "set")],
        ["HSET", random_key(rng, "hash"), member, value],
        ["HDEL", random_key(rng, "hash"), member],
        ["ZINCRBY", random_key(rng, "zset"), rng.randint(1, 99) / 2, member],
        ["ZREM", random_key(rng, "zset"), member],
        ["XADD", random_key(rng, "stream"), "MAXLEN", 5, f"{next(stream_ids)}-0", member, value],
        ["DEL", random_key(rng), random_key(rng)],
        ["COPY", *two_keys(rng), "REPLACE"],
        ["PEXPIREAT", random_key(rng), expires_at],
        ["PERSIST", random_key(rng)],
    ])


def random_group(rng):
    """Returns commands for a transaction or a script. Most groups move something from one key to another."""
    job = f"j{rng.randrange(10**6)}"
    amount = rng.randint(1, 99)
    payer, payee = two_keys(rng, "counter")
    source, target = two_keys(rng, "list")
    pending, done = two_keys(rng, "set")

    return rng.choice([
        [["INCRBY", payer, -amount], ["INCRBY", payee, amount]],
        [["HSET", random_key(rng, "hash"), job, "data"], ["RPUSH", source, job]],
        [["RPUSH", source, job], ["LMOVE", source, target, "LEFT", "RIGHT"]],
        [["SADD", pending, job], ["SMOVE", pending, done, job]],
        [["RPUSH", source, job], ["RENAME", source, target]],
        # The first TTL has passed when the log is replayed, but the key must survive.
        [["PEXPIRE", source, 200], ["RPUSH", source, job], ["PERSIST", source]],
        [random_command(rng), random_command(rng)],
        [random_command(rng), random_command(rng)],
    ])
