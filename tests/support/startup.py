"""Starts and restarts the programs of a lab."""

from gale_lab.cluster import Lab
from tests.support.waiting import STARTS_WITHIN_S, until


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

    until(missing, STARTS_WITHIN_S)


def restart(lab: Lab, name: str) -> None:
    """Stop a machine's programs gracefully and start them again, without waiting for them."""
    lab.stop(name)
    lab.start(name)


def run_code_from(lab: Lab, name: str, pythonpath: object) -> None:
    """Let a machine's programs run the code in this PYTHONPATH from their next start on."""
    with lab.edit_record() as record:
        record.environments[name] = {"PYTHONPATH": str(pythonpath)}
