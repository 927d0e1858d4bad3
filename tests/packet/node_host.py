"""Provide two linked namespaces, a node and a load balancer, for tests of the changes that gale-node makes."""

import json
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager

from gale.linux.netlink.tc_hook import TcHook
from tests.packet.network import namespace, namespaces, run, wait_for_carrier

LB, LB6, CLIENT, CLIENT6, UNKNOWN_HOST = "10.0.0.2", "fd00::2", "10.0.0.7", "fd00::7", "10.0.0.9"
MAC_CLIENT = "02:00:00:00:00:07"
NODE, NODE6 = "10.0.0.11", "fd00::11"


class Net:
    """A Net is the two namespaces. Tests send and capture frames on the load balancer's side, which is `outside`.

    outside: a load balancer     eth0 ──── eth0     node
             10.0.0.2, fd00::2                      10.0.0.11, fd00::11
    """

    def __init__(self, outside: str, node: str) -> None:
        self.outside, self.node = outside, node
        self.mac = self._mac(node)
        self.mac_outside = self._mac(outside)

    def _mac(self, where: str) -> str:
        return run("ip", "-n", where, "-br", "link", "show", "eth0").split()[2]

    def inside(self, *command: str) -> str:
        """Run a command on the node, and return its output."""
        return run("nsenter", f"--net=/run/netns/{self.node}", *command)

    def move_to(self, interface: str) -> None:
        """Move the node's addresses from eth0 to an interface that has none."""
        self.inside("ip", "address", "flush", "dev", "eth0")
        self.inside("ip", "link", "set", interface, "up")
        for address in (f"{NODE}/24", f"{NODE6}/64"):
            self.inside("ip", "address", "add", address, "dev", interface, *(["nodad"] if ":" in address else []))
        for address in (CLIENT, CLIENT6):
            self.inside("ip", "neigh", "replace", address, "lladdr", MAC_CLIENT, "dev", interface)

    def programs(self) -> list[tuple[str, int | None]]:
        """Return each of the node's interfaces with the mode in which its XDP program is attached."""
        links = json.loads(self.inside("ip", "-j", "link"))
        return [(link["ifname"], link.get("xdp", {}).get("mode")) for link in links]

    def machine(self) -> tuple[object, ...]:
        """Return a snapshot of everything that gale-node may change, as the system's own tools show it.

        Link-local addresses are left out, because they appear with a delay.
        """
        links = json.loads(self.inside("ip", "-j", "address"))
        addresses = [(entry["local"], entry["scope"]) for link in links for entry in link["addr_info"]]
        settings = self.inside("sysctl", "-a", "--pattern", r"^net\.ipv[46]\.conf\..*\.(arp_|rp_filter|accept_)")
        qdiscs = self.inside("tc", "qdisc", "show", "dev", "eth0")
        filters = self.inside("tc", "filter", "show", "dev", "eth0", "egress")
        with namespace(self.node):
            running = [entry.name for entry in TcHook(socket.if_nametoindex("eth0"), "egress").filters()]
        return (
            running,
            sorted(address for address in addresses if address[1] != "link"),
            self.programs(),
            settings,
            qdiscs,
            re.sub(r"id \d+", "", filters),
        )


@contextmanager
def machine() -> Iterator[Net]:
    with namespaces("outside", "node") as (outside, node):
        run("ip", "-n", outside, "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", node)
        for name, address, address6 in ((outside, LB, LB6), (node, NODE, NODE6)):
            run("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", name, "address", "add", f"{address6}/64", "dev", "eth0", "nodad")
            run("ip", "-n", name, "link", "set", "eth0", "up")
            run("nsenter", f"--net=/run/netns/{name}", "ethtool", "-K", "eth0", "tx", "off")
        wait_for_carrier(outside, "eth0")
        for address in (CLIENT, CLIENT6):  # No machine has these, so the tests build their packets by hand.
            run("ip", "-n", node, "neigh", "add", address, "lladdr", MAC_CLIENT, "dev", "eth0")
        yield Net(outside, node)
