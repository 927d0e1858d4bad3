"""Probes the service on this machine at intervals, as `[health]` in node.toml says."""

import asyncio
import time
from contextlib import suppress

import structlog

from gale.core.node_counters import Spent
from gale.core.services.check import Check
from gale.net.probe import probe

log = structlog.get_logger()

FAILS = 2  # probes that must fail in a row: one failure may be chance


class Prober:
    """Probes the service at intervals. Without a probe the service counts as healthy while gale-node runs."""

    def __init__(self, check: Check | None, interval_s: float, timeout_s: float) -> None:
        self._asking = asyncio.Event()
        self.ask(check, interval_s, timeout_s)
        self._failed = FAILS  # unhealthy until the first probe succeeds
        self.serving = check is None
        self.reason = "" if self.serving else "the service has not been seen well yet"
        self.changed = asyncio.Event()
        self.counted = {"passed": Spent(), "failed": Spent()}

    def ask(self, check: Check | None, interval_s: float, timeout_s: float) -> None:
        """Use another probe. The earlier result counts until the new probe has one."""
        self._probe, self._interval_s, self._timeout_s = check, interval_s, timeout_s
        self._asking.set()

    async def run(self) -> None:
        """Probe until cancelled. Each change sets `changed`, and replaces it by a new event."""
        while True:
            self._asking.clear()
            self.weigh(await self._result(self._probe) if self._probe else None)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._asking.wait(), self._interval_s if self._probe else None)

    async def _result(self, check: Check) -> str | None:
        begun_s = time.monotonic()
        what = (await probe(check, self._timeout_s)).problem or None
        self.counted["failed" if what else "passed"].add(time.monotonic() - begun_s)
        return what

    def weigh(self, what: str | None) -> None:
        """Take the result of one probe."""
        self._failed = self._failed + 1 if what else 0
        serving = self.serving if 0 < self._failed < FAILS else what is None
        if serving == self.serving:
            return
        self.serving = serving
        self.reason = f"the service is not well: {what}" if what else ""
        if serving:
            log.info("the service is well")
        else:
            log.warning("the service is not well", reason=what)
        self.changed.set()
        self.changed = asyncio.Event()
