"""Counters of gale-node, for its metrics. They start at zero with each start of gale-node."""

from dataclasses import dataclass


@dataclass(slots=True)
class CheckCounters:
    """The checks sent to one load balancer."""

    sent: int = 0
    answers: int = 0  # fewer than `sent`: most checks ask for none
    refusals: int = 0  # answers that refuse the check
    failed: int = 0  # failed connections and overdue answers


@dataclass(slots=True)
class Timing:
    """How often something was done, and the total time that it took."""

    times: int = 0
    seconds: float = 0.0

    def add(self, seconds: float) -> None:
        self.times += 1
        self.seconds += seconds
