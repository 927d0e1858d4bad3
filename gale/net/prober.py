"""Probes a program on this machine at intervals, for [health] in node.toml and [local_check] in lb.toml."""

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import structlog

from gale.core.config.check import PROBE_REASON_PREFIX, Check
from gale.core.health.checks.causes import ROLE_UNKNOWN, WRONG_ROLE, has_wrong_role
from gale.core.status.node_counters import Timing
from gale.net.probe import Result, probe

log = structlog.get_logger()

UNSEEN = f"{PROBE_REASON_PREFIX} has not passed a probe yet"
FAILS = 2  # Unless the check sets `fall`, this many probes must fail in a row, since one failure may be chance.


class Prober:
    """A Prober tracks the health of the local service. Without a probe, it counts as healthy while gale-node runs.

    With `on_result`, it only probes, and leaves the judgement to that function.
    """

    def __init__(
        self,
        check: Check | None,
        interval_s: float,
        timeout_s: float,
        on_result: Callable[[Result], None] | None = None,
    ) -> None:
        self._on_result = on_result or self._record
        self._probe_now = asyncio.Event()
        self._proxy_ports: Mapping[str, int] = {}
        self.set_probe(check, interval_s, timeout_s)
        self._passed = self._failed = 0  # These count consecutive results.
        self.serving = check is None
        self.reason = "" if self.serving else UNSEEN
        self.drains = False  # It is set while the service replies with a `drain_status`.
        self.changed = asyncio.Event()
        self.counted = {"passed": Timing(), "failed": Timing()}

    def set_probe(self, check: Check | None, interval_s: float, timeout_s: float) -> None:
        """Switch to another probe. The previous result stays in effect until the new probe has one."""
        self._probe = check
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._probe_now.set()

    def set_proxy_ports(self, ports: Mapping[str, int]) -> None:
        """Set the port ranges at which probes send a PROXY protocol header, each with the header's version."""
        if ports != self._proxy_ports:
            self._proxy_ports = ports
            self._probe_now.set()

    async def run(self) -> None:
        """Probe until cancelled. Each change of health sets the event `changed`, and replaces it with a new one."""
        while True:
            self._probe_now.clear()
            self._on_result(await self._result(self._probe) if self._probe else Result())
            with suppress(TimeoutError):
                await asyncio.wait_for(self._probe_now.wait(), self._interval_s if self._probe else None)

    async def _result(self, check: Check) -> Result:
        started_s = time.monotonic()
        result = await probe(check, self._timeout_s, proxy_version=check.header_version(self._proxy_ports))
        self.counted["failed" if result.problem else "passed"].add(time.monotonic() - started_s)
        return result

    def _record(self, result: Result) -> None:
        self.record_result(None if result.drain else result.problem or None, result.drain)

    def record_result(self, failure: str | None, drain: bool = False) -> None:
        """Count the result of one probe, and change the service's health once enough results agree."""
        if failure:
            self._passed = 0
            self._failed += 1
        else:
            self._passed += 1
            self._failed = 0
        is_unchanged = (failure is None, drain) == (self.serving, self.drains) and self.reason != UNSEEN
        # The load balancers reset the connections of a demoted database, so they must learn of that.
        is_demoted = has_wrong_role(self._probe, failure or "")
        is_unchanged &= not is_demoted or self.reason.startswith(WRONG_ROLE)
        if is_unchanged or self._needs_more_results():
            return
        self.serving = failure is None
        self.drains = drain
        is_primary = self._probe and self._probe.selects_role == "master"
        summary = WRONG_ROLE if is_demoted else ROLE_UNKNOWN if is_primary else f"{PROBE_REASON_PREFIX} is unhealthy"
        self.reason = f"{summary}: {failure}" if failure else ""
        if failure:
            log.warning("the service is unhealthy", reason=failure)
        else:
            log.info("the service asks to be drained" if drain else "the service is healthy")
        self.changed.set()
        self.changed = asyncio.Event()

    @property
    def fall(self) -> int:
        return (self._probe.fall if self._probe else 0) or FAILS

    def _needs_more_results(self) -> bool:
        """Return whether the latest results contradict the service's health, but are too few to change it."""
        if self.serving:
            return 0 < self._failed < self.fall
        rise = self._probe.rise if self._probe and self.reason != UNSEEN else 0
        return 0 < self._passed < rise
