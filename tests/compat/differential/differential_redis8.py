#!/usr/bin/env python3
"""Sends random requests with the commands and options of Redis 8 to Redis 8.8 and to dcache.

Compares every reply, the keyspace events of each key, and COMMAND INFO. Only idle times, and the order of claimed
entries that depends on them, may differ. Both servers are flushed.
"""

import random
import sys
from collections import defaultdict

import sides
from sides import Server

INTEGERS = ["0", "1", "-1", "5", "-7", "20", "9223372036854775807", "-9223372036854775808"]
NUMBERS = INTEGERS * 3 + ["0.1", "-2.5", "1e20", "1e4932", "-1e4932", "inf", "-inf", "x", ""]
# Lengths for each of XXH3's code paths.
VALUES = ["hello"] * 8 + INTEGERS + ["1.5", "inf"] + ["v" * length for length in (0, 12, 100, 200, 2000)]
DIGESTS = ["9555e8555c62dcfd", "9555E8555C62DCFD", "z" * 16]


class Generator(random.Random):
    """A source of requests, most of which are valid."""

    last_id = 0

    def pick(self, *choices):
        return self.choice(choices)

    def key(self, kind):
        return f"{sides.PREFIX}{kind if self.random() < 0.99 else self.pick('s', 'x')}{self.randrange(5)}"

    def options(self, *options):
        """Returns some of the options in random order, occasionally with a repeated or incomplete one."""
        chosen = [option for option in options if self.random() < 0.5]
        if self.random() < 0.08:
            chosen.append(self.pick(*options, ["nx"], ["persist"], ["acked"], ["exat"]))
        self.shuffle(chosen)
        return [word for option in chosen for word in option]

    def expiry(self, other):
        seconds = 4_000_000_000 + self.randrange(9)
        return self.choice([["exat", seconds], ["PXAT", seconds * 1000], [other]] * 5 + [["ex", 0], ["px", "x"]])

    def strings(self):
        key, value, condition = self.key("s"), self.choice(VALUES), [self.pick("nx", "XX")]
        comparison = self.pick(
            [self.pick("ifeq", "IFNE"), self.choice(VALUES)], [self.pick("ifdeq", "ifdne"), self.choice(DIGESTS)]
        )
        count = self.randint(1, 3)
        pairs = [word for _ in range(count) for word in (self.key("s"), self.choice(VALUES))]
        numbers = [[name, self.choice(NUMBERS)] for name in (self.pick("byint", "byfloat"), "lbound", "ubound")]
        expiry = self.pick(self.expiry("persist"), self.expiry("persist") + ["enx"], ["pxat", 1])
        increx = ["increx", key, *self.options(*numbers, ["saturate"], expiry)]
        request = self.pick(
            ["set", key, value, *self.options(comparison, condition, ["get"], self.expiry("keepttl"))],
            ["set", key, value, *self.pick(comparison, ["ifdeq", "short"])],
            ["delex", key, *self.options(self.pick(comparison, comparison, ["ifdne", "short"], ["if", 1]))],
            ["msetex", self.pick(*[count] * 20, 0, 9, "x"), *pairs, *self.options(condition, self.expiry("keepttl"))],
            *[increx] * 3,
        )
        return [request, [self.pick("get", "digest"), key], ["pexpiretime", key]]

    def streams(self):
        key, group = self.key("x"), self.pick("g", "h")
        self.last_id += self.random() < 0.03
        ids = [f"{max(self.last_id - self.randrange(3), 0)}-{self.randrange(4)}" for _ in range(self.randint(1, 5))]
        listed = ["ids", self.pick(*[len(ids)] * 20, 0, 1, 9), *ids[1:], self.pick(*[ids[0]] * 30, "x")]
        references = [self.pick("keepref", "DELREF", "acked", "acked")]
        strategy, threshold = self.pick(("maxlen", self.randrange(20)), ("minid", ids[0]))
        trim = self.pick([strategy, threshold], [strategy, "~", threshold, "limit", self.pick(0, 4, 7)])
        read = ["xreadgroup", "group", group, self.pick("c", "d")]
        request = self.pick(
            *[["xadd", key, f"{self.last_id}-*", "f", "v"]] * 6,
            ["xadd", key, *self.options(references, trim), f"{self.last_id}-*", "f", "v"],
            ["xtrim", key, *trim, *self.options(references)],
            ["xdelex", key, *self.options(references), *listed],
            ["xackdel", key, group, *listed, *self.options(references)],
            ["xack", key, group, *ids],
            ["xgroup", "create", key, group, 0],
            [*read, "claim", self.pick(0, 0, 0, -1, "x"), *self.options(["noack"]), "streams", key, self.pick(">", 0)],
            [*read, *self.options(["claim", 10**9], ["count", 2], ["noack"]), "streams", key, ">"],
        )
        if self.random() < 0.01:
            request = ["delex", key]
        return [request, ["xrange", key, "-", "+"], ["xpending", key, group]]

    def batch(self):
        requests = self.pick(self.strings, self.streams)()
        if requests[0][0] != "xreadgroup" and self.random() < 0.1:
            requests = [["multi"], *requests, ["exec"]]
        elif self.random() < 0.1:
            requests[0] = ["eval", "redis.pcall(unpack(ARGV))", 0, *requests[0]]
        return requests


