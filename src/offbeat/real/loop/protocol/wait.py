"""The notices and the timeout of a wait for other ranks."""

from __future__ import annotations

import time
from collections.abc import Callable

from ....util.errors import RunError
from ....util.notices import NOTICE_SECONDS, Routine, say


class Wait:
    """Times one wait, from `began` or else from now. The waiting loop calls `check`."""

    def __init__(self, who: str, timeout: float, began: float | None = None) -> None:
        self._who, self._timeout, self._notice = who, timeout, NOTICE_SECONDS
        self._began = time.monotonic() if began is None else began

    def check(
        self, what: str | Callable[[], str], since: float = 0.0, details: Callable[[], str] = str
    ) -> float:
        """Return the seconds until the next notice or the timeout, whichever is earlier.

        A notice is printed after `NOTICE_SECONDS` seconds, and again each time the wait has
        doubled.

        Args:
            since: Count only the time after this reading of `time.monotonic`.
            details: Returns text to add to the error.

        Raises:
            RunError: If the wait has timed out.
        """
        waited = time.monotonic() - max(self._began, since)
        if waited >= min(self._timeout, self._notice):
            what = what if isinstance(what, str) else what()
            if waited >= self._timeout:
                raise RunError(
                    f"{self._who} timed out after {self._timeout:g} s waiting for {what}"
                    f"{details()}; if the other ranks are just slow, pass a longer timeout to "
                    "distribute()"
                )
            say(Routine(f"{self._who} has waited {waited:.0f} s for {what}"))
            self._notice = 2 * waited
        return min(self._timeout, self._notice) - waited
