"""Counts how often and for how long members have failed, and describes their last check, as one machine sees them."""

from collections.abc import Iterable
from typing import NamedTuple

from gale.core.health.checks.failed_members import FailedMember
from gale.core.health.checks.tally import MACHINE
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import MemberState
from gale.core.steps import Steps

MEMBERS_MAX = 20_000  # Beyond this number, the members whose last outage ended longest ago are forgotten.


class LastCheck(NamedTuple):
    """A LastCheck is a probe or a heartbeat. Its kind names no path or command, because those may be secret."""

    kind: str
    passed: bool
    age_ms: int
    took_ms: int | None = None  # A heartbeat has neither a duration nor a number of failures.
    failures: int | None = None


class MemberStatistics(NamedTuple):
    """MemberStatistics count from the start of gale-lb. `last_check` is None if nothing has checked the member."""

    last_check: LastCheck | None
    outages: int
    downtime_ms: int


class Outages:
    """Outages remembers the members that have failed, by the names of their service and of themselves."""

    def __init__(self) -> None:
        self._down_since_ms: dict[tuple[str, str], int] = {}
        self._ended: dict[tuple[str, str], tuple[int, int]] = {}  # the number and the total length of past outages

    def follow(self, failed: Iterable[FailedMember], now_ms: int) -> Steps[None]:
        """Note that exactly these members are down now."""
        down = {}
        for failure in failed:
            key = failure.service, failure.member
            down[key] = self._down_since_ms.get(key, now_ms)
            yield
        for key in [key for key in self._down_since_ms if key not in down]:
            count, length_ms = self._ended.pop(key, (0, 0))
            self._ended[key] = count + 1, length_ms + now_ms - self._down_since_ms.pop(key)
            if len(self._ended) > MEMBERS_MAX:
                del self._ended[next(iter(self._ended))]
            yield
        self._down_since_ms = down

    def of(self, service: str, member: str, now_ms: int) -> tuple[int, int]:
        """Return the number of a member's outages and their total length, including one that still lasts."""
        count, length_ms = self._ended.get((service, member), (0, 0))
        since_ms = self._down_since_ms.get((service, member))
        return (count, length_ms) if since_ms is None else (count + 1, length_ms + now_ms - since_ms)


def last_check(health: HealthTracker, member: MemberState, now_ms: int) -> LastCheck | None:
    """Return the last result of a member's own check, its machine's or its agent's. One that fails comes first."""
    name = member.node.info.id if member.node else member.name
    planned = health.plan.nodes.get(name)
    results = []
    for key in dict.fromkeys((member.key, MACHINE)):
        for target in planned.checks.get(key, ()) if planned else ():
            tally = health.tallies.get(target)
            if tally and tally.has_result:
                kind = target.check.at(target.address).partition(":")[0]
                results.append(LastCheck(kind, not tally.failed, now_ms - tally.last_ms, tally.took_ms, tally.failures))
    if member.node and not member.node.info.agentless and (heard_ms := health.detector.heard_ms(name)) is not None:
        results.append(LastCheck("heartbeat", not health.detector.says_not_serving(name), now_ms - heard_ms))
    return min(results, key=lambda result: result.passed, default=None)
