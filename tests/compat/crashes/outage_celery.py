"""Adds or runs Celery jobs for test_outages.py. The arguments are a gateway, and `produce` or `work`."""

import contextlib
import itertools
import os
import sys
import time

from celery import Celery
from kombu.exceptions import OperationalError
from redis import RedisError

app = Celery("tasks", broker=f"redis://{sys.argv[1]}")


def report(event, number):
    # Celery redirects sys.stdout to its logger.
    os.write(1, f"{event} {number}\n".encode())


@app.task(name="send")
def send(number):
    report("done", number)


def produce():
    numbers = itertools.count()

    # Each outage gets a new connection, because a pooled one can stay broken after its retries have failed.
    while True:
        with contextlib.suppress(OperationalError, RedisError), app.connection_for_write() as connection:
            for number in numbers:
                send.apply_async([number], connection=connection, retry=False)
                report("added", number)
                time.sleep(0.01)
        time.sleep(0.1)


if sys.argv[2] == "produce":
    produce()
else:
    app.worker_main(["--quiet", "worker", "--pool=solo"])
