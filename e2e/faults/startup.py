"""Starts of gale-lb that are waited for."""

from e2e.waiting import until
from gale.lab.cluster import Lab

READY_WITHIN_S = 60.0


def count_starts(lab: Lab, name: str) -> int:
    """How often a load balancer has said that it forwards: once a start."""
    return lab.log(name).count('event="forwarding"') + lab.log(name).count("event=forwarding ")


def start(lab: Lab, name: str) -> None:
    """Until it forwards with programs of its own."""
    before = count_starts(lab, name)
    lab.start(name)

    def missing() -> str | None:
        lab.check_running(name)
        return f"{name} forwards" if count_starts(lab, name) == before else None

    until(missing, READY_WITHIN_S)
