"""Waits that are accurate on every platform.

On Windows, `time.monotonic` and the timeouts of locks advance in steps of 16 ms, and a timeout may
expire early. `time.sleep` is accurate, and so is `time.perf_counter`, which all processes of a
machine share. A real run therefore takes its times from that clock.
"""

import threading
import time

from .platforms import is_linux

_TIMEOUT_ERROR_SECONDS = 0.0 if is_linux() else 0.032


def sleep_until(end: float) -> None:
    """Sleep until `time.perf_counter()` has reached `end`."""
    while (left := end - time.perf_counter()) > 0:
        time.sleep(left)


def wait_for(event: threading.Event, seconds: float) -> None:
    """Wait for `seconds`, or until about the time at which the event is set."""
    end = time.perf_counter() + seconds
    if not event.wait(max(0.0, seconds - _TIMEOUT_ERROR_SECONDS)):
        sleep_until(end)
