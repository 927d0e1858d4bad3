"""Defines the interface of gale-lb's optional parts. `Controller.features` lists the ones in use."""

from collections.abc import Iterable

from gale.core.conditions import Condition
from gale.core.state import ClusterState
from gale.types import LocalStatus


class Feature:
    """A Feature is a part of gale-lb that the controller steps. A subclass overrides only the methods that it needs."""

    name = ""  # This is the code of the problem that is reported if `step` fails.

    def step(self, state: ClusterState) -> None:
        """Do this feature's work. This is called every 50 ms and after each commit, once the log has been read.

        A DataplaneError or OSError becomes a problem with the feature's name, until a later step succeeds.
        """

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
