"""Celery: prefork workers, with dcache as broker and result backend. The producer checks every result."""

import harness
from celery import Celery, signals

# Bounds the number of results that the producer subscribes to.
BATCH = 100

app = Celery("tasks", broker=harness.URL, backend=harness.URL)


@app.task(name="double")
def double(job: int) -> int:
    harness.done(job)
    return job * 2


@signals.setup_logging.connect
def keep_log_handlers(**_: object) -> None:
    """Stops Celery from replacing the handler that reports errors."""


@signals.worker_ready.connect
def report_ready(**_: object) -> None:
    harness.report("ready")


def produce() -> None:
    harness.wait_for_start()
    for first in range(0, harness.JOBS, BATCH):
        results = {job: double.delay(job) for job in range(first, min(first + BATCH, harness.JOBS))}
        for job, result in results.items():
            assert result.get() == job * 2, f"job {job} has the wrong result"


if harness.IS_PRODUCER:
    produce()
else:
    app.worker_main(["--quiet", "worker", "--concurrency=1", f"--hostname=consumer{harness.INDEX}@localhost"])
