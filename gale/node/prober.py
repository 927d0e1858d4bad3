"""Probes the service on this machine at intervals, as `[health]` in node.toml says."""

import asyncio
import time
from contextlib import suppress

import structlog

from gale.core.node_counters import Timing
from gale.core.services.check import PROBE_REASON_PREFIX, Check
from gale.net.probe import Result, probe

log = structlog.get_logger()

UNSEEN = f"{PROBE_REASON_PREFIX} has not been seen well yet"
FAILS = 2  # probes that must fail in a row, unless the check has `fall`: one failure may be chance


class Prober:
    """Probes the service at intervals. Without a probe the service counts as healthy while gale-node runs."""

    def __init__(self, check: Check | None, interval_s: float, timeout_s: float) -> None:
        self._asking = asyncio.Event()
        self._proxy_ports: tuple[str, ...] = ()
        self.ask(check, interval_s, timeout_s)
        self._passed = self._failed = 0  # in a row
        self.serving = check is None
        self.reason = "" if self.serving else UNSEEN
        self.drains = False  # the last answer was one of `drain_status`
        self.changed = asyncio.Event()
        self.counted = {"passed": Timing(), "failed": Timing()}

    def ask(self, check: Check | None, interval_s: float, timeout_s: float) -> None:
        """Use another probe. The earlier result counts until the new probe has one."""
        self._probe, self._interval_s, self._timeout_s = check, interval_s, timeout_s
        self._asking.set()

    def set_proxy_ports(self, ports: tuple[str, ...]) -> None:
        """At these ranges of ports, probes send a PROXY header."""
        if ports != self._proxy_ports:
            self._proxy_ports = ports
            self._asking.set()

    async def run(self) -> None:
        """Probe until cancelled. Each change sets `changed`, and replaces it by a new event."""
        while True:
            self._asking.clear()
            result = await self._result(self._probe) if self._probe else Result()
            self.record_result(None if result.drain else result.problem or None, result.drain)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._asking.wait(), self._interval_s if self._probe else None)

    async def _result(self, check: Check) -> Result:
        begun_s = time.monotonic()
        result = await probe(check, self._timeout_s, proxied=check.sends_data_to(self._proxy_ports))
        self.counted["failed" if result.problem else "passed"].add(time.monotonic() - begun_s)
        return result

    def record_result(self, what: str | None, drain: bool = False) -> None:
        """Take the result of one probe."""
        self._passed, self._failed = (0, self._failed + 1) if what else (self._passed + 1, 0)
        rise, fall = (self._probe.rise, self._probe.fall or FAILS) if self._probe else (0, FAILS)
        now, too_early = (what is None, drain), 0 < self._failed < fall if self.serving else 0 < self._passed < rise
        if too_early or (now == (self.serving, self.drains) and self.reason != UNSEEN):
            return
        self.serving, self.drains = now
        self.reason = f"{PROBE_REASON_PREFIX} is not well: {what}" if what else ""
        if what:
            log.warning("the service is not well", reason=what)
        else:
            log.info("the service asks to be drained" if drain else "the service is well")
        self.changed.set()
        self.changed = asyncio.Event()
