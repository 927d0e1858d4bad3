"""Defines the phases of a node's life cycle."""

from enum import StrEnum


class Phase(StrEnum):
    """A Phase is a stage in a node's life cycle. health/node_health.py shows the transitions."""

    JOINING = "joining"
    ROUTING = "routing"
    DRAINING = "draining"
    FAILED = "failed"
    BANNED = "banned"
    LEFT = "left"

    @property
    def forwards(self) -> bool:
        """Return whether packets may reach a node: those of all flows while it routes, of open ones while it drains."""
        return self in FORWARDING


FORWARDING = (Phase.ROUTING, Phase.DRAINING)
