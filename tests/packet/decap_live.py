"""Configure a node's programs for a network of namespaces."""

from gale.linux.netlink.attach import attach_filter, attach_xdp
from tests.packet.decap import VIP, VIP6, Node
from tests.packet.network import NODE, NODE6, PRIVATE, PRIVATE6, Network, namespace

PORT, SEGMENT = 80, 1300


def prepare_node(net: Network, egress: str) -> None:
    """Give the node both service addresses and its programs. Its replies leave through the interface `egress`."""
    program = Node((PRIVATE, PRIVATE6), (NODE, NODE6), {VIP: SEGMENT, VIP6: SEGMENT}).program
    for address in (VIP, VIP6):
        net.ip(net.node, "address", "add", address, "dev", "lo")
    with namespace(net.node):
        attach_xdp("eth0", program.fds["gale_decap"], "gale_decap")
        attach_filter(egress, program.fds["gale_clamp"], "gale_clamp", "egress")
