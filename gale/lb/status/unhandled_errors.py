"""Reports errors that keep ending background tasks and callbacks, which the event loop would otherwise only log."""

import asyncio
from typing import Any

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.lb.loop.feature import Feature
from gale.runtime.runner import describe_error

QUIET_MS = 60_000  # This is longer than the pause after which any loop tries again.
INTERNAL_ERROR = Condition("internal error", log_changes=False)


class UnhandledErrors(Feature):
    """UnhandledErrors reports a problem from the second such error within QUIET_MS, until there is none for that long.

    It covers the work that is not a job of a feature, such as proposals and the probes of single servers. Create it
    inside the running event loop.
    """

    name = "internal error"

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        self._last_ms: int | None = None
        asyncio.get_running_loop().set_exception_handler(self._on_error)
        self.add_job(self._forget_old_error, 1_000, early=True)

    def _on_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        loop.default_exception_handler(context)
        error = context.get("exception")
        # Errors of connections also arrive here, and anybody can cause those.
        if isinstance(error, Exception) and not isinstance(error, OSError):
            if self._last_ms is not None:
                self._conditions.report(INTERNAL_ERROR.because("background work keeps failing", describe_error(error)))
            self._last_ms = self._clock.monotonic_ms()

    def _forget_old_error(self) -> None:
        if self._last_ms is not None and self._clock.monotonic_ms() - self._last_ms >= QUIET_MS:
            self._last_ms = None
            self._conditions.clear(INTERNAL_ERROR)
