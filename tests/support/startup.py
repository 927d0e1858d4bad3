"""Starts gale-lb in a lab and waits until it forwards."""

from gale_lab.cluster import Lab
from tests.support.waiting import until

READY_WITHIN_S = 60.0


def count_starts(lab: Lab, name: str) -> int:
    """Count the "forwarding" lines in a load balancer's log. Each start writes one."""
    return lab.log(name).count('event="forwarding"') + lab.log(name).count("event=forwarding ")


def start(lab: Lab, name: str) -> None:
    """Start a load balancer, and wait until it forwards with its own BPF programs."""
    before = count_starts(lab, name)
    lab.start(name)

    def missing() -> str | None:
        lab.check_running(name)
        return f"{name} forwards" if count_starts(lab, name) == before else None

    until(missing, READY_WITHIN_S)
