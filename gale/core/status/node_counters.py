"""Defines the counters behind gale-node's metrics. They start at zero whenever gale-node starts."""

from dataclasses import dataclass


@dataclass(slots=True)
class CheckCounters:
    """CheckCounters count the heartbeats that were sent to one load balancer."""

    sent: int = 0
    answers: int = 0  # This is less than `sent`, because most heartbeats ask for no reply.
    refusals: int = 0  # replies that refuse the heartbeat
    failed: int = 0  # failed connections and overdue replies


@dataclass(slots=True)
class Timing:
    """A Timing counts how often something was done, and the total time that it took."""

    times: int = 0
    seconds: float = 0.0

    def add(self, seconds: float) -> None:
        self.times += 1
        self.seconds += seconds
