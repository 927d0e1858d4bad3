"""Test that a hundred thousand packets arrive without a wrong checksum, in every combination of offloads."""

import itertools
import os

import pytest

from tests.packet.live import assert_forwards, started
from tests.packet.network import Network, namespace
from tests.packet.spliced import statistic

PACKETS = 100_000
TCP_BYTES = 6 << 20
DATAGRAMS = 1_000

pytestmark = pytest.mark.thorough("many networks")


def wrong_checksums(net: Network) -> int:
    """Return how many wrong checksums the client and the node have counted, over both IP versions."""
    kinds = "Tcp", "Udp", "Udp6", "Icmp"
    return sum(statistic(host, f"{kind}InCsumErrors") for host in (net.client, net.node) for kind in kinds)


def segments(net: Network) -> int:
    """Return how many packets have arrived at the client and the node. A merged segment counts as one."""
    packets = 0
    for where in (net.client, net.node):
        with namespace(where), open("/proc/thread-self/net/dev") as devices:
            packets += next(int(line.split()[2]) for line in devices if line.strip().startswith("eth0:"))
    return packets


@pytest.mark.timeout(120)
def test_no_wrong_checksum_in_any_combination(net: Network) -> None:
    """Three offloads are turned on and off.

    - With tx on at the node, packets reach the private interface in large segments with incomplete checksums
      (CHECKSUM_PARTIAL). With it off, they have complete checksums and fit the MTU.
    - With tx off at the public interface, checksums are completed in software, and the client's kernel verifies them.
    - With GRO on, segments are merged before the programs see them.

    The client's tx offload stays off, so that XDP sees complete checksums as it does behind every real NIC.
    """
    dataplane = started(net)
    data, before = os.urandom(TCP_BYTES), segments(net)
    for node, public, gro in itertools.product(("on", "off"), repeat=3):
        net.offload(net.node, "tx", node)
        net.offload(net.balancer, "tx", public, interface="public")
        for interface in ("public", "private"):
            net.offload(net.balancer, "gro", gro, interface=interface)
        assert_forwards(net, data, DATAGRAMS, size=1200)
        assert wrong_checksums(net) == 0, f"node tx {node}, public tx {public}, gro {gro}"
    assert segments(net) - before >= PACKETS
    dataplane.close()
