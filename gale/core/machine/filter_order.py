"""Decides what to do about other people's TC programs and filters that get packets before gale's filters do.

gale moves in front of a TCX program, unless that program insists on being first. On a kernel without TCX, it cannot get
in front of a filter with a lower priority number. What stays in front is an obstacle, which gale can only report.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

REORDERINGS_MAX = 3
REORDERINGS_WITHIN_MS = 600_000
"""gale moves a filter to the front at most REORDERINGS_MAX times within this period."""

FILTER_REMEDY = "give it a priority above 7072, unless it passes every packet on to the next filter"


@dataclass(frozen=True, slots=True)
class Obstacle:
    """An Obstacle is a foreign program or filter that may hide packets from gale."""

    interface: str
    description: str
    """This names it, as in "the bpf filter 'cil_from_netdev' with priority 1"."""
    insists: bool = False
    """It is a TCX program that has returned to the front whenever gale overtook it."""

    @property
    def text(self) -> str:
        if self.insists:
            return f"{self.interface}: {self.description} keeps moving in front of gale, and may hide packets from it"
        return f"{self.interface}: {self.description} runs before gale's filters, and may hide packets from them"


@dataclass(frozen=True, slots=True)
class Reorderings:
    """Reorderings is the history of one filter's moves to the front."""

    times_ms: tuple[int, ...] = ()
    yielded_to: frozenset[int] = frozenset()
    """The filter stays behind the programs with these IDs. It is empty if the filter may move."""

    def facing(self, programs: Collection[int], now_ms: int) -> "Reorderings":
        """Return the history after finding these programs in front. The filter moves unless it has then yielded."""
        if self.yielded_to.issuperset(programs):
            return self
        recent = tuple(time_ms for time_ms in self.times_ms if now_ms - time_ms < REORDERINGS_WITHIN_MS)
        if len(recent) >= REORDERINGS_MAX:
            return replace(self, yielded_to=frozenset(programs))
        return Reorderings((*recent, now_ms))


def suspects(
    forwarded_before: Mapping[Obstacle, int], forwarded: int, sides: Collection[str], is_unanswered: bool
) -> list[Obstacle]:
    """Return the obstacles that are worth reporting, given what the traffic shows.

    `forwarded` counts packets that prove that gale's filters on the interfaces `sides` get traffic, and
    `forwarded_before` has that count for the moment when each obstacle was found. A filter that has let such packets
    through is taken to be harmless, except while some service's flows get no answer.
    """
    return [
        obstacle
        for obstacle, before in forwarded_before.items()
        if obstacle.insists or is_unanswered or obstacle.interface not in sides or forwarded <= before
    ]


def describe_obstacles(obstacles: Iterable[Obstacle]) -> list[str]:
    return sorted({obstacle.text for obstacle in obstacles})
