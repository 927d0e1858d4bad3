"""Configure a node's programs for a network of namespaces."""

import struct

from gale.dataplane.encoding.address import packed
from gale.dataplane.programs.program import Program
from tests.packet.network import NODE, NODE6, PRIVATE, PRIVATE6

VIP, VIP6 = "192.0.2.80", "2001:db8:5::80"
PORT, SEGMENT = 80, 1300


def fill(program: Program) -> None:
    for name, addresses, value in (
        ("load_balancers", (PRIVATE, PRIVATE6), 1),
        ("own_addresses", (NODE, NODE6), 1),
        ("segments", (VIP, VIP6), SEGMENT),
    ):
        program.maps[name].update_many({packed(address): struct.pack("=I", value) for address in addresses})
