"""Turns the results of one check into a verdict that a single result does not overturn."""

from dataclasses import dataclass
from typing import NamedTuple

from gale.core.services.check import Check
from gale.core.services.on_failure import MACHINE as MACHINE
from gale.core.shared_config import HealthPolicy
from gale.core.state import DOWN, DRAIN, UP

CHECKS_IN_TIMEOUT = 3  # as gale-node sends
FIRST = 3  # checks of a new target that follow each other at once, so that a new node routes without delay
EARLY_PAUSES_S = (0.2, 0.3, 0.4, 0.5, 0.6, 1.0)  # after these, while it is not up: its server may just be starting

Subject = tuple[str, str]
"""A node's name, and the key of a member's check or MACHINE."""


class CheckTarget(NamedTuple):
    """Equal targets are checked once."""

    address: str
    check: Check
    source: str = ""  # of clients' packets (data_paths.py); empty: this load balancer's IPv4 address
    mode: str = "l4"
    service_address: str = ""  # l2, l3: what the node is asked for
    proxied: bool = False  # the server expects a PROXY header


@dataclass(slots=True)
class CheckTally:
    passed_ms: int  # the last good result, or the beginning
    first: int = FIRST  # results that are to come at once
    grace_ms: int = 0  # the least time without a good result before it is down
    verdict: str = ""  # UP, DRAIN or DOWN; empty: none yet
    passed: int = 0  # in a row
    failed: int = 0  # in a row
    reason: str = ""  # of the last result that was not good, until it is up again
    early: tuple[float, ...] = EARLY_PAUSES_S  # those that are left
    rise: int = 0  # as the check says; 0: `checks_before_routing`
    fall: int = 0  # bad results in a row that make it down; 0: `checks_timeout` decides

    @classmethod
    def of(cls, check: Check, now_ms: int) -> "CheckTally":
        """A check with an `interval` or `fall` of its own counts its failures, whatever `checks_timeout` is."""
        return cls(now_ms, rise=check.rise, fall=check.fall or (CHECKS_IN_TIMEOUT if check.interval_ms else 0))

    @property
    def holds(self) -> bool:
        """Whether the check still vouches for its node."""
        return self.verdict != DOWN if self.fall else not self.failing

    @property
    def failing(self) -> bool:
        return bool(self.failed) or self.verdict == DOWN

    def count(self, problem: str, drain: bool, policy: HealthPolicy, now_ms: int) -> None:
        self.reason = problem or self.reason
        if problem and not drain:
            self.passed, self.failed = 0, self.failed + 1
            # Half an interval less: the result that ends the timeout may come a little early.
            limit_ms = max(self.grace_ms, policy.checks_timeout_ms * (1 - 0.5 / CHECKS_IN_TIMEOUT))
            never_well = self.first and self.failed == FIRST
            if self.fall:  # hurried checks would use the count up before its time
                self.verdict, self.first, self.early = DOWN if self.failed >= self.fall else self.verdict, 0, ()
            elif never_well or (self.failed > 1 and now_ms - self.passed_ms >= limit_ms):
                self.verdict = DOWN
        else:
            self.passed, self.failed, self.passed_ms = 0 if drain else self.passed + 1, 0, now_ms
            if drain:
                self.verdict = DRAIN
            elif self.verdict == UP or self.passed >= (self.rise or policy.checks_before_routing):
                self.verdict, self.reason, self.early = UP, "", ()
        self.first = 0 if drain else max(0, self.first - 1)

    def next_pause_s(self, interval_s: float) -> float:
        """Only a target that was down must prove itself over time. A new or a draining one is confirmed at once."""
        if self.first or (0 < self.passed < FIRST and (self.early or self.verdict == DRAIN)):
            return 0
        pauses, self.early = () if self.passed else self.early[:1], self.early[1:]
        return min((interval_s, *pauses))
