"""Repeats members' checks from the clients' source addresses (gale/core/health/checks/source_checks.py)."""

import asyncio
from dataclasses import replace
from itertools import islice

from gale.core.conditions import Condition
from gale.core.health.checks.source_checks import CONFIRMING_MS, Answer, Comparison, SourceCheck
from gale.core.health.checks.tally import usual_interval_s
from gale.core.health.checks.tracker import HealthTracker
from gale.core.text.listing import join_some
from gale.lb.checks.prober import Probe
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.net.probe import Result
from gale.types import LocalStatus

ROUND_MS = 1_000  # A resting controller takes a step this often anyway.
AT_ONCE = 20  # No more attempts than this run at a time, or start in one round.
DIFFERENCE, HARMLESS_DIFFERENCE = Condition("source check"), Condition("source hint")


class SourceChecks(Feature):
    """This feature runs the source checks in the health tracker's plan, and reports their differences."""

    name = "source checks"

    def __init__(self, lb: LocalLoadBalancer, health: HealthTracker, probe: Probe) -> None:
        super().__init__(lb.clock)
        self._lb, self._probe = lb, probe
        self._plan, self._tallies = health.plan, health.tallies
        self._running: dict[SourceCheck, asyncio.Task[None]] = {}
        self._faults: dict[tuple[str, str], str] = {}
        self.add_job(self._round, ROUND_MS)

    def reload(self) -> None:
        """Try the reported checks again at once. After a failed login, that would otherwise take minutes."""
        for comparison in self._plan.comparisons.values():
            if comparison.seen:
                comparison.due_ms = 0

    def _round(self) -> None:
        """Start the attempts that are due, those that may confirm a difference first, and update the report."""
        now_ms, comparisons = self._clock.monotonic_ms(), self._plan.comparisons.items()
        due = [entry for entry in comparisons if entry[1].due_ms <= now_ms]
        for check, comparison in due:
            if comparison.seen and not check.applies(self._tallies):  # The server may be restarting for its repair.
                comparison.seen = ""
        due.sort(key=lambda entry: (bool(entry[1].seen or not entry[1].differences), entry[1].due_ms))
        possible = (entry for entry in due if entry[0] not in self._running and entry[0].applies(self._tallies))
        for check, comparison in list(islice(possible, AT_ONCE - len(self._running))):
            self._running[check] = asyncio.create_task(self._attempt(check, comparison))
        faults: dict[Condition, dict[tuple[str, str], str]] = {DIFFERENCE: {}, HARMLESS_DIFFERENCE: {}}
        for check, comparison in comparisons:
            is_reported = comparison.seen and check.applies(self._tallies)
            for member in self._plan.nodes[check.node].source_checks[check] if is_reported else ():
                service = self._lb.state.shared.by_name.get(member[0])
                is_harmless = check.is_about_account(comparison.seen) or (service and service.bypass)
                text = f"its check fails from {check.repeated.source}, the clients' source address: {comparison.seen}"
                faults[HARMLESS_DIFFERENCE if is_harmless else DIFFERENCE][member] = text
        for kind, found in faults.items():
            self._conditions.report(kind.because(describe_faults(found)))
        self._faults = faults[HARMLESS_DIFFERENCE] | faults[DIFFERENCE]

    async def _attempt(self, check: SourceCheck, comparison: Comparison) -> None:
        timeout_s = check.own.check.interval_ms / 1_000 or usual_interval_s(self._lb.policy())
        try:
            results = [await self._probe(check.repeated, timeout_s)]
            if front := check.front_page(results[0].problem):
                own, repeated = [await self._probe(target, timeout_s) for target in (front.own, front.repeated)]
                results = [Result()] if own.problem == repeated.problem else results
            # The control runs twice, because a server may fail exactly every second request.
            while (results[0].problem or results[0].refusal) and results[-1].has_run and len(results) < 3:
                results.append(await self._probe(check.own, timeout_s))
        finally:
            del self._running[check]
        now_ms, tally = self._clock.monotonic_ms(), self._tallies.get(check.own)
        if tally and results[-1].has_run:
            answer, *controls = (Answer(result.problem, result.refusal) for result in results)
            comparison.record(check.own.check, answer, max(controls, default=Answer()), tally.failures, now_ms)
        else:
            comparison.due_ms = now_ms + CONFIRMING_MS

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, member_faults={**self._faults, **status.member_faults}) if self._faults else status

    def close(self) -> None:
        super().close()
        for task in self._running.values():
            task.cancel()


def describe_faults(faults: dict[tuple[str, str], str]) -> str:
    """Describe the first member's fault, and name the other members."""
    if not faults:
        return ""
    (service, member), *others = sorted(faults)
    names = join_some([f"{other_member} of {other_service}" for other_service, other_member in others], 3)
    text = f"member {member} of service {service} accepts this load balancer's own address"
    also = f"; the check also fails for {names}" if others else ""
    return f"{text}, but {faults[service, member]}{also}"
