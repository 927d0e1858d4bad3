"""Runs a smoke test of every mode and IP version, in a lab small enough for slow guests. A failure exits with 1."""

import platform
import sys
from collections.abc import Callable
from functools import partial

from gale.errors import LabError
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support import clients
from tests.support.clients import MATRIX, endpoint_of

OPTIONS = LabOptions(
    load_balancers=1, nodes=2, modes=("l4", "l2", "l3"), ipv6=True, udp=True, checks_timeout="10s", virtual=True
)
UP_WITHIN_S = 500.0
REQUESTS = 20
DATAGRAMS = 5
TRANSFER = 100_000


def requests(lab: Lab, target: str) -> None:
    clients.curl(lab, target, REQUESTS)


def datagrams(lab: Lab, target: str) -> None:
    with clients.flows(lab, target, DATAGRAMS, "udp") as kept:
        clients.wait_for_round(kept, kept.rounds[-1].ended_s, within_s=30)


def transfers(lab: Lab, target: str) -> None:
    assert clients.download(lab, target, TRANSFER, "client") == TRANSFER
    assert clients.upload(lab, target, TRANSFER, "client") == TRANSFER


def run_step(what: str, work: Callable[[], None]) -> bool:
    """Run one step, print its result, and return whether it passed."""
    try:
        work()
    except (AssertionError, LabError) as error:
        sys.stdout.write(f"FAILED  {what}: {error}\n")
        return False
    sys.stdout.write(f"passed  {what}\n")
    return True


def main() -> None:
    lab, results = Lab("gale-kernel"), []
    try:
        lab.up(OPTIONS)
        results.append(
            run_step(f"Linux {platform.release()}: every node routes", lambda: lab.wait_routing(UP_WITHIN_S))
        )
        for mode, version in MATRIX if results[0] else ():
            target = endpoint_of(lab, mode, version)
            for work in (requests, datagrams, transfers):
                results.append(run_step(f"{mode} IPv{version}: {work.__name__}", partial(work, lab, target)))
    finally:
        lab.down()
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
