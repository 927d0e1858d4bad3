"""Connects and disconnects instances at the ports of the lab's switch.

There are two kinds of faults. A disabled bridge port forwards no frames while the link stays up, as with a broken
switch, so no program is notified. An unplugged port makes the instance's interface lose its carrier. The switch can
also separate a group of instances from all others.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from pyroute2.iproute.linux import IPRoute

from gale.errors import LabError
from gale_lab import netns
from gale_lab.processes import namespace_command, run_command
from gale_lab.topology import Instance, Topology

DISABLED, FORWARDING = 0, 3
UP_WITHIN_S = 5.0
POLL_S = 0.01


def set_port(topology: Topology, instance: Instance, *interfaces: str, carries: bool) -> None:
    """Enable or disable forwarding on the switch ports of an instance's interfaces, all with one command."""
    commands = ""
    for interface in interfaces:
        if instance.address(interface) is None:
            raise LabError(f"{instance.name} has no {interface} interface")
        port = topology.port(instance, interface)
        netns.inside(topology.switch_namespace, partial(_wait_up, port))
        commands += f"link set dev {port} state {FORWARDING if carries else DISABLED}\n"
    run_command(namespace_command(topology.switch_namespace, ["bridge", "-batch", "-"]), commands)


def plug(topology: Topology, instance: Instance, interface: str, *, plugged: bool) -> None:
    """Bring a switch port up or down, so that the instance's interface gains or loses its carrier."""
    port = topology.port(instance, interface)
    run_command(namespace_command(topology.switch_namespace, ["ip", "link", "set", port, "up" if plugged else "down"]))


@contextmanager
def uplink_down(topology: Topology, *names: str) -> Iterator[None]:
    """Drop every frame between these instances and all others during the block, as when a hypervisor loses its uplink.

    The instances keep their carrier, and still reach each other on all networks.
    """
    ports = ", ".join(topology.port(one, link.interface) for one in map(topology.instance, names) for link in one.links)
    rules = f"iifname {{ {ports} }} oifname != {{ {ports} }} drop; iifname != {{ {ports} }} oifname {{ {ports} }} drop"
    nft = namespace_command(topology.switch_namespace, ["nft", "-f", "-"])
    run_command(nft, f"table bridge uplink {{ chain forward {{ type filter hook forward priority 0; {rules}; }}; }}\n")
    try:
        yield
    finally:
        run_command(nft, "delete table bridge uplink\n")


def is_plugged(topology: Topology, instance: Instance, interface: str) -> bool:
    port = topology.port(instance, interface)
    return bool(run_command(namespace_command(topology.switch_namespace, ["ip", "link", "show", "dev", port, "up"])))


def _wait_up(port: str) -> None:
    """Wait until a new port's link is up. Until then, the bridge refuses to change the port's state."""
    deadline = time.monotonic() + UP_WITHIN_S
    with IPRoute() as route:
        index = route.link_lookup(ifname=port)[0]
        while route.link("get", index=index)[0].get("operstate") != "UP":
            if time.monotonic() > deadline:
                raise LabError(f"the switch port {port} did not come up")
            time.sleep(POLL_S)
