"""Tests every mode with both IP versions in one lab, with real clients and transfers."""

import pytest

from e2e.faults.results import Results
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import MATRIX, MATRIX_IDS, assert_intact, endpoint_of
from tests.support.labs import SINGLE

FAR_MTU = SINGLE.far_mtu
TRANSFER = 100_000
MIN_BITS_PER_S = 20e6
OPTIONS = SINGLE

pytestmark = pytest.mark.leaves_healthy

cells = pytest.mark.parametrize(("mode", "version"), MATRIX, ids=MATRIX_IDS)


@pytest.mark.release
@cells
def test_ten_streams_in_both_directions(lab: Lab, results: Results, long: bool, mode: str, version: int) -> None:
    speed = clients.iperf(lab, mode, version, seconds=10 if long else 1)
    results.check(
        "modes",
        f"{mode} IPv{version}: iperf3, {clients.STREAMS} streams, both directions at once",
        f"each stream carries data, ≥ {MIN_BITS_PER_S / 1e6:g} Mbit/s each way",
        f"{speed.to_node / 1e6:.0f} Mbit/s to the node, {speed.from_node / 1e6:.0f} Mbit/s back",
        results.in_time(min(speed.to_node, speed.from_node) >= MIN_BITS_PER_S),
    )


@pytest.mark.thorough("needs a lab")
@cells
def test_datagrams_come_back(lab: Lab, mode: str, version: int) -> None:
    with clients.flows(lab, endpoint_of(lab, mode, version), 50, "udp") as kept:
        assert_intact(kept)
    assert set(kept.last.nodes) == clients.nodes(lab)


@pytest.mark.thorough("needs a lab")
@cells
def test_a_transfer_through_a_link_with_a_small_mtu_completes(
    lab: Lab, results: Results, long: bool, mode: str, version: int
) -> None:
    size = 100 * TRANSFER if long else TRANSFER
    target, rates = endpoint_of(lab, mode, version), {}
    for direction, transfer in (("down", clients.download), ("up", clients.upload)):
        clients.flush_path_mtu_caches(lab)  # A node that knew the path MTU would announce a segment size that fits.
        transferred = transfer(lab, target, size, "far")
        rates[direction] = (transferred, clients.machines_with_path_mtu(lab, FAR_MTU, version))
    (downloaded, to_send), (uploaded, to_receive) = rates["down"], rates["up"]
    results.check(
        "ICMP fragmentation needed, packet too big",
        f"{mode} IPv{version}: {size // 1000} KB each way through a link of {FAR_MTU} bytes",
        "both complete, because ICMP reaches the sender",
        f"{downloaded // 1000} KB downloaded, ICMP reached {', '.join(sorted(to_send)) or 'nobody'};"
        f" {uploaded // 1000} KB uploaded, ICMP reached {', '.join(sorted(to_receive)) or 'nobody'}",
        downloaded == uploaded == size and bool(to_send & clients.nodes(lab)) and "far" in to_receive,
    )