def without_idle_times(reply):
    kind, items = reply
    if not isinstance(items, list):
        return reply
    if all(isinstance(entry, list) and len(entry) == 4 for _, entry in items):
        return kind, sorted(entry[:2] + entry[3:] for _, entry in items)
    return kind, [without_idle_times(item) for item in items]


def run(address, version, batches):
    """Returns the replies and the keyspace events of one server, each with a label."""
    server, subscriber = Server(address), Server(address)
    server.call("hello", version)
    server.call("flushall")
    server.call("config", "set", "notify-keyspace-events", "Kg$tn", "stream-node-max-entries", 3)
    subscriber.call("psubscribe", "__keyspace*")
    subscriber.socket.settimeout(30)
    results, events = [], defaultdict(list)
    for batch in batches:
        server.send([[str(word).encode() for word in request] for request in batch])
        for request in batch:
            reply = server.read()
            results.append((batch, without_idle_times(reply) if request[0] == "xreadgroup" else reply))
    # Events are ordered only for each key, so each key gets a final one.
    keys = [f"{sides.PREFIX}{kind}{number}" for kind in "sx" for number in range(5)]
    for key in keys:
        server.call("del", key)
        server.call("append", key, "end")
    while sum(names[-1] == b"append" for names in events.values()) < len(keys):
        _, _, (_, channel), (_, name) = subscriber.read()[1]
        events[channel].append(name)
    subscriber.socket.close()
    server.call("config", "set", "notify-keyspace-events", "", "stream-node-max-entries", 100)
    return results + [(channel, name) for channel in sorted(events) for name in events[channel]]


def main():
    parser = sides.options(__doc__)
    parser.add_argument("--commands", type=int, default=20_000)
    options = parser.parse_args()
    with sides.redis_server(options.redis) as redis:
        for version in (2, 3):
            generator, label = Generator(f"{options.seed}/{version}"), f"seed {options.seed}, RESP{version}"
            batches = [[["command", "info", name]] for name in ("msetex", "delex", "digest", "increx", "xackdel", "xdelex")]
            batches += [generator.batch() for _ in range(options.commands // 3)]
            expected, actual = (run(address, version, batches) for address in (redis, options.dcache))
            for one, other in zip(expected, actual, strict=True):
                if one != other:
                    sys.exit(f"{label}: {one[0]!r:.600}\n   redis {one[1]!r:.900}\n  dcache {other[1]!r:.900}")
            print(f"{label}: {len(expected)} replies and events equal those of Redis 8")


if __name__ == "__main__":
    main()
