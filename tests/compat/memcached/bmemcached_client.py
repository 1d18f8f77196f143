"""Runs bmemcached with its defaults: each node must see the writes made through the others."""

import os
import sys

import bmemcached


def main(servers: list[str]) -> None:
    user, password = os.getenv("MEMCACHE_USERNAME"), os.getenv("MEMCACHE_PASSWORD")
    one, two, three = (bmemcached.Client([server], user, password) for server in servers)
    assert one.flush_all()
    items = {f"key:{n}": [n] * n for n in range(500)}
    assert one.set_multi(items) == []
    assert two.get_multi([*items, "none"]) == items
    assert three.delete_multi(list(items)) and one.get_multi(list(items)) == {}
    assert one.add("a", 1) and not two.add("a", 2) and not three.replace("none", 1)
    _, cas = one.gets("a")
    assert two.cas("a", 2, cas) and not three.cas("a", 3, cas)
    assert one.incr("a", 5) == 7 and two.decr("a", 100) == 0
    large = os.urandom(900_000)
    assert one.set("large", large) and two.get("large") == large
    assert "cmd_get" in one.stats()[servers[0]]
    print("ok bmemcached")


main(sys.argv[1:])
