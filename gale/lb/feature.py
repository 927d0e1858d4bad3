"""The interface of the optional parts of gale-lb. `Controller.features` has those in use."""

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

    def unready(self) -> str:
        """Why clients should go elsewhere; empty if they may come."""
        return ""

    async def leave(self) -> None:
        """Hand work over before a planned stop. Steps go on meanwhile."""

    def close(self) -> None:
        """After the last step."""
