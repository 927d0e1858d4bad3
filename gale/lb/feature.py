"""The interface of the optional parts of gale-lb. `Controller.features` has those in use."""

from collections.abc import Iterable

from gale.core.conditions import Condition
from gale.core.state import ClusterState
from gale.types import LocalStatus


class Feature:
    """A feature overrides what it needs."""

    name = ""  # of its problem in the status

    def step(self, state: ClusterState) -> None:
        """Every 50 ms and after each commit, once the log is read. A DataplaneError or OSError becomes its problem."""

    def status(self, status: LocalStatus) -> LocalStatus:
        """The status with this feature's fields."""
        return status

    def conditions(self) -> Iterable[Condition]:
        """Return this feature's conditions for the status. It is also called before the first step.

        They are not logged for being returned here. A feature that wants log lines keeps them in a ConditionTracker.
        """
        return ()

    async def leave(self) -> None:
        """Hand work over before a planned stop. Steps go on meanwhile."""

    def close(self) -> None:
        """After the last step."""
