"""Defines the interface of gale-lb's optional parts. `Controller.features` lists the ones in use."""

import math
from collections.abc import Iterable

from gale.core.conditions import Condition
from gale.core.state import ClusterState
from gale.types import LocalStatus


class Feature:
    """A Feature is a part of gale-lb that the controller steps. A subclass overrides only the methods that it needs."""

    name = ""  # This is the code of the problem that is reported if `step` fails.

    def step(self, state: ClusterState) -> None:
        """Do this feature's work. This is called after each commit, and every 50 ms or as `idle_ms` allows.

        Steps begin once the log has been read. A DataplaneError or OSError becomes a problem with the feature's name,
        until a later step succeeds.
        """

    def idle_ms(self, now_ms: int) -> float:
        """Return how long this feature can wait for its next step. With 0, it gets one every 50 ms.

        Commits cause a step anyway, and there is one at each whole second (gale/pacing.py).
        """
        return math.inf

    def status(self, status: LocalStatus) -> LocalStatus:
        """Return the status with this feature's fields filled in."""
        return status

    def conditions(self) -> Iterable[Condition]:
        """Return this feature's conditions for the status. It is also called before the first step.

        They are not logged for being returned here. A feature that wants log lines keeps them in a ConditionTracker.
        """
        return ()

    async def leave(self) -> None:
        """Hand work over to other load balancers before a planned stop. Steps continue meanwhile."""

    def close(self) -> None:
        """Release everything after the last step."""
