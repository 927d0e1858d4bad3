"""Runs a smoke test of every mode and IP version, in a lab small enough for slow guests."""

import platform

from e2e.kernel.__main__ import report
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support import clients

OPTIONS = LabOptions(
    load_balancers=1, nodes=2, modes=("l4", "l2", "l3"), ipv6=True, udp=True, checks_timeout="10s", virtual=True
)
UP_WITHIN_S = 500.0
REQUESTS = 20
DATAGRAMS = 5
TRANSFER = 100_000


def main() -> None:
    lab = Lab("gale-kernel")
    try:
        lab.up(OPTIONS)
        lab.wait_routing(UP_WITHIN_S)
        for mode, version in clients.MATRIX:
            report(f"Linux {platform.release()}: trying {mode} with IPv{version}")
            target = clients.endpoint_of(lab, mode, version)
            clients.curl(lab, target, REQUESTS)
            with clients.flows(lab, target, DATAGRAMS, "udp") as kept:
                clients.wait_for_round(kept, kept.rounds[-1].ended_s, within_s=30)
            assert clients.download(lab, target, TRANSFER, "client") == TRANSFER
            assert clients.upload(lab, target, TRANSFER, "client") == TRANSFER
    finally:
        lab.down()


if __name__ == "__main__":
    main()
