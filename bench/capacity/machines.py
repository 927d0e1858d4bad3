"""Connects the contestants' machines to the reflector, and gives the test's core to one of them at a time.

Both links of a machine have NAPI threads, which do all its packet work. The reflector runs at the switch's ends of
these links. During a turn, those ends are polled by a timer, so that the contestant does not pay for waking them.
"""

import os
import socket
import struct
from collections.abc import Container, Iterator
from contextlib import contextmanager
from functools import partial

from bench.capacity import cores
from bench.capacity.cores import Priority
from bench.capacity.reflector import CAROUSEL, CAROUSEL_END, CLIENTS, Reflector, Side
from bench.forwarder_lab import LOAD_CORE, shell, start_napi_thread
from gale.linux.netlink.attach import attach_filter, attach_xdp, detach_xdp
from gale_lab import netns
from gale_lab.processes import PROC
from gale_lab.topology import Instance, Topology

LINKS = ("public", "private")
"""LINKS has the interface of a machine towards each side."""
POLLS = 20
CAROUSEL_NICE = -10
TX_DROPPED = 12  # This is a column of /proc/net/dev.


class Machine:
    """A Machine is a load balancer of the lab. Its tuples have one entry for each side."""

    def __init__(self, topology: Topology, instance: Instance, reflector: Reflector) -> None:
        """Prepare the machine's links. Create it only after its own XDP programs are attached."""
        self.instance = instance
        self.name, self.namespace = instance.name, instance.namespace
        self.daemons: list[int] = []
        self._switch, self._programs = topology.switch_namespace, reflector.program.fds
        self._ports = tuple(topology.port(instance, link) for link in LINKS)
        self.ifindexes = tuple(ifindex(self._switch, port) for port in self._ports)
        senders = topology.client, topology.node_instances[0]
        self.macs = tuple(_mac(instance, LINKS[side]) + _mac(senders[side], LINKS[side]) for side in Side)
        for side in Side:
            self._prepare_link(side)
        self.packet_threads = [start_napi_thread(self.namespace, link) for link in LINKS]
        self._port_threads = [start_napi_thread(self._switch, port) for port in self._ports]
        self.leave_test_core()

    def take_test_core(self, reflector_priority: Priority, poll_ns: int) -> None:
        cores.run_on_test_core([*self.packet_threads, *self.daemons])
        cores.run_on_load_core(self._port_threads, reflector_priority)
        self._poll_ports(poll_ns, POLLS)

    def leave_test_core(self) -> None:
        self._poll_ports(0, 0)
        cores.run_on_load_core([*self.packet_threads, *self._port_threads], Priority.WAITING_MACHINE)
        cores.run_on_load_core(self.daemons, Priority.DAEMON)

    def lost_frames(self) -> int:
        """Return how many frames the machine's links have lost in either direction, because a ring was full."""
        ends = (self.namespace, LINKS), (self._switch, self._ports)
        return sum(netns.inside(namespace, partial(_unsent_frames, interfaces)) for namespace, interfaces in ends)

    @contextmanager
    def segmentation_offload(self, side: Side) -> Iterator[None]:
        """Let the link towards a side take merged segments whole. A veth does that only if its peer has no XDP."""
        netns.inside(self._switch, partial(detach_xdp, self._ports[side], "reflect"))
        try:
            yield
        finally:
            self._attach_reflector(side)

    def _prepare_link(self, side: Side) -> None:
        port = self._ports[side]
        shell(self.namespace, f"ethtool -K {LINKS[side]} gro on")
        shell(self._switch, f"ethtool -K {port} gro on tx on; ethtool -K {port} tso off")
        # Socket buffers can bypass the NAPI thread, and must reach the load's core all the same.
        shell(self._switch, f"echo {1 << LOAD_CORE} >/sys/class/net/{port}/queues/rx-0/rps_cpus")
        self._attach_reflector(side)
        netns.inside(self._switch, partial(attach_filter, port, self._programs["absorb"], "absorb"))

    def _attach_reflector(self, side: Side) -> None:
        attach(self._switch, self._ports[side], self._programs["reflect"], "reflect")

    def _poll_ports(self, interval_ns: int, empty_polls: int) -> None:
        settings = f"echo {interval_ns} >gro_flush_timeout; echo {empty_polls} >napi_defer_hard_irqs"
        shell(self._switch, "\n".join(f"cd /sys/class/net/{port}; {settings}" for port in self._ports))


def route_to_clients(topology: Topology, instance: Instance) -> None:
    """Tell a machine that the reflector's clients are behind the lab's client."""
    for version, clients in CLIENTS.items():
        shell(instance.namespace, f"ip route replace {clients} via {topology.client.address('public', version)}")


def add_neighbours(topology: Topology, instance: Instance) -> None:
    """Give a machine its neighbours' MAC addresses. Its kernel would drop packets while it asks for them."""
    neighbours = [(topology.client, "public"), *((node, "private") for node in topology.node_instances)]
    commands = []
    for neighbour, link in neighbours:
        mac = _mac(neighbour, link).hex(":")
        commands += [f"ip neigh replace {neighbour.address(link, ip)} lladdr {mac} dev {link}" for ip in CLIENTS]
    shell(instance.namespace, "\n".join(commands))


def build_carousel(switch: str, reflector: Reflector) -> None:
    """Create the veth pair in which the reflector's spare frames circle."""
    shell(switch, f"ip link add {CAROUSEL} up type veth peer name {CAROUSEL_END}; ip link set {CAROUSEL_END} up")
    attach(switch, CAROUSEL_END, reflector.program.fds["generate"], "generate")
    entries = reflector.program.maps["carousel"]
    target = struct.pack("=I", ifindex(switch, CAROUSEL))
    for entry in range(entries.max_entries):
        netns.inside(switch, partial(entries.update, entry, target))
    thread = start_napi_thread(switch, CAROUSEL_END)
    os.sched_setaffinity(thread, {LOAD_CORE})
    os.setpriority(os.PRIO_PROCESS, thread, CAROUSEL_NICE)


def attach(namespace: str, interface: str, program: int, name: str) -> None:
    netns.inside(namespace, partial(attach_xdp, interface, program, name, ["native"]))


def ifindex(namespace: str, interface: str) -> int:
    return netns.inside(namespace, partial(socket.if_nametoindex, interface))


def _unsent_frames(interfaces: Container[str]) -> int:
    rows = map(str.split, (PROC / "thread-self/net/dev").read_text().splitlines())
    return sum(int(row[TX_DROPPED]) for row in rows if row[0].removesuffix(":") in interfaces)


def _mac(instance: Instance, link: str) -> bytes:
    return bytes.fromhex(shell(instance.namespace, f"cat /sys/class/net/{link}/address").replace(":", ""))
