"""Counts the results of each check, and turns them into a verdict that a single result does not overturn."""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from gale.core.config.check import Check
from gale.core.config.shared_config import HealthPolicy
from gale.core.state.cluster_state import DOWN, DRAIN, UP
from gale.core.state.on_failure import MACHINE as MACHINE

CHECKS_IN_TIMEOUT = 3
"""This many probes are sent per `checks_timeout`. It is also the default `fall` of a check with its own `interval`."""
INITIAL_PROBES = 3  # A new target gets so many probes without a pause, so that a new node gets traffic without delay.
EARLY_PAUSES_S = (0.2, 0.3, 0.4, 0.5, 0.6, 1.0)  # These follow while it is not up, as its server may just be starting.
DATA_PATH_GRACE_MS = 5_000
"""A data path must fail for at least this long before it is down.

A data path is probed with packets that look like those of clients (data_paths.py). The limit is generous because a
floating source address may have just moved here, and because only its holder can probe from it, so that one load
balancer's verdict can be enough to take a node out of service.
"""
DATA_PATH_PROBES_PER_S = 200  # All data paths that are passing their probes share this rate.
FAST_FAILURES = 10  # So does a path of l2 or l3 after so many failures in a row, or if it has never passed.

Subject = tuple[str, str]
"""A Subject is what a verdict is about: the name of a node, and either MACHINE or the key of a member's check."""


class CheckTarget(NamedTuple):
    """A CheckTarget is one check at one address. Subjects with equal targets share the probes."""

    address: str
    check: Check
    source: str = ""  # It is set only for a data path (data_paths.py). Checks use this load balancer's IPv4 address.
    mode: str = "l4"
    service_address: str = ""  # in l2 and l3, the address that the node is asked to accept a connection for
    proxy_version: int = 0  # The server expects a PROXY header of this version, or none if it is 0.
    only_ack: bool = False  # The probe is an unsolicited ACK, which passes if a reset comes back (live_machines.py).
    service: str = ""  # in l2 and l3, the name of the service

    @property
    def is_data_path(self) -> bool:
        """Return whether this target tests if clients' packets reach the node, instead of being a configured check."""
        return bool(self.source)


class ProbeOutcome(NamedTuple):
    """A ProbeOutcome is the result of one probe of a target."""

    problem: str  # It is empty if the probe passed.
    drain: bool  # The response had one of the check's `drain_status` codes.
    started_ms: int
    has_run: bool = True  # If not, it says nothing about the target, and any problem is this machine's.
    was_answered: bool = False  # The server has responded, if only with a refusal or an error.
    took_ms: int = 0


def usual_interval_s(policy: HealthPolicy) -> float:
    """Return the interval of the checks that have none of their own."""
    return policy.checks_timeout_ms / 1_000 / CHECKS_IN_TIMEOUT


