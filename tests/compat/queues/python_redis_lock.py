"""python-redis-lock: the consumers compete for one lock, and each job is a critical section. The producer is idle."""

import os
import time

import harness
import redis
import redis_lock

client = redis.Redis.from_url(harness.URL)
harness.wait_for_start()
if not harness.IS_PRODUCER:
    for job in range(harness.INDEX, harness.JOBS, harness.CONSUMERS):
        with redis_lock.Lock(client, "report"):
            # Raises FileExistsError if another consumer holds the lock too.
            os.mkdir(harness.MARKER)
            time.sleep(0.0005)
            os.rmdir(harness.MARKER)
        harness.done(job)
