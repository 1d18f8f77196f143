"""Polling with a deadline."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

TIMEOUT_SECONDS = 60.0
POLL_INTERVAL_SECONDS = 0.02


def wait_until(
    condition: Callable[[], T | None],
    subject: str,
    timeout: float = TIMEOUT_SECONDS,
    *,
    ignoring: tuple[type[Exception], ...] = (),
    interval: float = POLL_INTERVAL_SECONDS,
) -> T:
    """Returns the first true result of `condition`, or raises `TimeoutError` after `timeout` seconds.

    `subject` completes "waiting for". An exception listed in `ignoring` counts as a false result.
    """
    deadline = time.monotonic() + timeout

    while True:
        error = None
        try:
            if result := condition():
                return result
        except ignoring as ignored:
            error = ignored

        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {timeout:g} s waiting for {subject}") from error
        time.sleep(interval)


def poll(condition: Callable[[], object], timeout: float, *, interval: float = POLL_INTERVAL_SECONDS) -> bool:
    """Returns True as soon as `condition` holds, or False after `timeout` seconds."""
    deadline = time.monotonic() + timeout

    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(interval)

    return True
