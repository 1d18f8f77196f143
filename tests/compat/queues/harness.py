"""Settings and reporting for the Python libraries. See test_queues.py for the protocol."""

import logging
import os
import sys

URL = f"redis://{os.environ['GATEWAY']}"
JOBS, CONSUMERS, INDEX = (int(os.environ[name]) for name in ("JOBS", "CONSUMERS", "INDEX"))
IS_PRODUCER = INDEX == CONSUMERS
# A directory that exists only while a process is in its critical section.
MARKER = os.environ["MARKER"]


def report(line: str) -> None:
    # Celery redirects sys.stdout to its logger.
    os.write(1, f"@{line}\n".encode())


def wait_for_start() -> None:
    report("ready")
    sys.stdin.readline()


def done(job: int, part: int = 0) -> None:
    report(f"done {job} {part}")


class ErrorReporter(logging.Handler):
    """A log handler that fails the run on errors, including those that a library catches and retries."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            report(f"error {type(record.exc_info[1]).__name__}: {record.exc_info[1]}")
        elif record.levelno >= logging.ERROR:
            report(f"error {record.getMessage()!r}")


logging.basicConfig(handlers=[logging.StreamHandler(), ErrorReporter()])
sys.excepthook = lambda _, error, __: logging.getLogger(__name__).error("uncaught exception", exc_info=error)
