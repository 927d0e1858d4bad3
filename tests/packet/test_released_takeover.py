"""Test takeovers under live traffic: from released builds, and while packets are forwarded through TC."""

import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.packet import needs
from tests.packet.live import SETTINGS4, started
from tests.packet.network import Network
from tests.packet.restarts import continuous_traffic
from tests.support import released

pytestmark = [
    pytest.mark.release("it compiles the released builds"),
    needs.NAMESPACES,
    needs.ETHTOOL,
    pytest.mark.timeout(400),
]

START = """
import os, sys
from tests.packet.live import SETTINGS4, started
from tests.packet.network import Network
started(Network(*sys.argv[1:]), SETTINGS4)
os._exit(0)
"""


@pytest.mark.parametrize("version", released.COMMITS)
def test_from_the_released_build(net: Network, tmp_path: Path, version: str) -> None:
    released.unpack(tmp_path, version)
    names = net.client, net.balancer, net.node
    subprocess.run([sys.executable, "-c", START, *names], cwd=tmp_path, env={"PYTHONPATH": str(tmp_path)}, check=True)
    # The kernel drops packets that leave an interface while a qdisc is added to it. Releases before 0.4.0 leave no
    # qdisc behind, so it is added here, before the traffic starts.
    if version < "0.4.0":
        subprocess.run(
            ["tc", "-n", net.balancer, "qdisc", "add", "dev", SETTINGS4.public_interface, "clsact"], check=True
        )
    with ExitStack() as stack, continuous_traffic(net, stack):
        started(net, replace(SETTINGS4, hook="tc" if version == "0.4.0" else "xdp")).close()
        started(net, SETTINGS4).close()


def test_while_packets_are_forwarded_through_tc(net: Network) -> None:
    """The new TC program recognises frames that the previous XDP program has marked."""
    net.offload(net.node, "gro", "off")
    dataplane = started(net, SETTINGS4)
    with ExitStack() as stack, continuous_traffic(net, stack):
        for _ in range(3):
            dataplane.close()
            dataplane = started(net, SETTINGS4)
            assert all(hop.handover for hop in dataplane.nodes.next_hops(1))
    dataplane.close()