@dataclass(slots=True)
class CheckTally:
    """A CheckTally is the recent history of one target, and the verdict that follows from it."""

    passed_ms: int = 0  # the time of the last good result, or else of the first probe
    changed_ms: float = -inf  # when its probes last began to fail, or to pass again
    initial: int = INITIAL_PROBES  # how many of the initial probes are left
    grace_ms: int = 0  # the least time without a good result before it is down
    verdict: str = ""  # UP, DRAIN or DOWN, or empty while there is none yet
    passed: int = 0  # consecutive good results
    failed: int = 0  # consecutive bad results
    was_down: bool = False  # Only then does a `rise` above `checks_before_routing` apply.
    has_passed: bool = False  # There has been a good result.
    reason: str = ""  # the problem of the last result that was not good; it stays until the verdict is UP again
    early: tuple[float, ...] = EARLY_PAUSES_S  # the early pauses that are left
    rise: int = 0  # consecutive good results that make it up; with 0, `checks_before_routing` applies
    fall: int = 0  # consecutive bad results that make it down; with 0, `checks_timeout` decides
    failures: int = 0  # all bad results; this and the next two are only for the status page
    last_ms: int = 0  # the time of the last result
    took_ms: int = 0  # how long the last probe took

    @classmethod
    def of(cls, target: CheckTarget) -> "CheckTally":
        """Return a new tally. A check with its own `interval` or `fall` counts failures instead of timing them."""
        check = target.check
        tally = cls(rise=check.rise, fall=check.fall or (CHECKS_IN_TIMEOUT if check.interval_ms else 0))
        if target.is_data_path:
            tally.initial = 0
            tally.early = ()
            tally.grace_ms = DATA_PATH_GRACE_MS
        return tally

    @property
    def has_result(self) -> bool:
        return bool(self.passed or self.failed or self.verdict)

    @property
    def counts_as_passing(self) -> bool:
        """Return whether the check still counts in favour of its node."""
        return self.verdict != DOWN if self.fall else not self.failing

    @property
    def failing(self) -> bool:
        """Return whether the last probe failed, or the target has not recovered from being down."""
        return bool(self.failed) or self.verdict == DOWN

    @property
    def is_returning(self) -> bool:
        """Return whether a target without a `rise` of its own was down, and has just begun to pass again."""
        return self.verdict == DOWN and 0 < self.passed < INITIAL_PROBES and not self.rise

    def count(self, problem: str, drain: bool, policy: HealthPolicy, now_ms: int) -> None:
        """Add one result, and update the verdict."""
        self.reason = problem or self.reason
        self.was_down |= self.verdict == DOWN
        rise = self.rise or policy.checks_before_routing
        if bool(problem and not drain) != bool(self.failed):
            self.changed_ms = now_ms
        if problem and not drain:
            self._count_failure(policy, now_ms)
        else:
            self.passed = 0 if drain else self.passed + 1
            self.failed = 0
            self.has_passed = True
            self.passed_ms = now_ms
            if drain:
                self.verdict = DRAIN
            elif self.verdict == UP or self.passed >= (
                rise if self.was_down else min(rise, policy.checks_before_routing)
            ):
                self.verdict = UP
                self.reason = ""
                self.early = ()
        self.initial = 0 if drain else max(0, self.initial - 1)

    def _count_failure(self, policy: HealthPolicy, now_ms: int) -> None:
        self.passed = 0
        self.failed += 1
        self.failures += 1
        if self.fall:
            if self.failed >= self.fall:
                self.verdict = DOWN
            # The fast initial probes would reach `fall` too early, so the usual interval applies from now on.
            self.initial = 0
            self.early = ()
            return
        # The limit is half an interval short of the timeout, because the result that ends it may come a little early.
        limit_ms = max(self.grace_ms, policy.checks_timeout_ms * (1 - 0.5 / CHECKS_IN_TIMEOUT))
        never_passed = self.initial and self.failed == INITIAL_PROBES
        if never_passed or (self.failed > 1 and now_ms - self.passed_ms >= limit_ms):
            self.verdict = DOWN

    def next_pause_s(self, interval_s: float) -> float:
        """Return the pause before the next probe, and use up one early pause.

        Only a target that was down must prove itself over time. A new or a draining one is confirmed without pauses.
        """
        if self.initial or (0 < self.passed < INITIAL_PROBES and (self.early or self.verdict == DRAIN)):
            return 0
        pause_s = min(interval_s, self.early[0]) if self.early and not self.passed else interval_s
        self.early = self.early[1:]
        return pause_s


class Tallies(dict[CheckTarget, CheckTally]):
    """Tallies holds the tally of every target that is being probed. A target that is removed is probed no more."""

    _data_paths = 0

    @property
    def data_path_round_s(self) -> float:
        """Return the time that it takes to probe every data path once."""
        return self._data_paths / DATA_PATH_PROBES_PER_S

    def add(self, targets: Iterable[CheckTarget]) -> list[CheckTarget]:
        """Start a tally for each target that has none, and return those targets."""
        new = [target for target in targets if target not in self]
        for target in new:
            self[target] = CheckTally.of(target)
            if target.is_data_path:
                self._data_paths += 1
        return new

    def remove(self, targets: Iterable[CheckTarget]) -> None:
        for target in targets:
            if self.pop(target, None) and target.is_data_path:
                self._data_paths -= 1

    def count(self, target: CheckTarget, outcome: ProbeOutcome, policy: HealthPolicy, now_ms: int) -> float:
        """Add one result to a target's tally, and return the pause before its next probe."""
        tally = self[target]
        interval_s = target.check.interval_ms / 1_000 or usual_interval_s(policy)
        if not outcome.has_run:
            tally.passed_ms = min(now_ms, tally.passed_ms + round(1_000 * interval_s))
            return interval_s
        if not tally.has_result:
            tally.passed_ms = outcome.started_ms
        tally.count(outcome.problem, outcome.drain, policy, now_ms)
        tally.last_ms, tally.took_ms = now_ms, outcome.took_ms
        if target.is_data_path and not tally.failing:
            interval_s = max(interval_s, self.data_path_round_s)
            tally.grace_ms = DATA_PATH_GRACE_MS + round(1_000 * self.data_path_round_s)
        elif target.service and tally.failed > FAST_FAILURES * tally.has_passed:  # Its replies may never come back.
            interval_s = max(interval_s, self.data_path_round_s)
        return tally.next_pause_s(interval_s)
