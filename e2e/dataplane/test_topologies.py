"""Tests two other topologies: one interface for both sides, and nodes behind a router."""

import pytest

from e2e.dataplane.topologies import ONE_ARM, SMALL_LINKS, SUBNETS, assert_forwards
from e2e.faults.results import Results
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import MATRIX, MATRIX_IDS, endpoint_of
from tests.support.labs import BARE

NODES_MTU = SMALL_LINKS.nodes_mtu
TRANSFER = 100_000

pytestmark = [pytest.mark.release, pytest.mark.leaves_healthy]
CARRIED, TUNNEL = 1400, 20


@pytest.mark.lab(ONE_ARM)
@pytest.mark.parametrize(("mode", "version"), MATRIX, ids=MATRIX_IDS)
def test_one_arm(lab: Lab, mode: str, version: int) -> None:
    assert_forwards(lab, endpoint_of(lab, mode, version), "east")


@pytest.mark.lab(SMALL_LINKS)
@pytest.mark.parametrize("version", [4, 6])
def test_l3_reaches_nodes_behind_a_router_with_either_version_inside_ipv6(lab: Lab, version: int) -> None:
    assert_forwards(lab, endpoint_of(lab, "l3", version), "east")


@pytest.mark.lab(SMALL_LINKS)
@pytest.mark.parametrize("version", [4, 6])
def test_l4_relays_icmp_errors_from_a_router_to_the_client(lab: Lab, results: Results, version: int) -> None:
    """The nodes announce a segment size that their own link cannot carry, so only ICMP makes uploads fit."""
    clients.flush_path_mtu_caches(lab)
    assert_forwards(lab, endpoint_of(lab, "l4", version), "east")
    notified = clients.machines_with_path_mtu(lab, NODES_MTU, version)
    results.check(
        "ICMP fragmentation needed, packet too big",
        f"l4 IPv{version}: 100 KB to nodes behind a link of {NODES_MTU} bytes",
        "completes, and ICMP reaches the client",
        f"complete; ICMP reached {', '.join(sorted(notified)) or 'nobody'}",
        "east" in notified,
    )


@pytest.mark.lab(BARE)
def test_a_node_on_one_arm_can_be_a_client(lab: Lab) -> None:
    assert set(clients.curl(lab, endpoint_of(lab, "l4", 4), 40, "node-0")) == clients.nodes(lab)


@pytest.mark.lab(SUBNETS)
@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(("mode", "fits"), [("l3", CARRIED - TUNNEL), ("l4", CARRIED)])
def test_clients_learn_the_path_mtu(lab: Lab, mode: str, fits: int, version: int) -> None:
    """A small link lies behind the load balancer's first hop, and neither end knows about it."""
    clients.flush_path_mtu_caches(lab)
    target = endpoint_of(lab, mode, version)
    lab.run("router", ["ip", "link", "set", "nodes", "mtu", str(CARRIED)])
    try:
        assert clients.upload(lab, target, TRANSFER, "client") == TRANSFER
        assert clients.download(lab, target, TRANSFER, "client") == TRANSFER
        assert "client" in clients.machines_with_path_mtu(lab, fits, version)
    finally:
        lab.run("router", ["ip", "link", "set", "nodes", "mtu", "1500"])
