"""Provide helpers for tests of which member gets a new flow."""

from collections import Counter
from typing import Any

from gale.dataplane.balancing.ejections import Ejections, MemberPort
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import SETTINGS, Balancer, with_listeners
from tests.packet.packets import BUILDER, WEB_ON_NODES, FrameBuilder


def serve(balancer: Balancer, **keys: Any) -> None:
    """Start the load balancer afresh, with the fields in `keys` set in every listener."""
    balancer.begin(with_listeners(SETTINGS, **keys))


def open_flows(
    balancer: Balancer, count: int = 40, builder: FrameBuilder = BUILDER, first: int = 2000, ejected_s: float = 0
) -> Counter[int]:
    """Open flows, and count them by node.

    `ejected_s` is how many seconds ago the ejected members are taken to have been ejected.
    """
    for key, entry in balancer.table("outliers").entries():
        entry.since = balancer.jiffies(-ejected_s)
        balancer.table("outliers").update(key, entry)
    frame, ports = bytes(builder.from_client("S")), range(first, first + count)
    at = 34 if builder.version == 4 else 54
    for port in ports:
        run_program(balancer.program.public_fd, frame[:at] + port.to_bytes(2) + frame[at + 2 :])
    return Counter(entry.node for entry in balancer.flows.entries() if entry.client_port in ports)


def eject(balancer: Balancer, node: int) -> MemberPort:
    """Eject a node's member from the choice for new flows, as outlier detection does."""
    member = MemberPort(node, WEB_ON_NODES, balancer.maps.generation(node), 4)
    Ejections(balancer.program.maps).eject(member, 1)
    return member
