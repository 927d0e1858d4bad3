"""Reports other people's TC programs that may hide packets from gale (gale/core/machine/filter_order.py)."""

from collections.abc import Callable

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.machine.filter_order import Obstacle, describe_obstacles, suspects
from gale.core.text.listing import abridged
from gale.dataplane.manager import DataplaneManager
from gale.lb.loop.feature import Feature

POLL_MS = 1_000
NAMED_MAX = 3
FILTER_ORDER = Condition("filter order")


class ForeignFilters(Feature):
    """ForeignFilters never makes the load balancer unready, because it cannot know what the other program does."""

    name = "filter order"

    def __init__(self, dataplane: DataplaneManager, is_unanswered: Callable[[], bool], clock: Clock) -> None:
        super().__init__(clock)
        self._dataplane = dataplane
        self._is_unanswered = is_unanswered
        self._forwarded_before: dict[Obstacle, int] = {}
        self.add_job(self._examine, POLL_MS)

    def _examine(self) -> None:
        obstacles, settings = self._dataplane.inspection.obstacles, self._dataplane.settings
        forwarded = self._forwarded() if obstacles else 0
        self._forwarded_before = {obstacle: self._forwarded_before.get(obstacle, forwarded) for obstacle in obstacles}
        sides = settings.public_interface, settings.private_interface
        lines = describe_obstacles(suspects(self._forwarded_before, forwarded, sides, self._is_unanswered()))
        self._conditions.report(FILTER_ORDER.because("; ".join(abridged(lines, NAMED_MAX, "filters"))))

    def _forwarded(self) -> int:
        """Count the packets that have come all the way: nodes' replies in mode l4, and otherwise clients' packets."""
        verdicts = self._dataplane.inspection.verdicts()
        return verdicts["returned"] if self._dataplane.settings.has_l4 else verdicts["bridged"] + verdicts["tunnelled"]
