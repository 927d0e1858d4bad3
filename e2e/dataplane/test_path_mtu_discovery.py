"""Tests path MTU discovery with a small link behind the load balancer's first hop, which neither end knows about."""

import pytest

from e2e.dataplane.topologies import SUBNETS
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import endpoint_of

CARRIED, TUNNEL = 1400, 20
TRANSFER = 100_000

pytestmark = [pytest.mark.release, pytest.mark.leaves_healthy]


@pytest.mark.lab(SUBNETS)
@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(("mode", "fits"), [("l3", CARRIED - TUNNEL), ("l4", CARRIED)])
def test_clients_learn_the_path_mtu(lab: Lab, mode: str, fits: int, version: int) -> None:
    clients.flush_path_mtu_caches(lab)
    target = endpoint_of(lab, mode, version)
    lab.run("router", ["ip", "link", "set", "nodes", "mtu", str(CARRIED)])
    try:
        assert clients.upload(lab, target, TRANSFER, "client") == TRANSFER
        assert clients.download(lab, target, TRANSFER, "client") == TRANSFER
        assert "client" in clients.machines_with_path_mtu(lab, fits, version)
    finally:
        lab.run("router", ["ip", "link", "set", "nodes", "mtu", "1500"])
