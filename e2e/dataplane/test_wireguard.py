"""Tests load balancers and nodes in a WireGuard network that the lab sets up with wireguard-go."""

import shutil

import pytest

from e2e.dataplane.topologies import WIREGUARD
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import endpoint_of

OPTIONS = WIREGUARD
MATRIX = [(mode, version) for mode in ("l4", "l3") for version in (4, 6)]
TRANSFER = 10_000_000
LB, OTHERS = "lb-0", ("lb-1", "lb-2")

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(shutil.which("wireguard-go") is None, reason="needs wireguard-go: apt-get install wireguard-go"),
]
cells = pytest.mark.parametrize(("mode", "version"), MATRIX, ids=[f"{mode} IPv{version}" for mode, version in MATRIX])


@pytest.mark.leaves_healthy
@cells
def test_requests_transfers_and_datagrams(lab: Lab, mode: str, version: int) -> None:
    for lb in (LB, *OTHERS):
        target = endpoint_of(lab, mode, version, lb)
        assert set(clients.curl(lab, target, 60)) == clients.nodes(lab)
    assert clients.download(lab, target, TRANSFER, "client") == TRANSFER
    assert clients.upload(lab, target, TRANSFER, "client") == TRANSFER
    with clients.flows(lab, target, 50, "udp") as kept:
        clients.wait_for_round(kept, kept.rounds[-1].ended_s)
    assert kept.last is not None
    assert (kept.last.alive, kept.last.crossed, kept.last.moved) == (50, 0, 0), kept.broken
