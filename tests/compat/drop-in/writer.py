"""Increments a counter through Sentinel with redis-py: writer.py KEY PORT... Prints each result."""

import sys
import time

import redis

key, *ports = sys.argv[1:]
client = redis.Sentinel([("127.0.0.1", int(port)) for port in ports]).master_for("mymaster")
while True:
    try:
        print(client.incr(key), flush=True)
    except redis.RedisError as error:
        print("error", repr(error), flush=True)
    time.sleep(0.005)
