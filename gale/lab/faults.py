"""Faults of a lab: disconnected interfaces, paused programs, moved addresses."""

import signal
import time
from functools import partial

from gale.errors import LabError
from gale.lab import netns, network, processes, switch_ports
from gale.lab.cluster import Lab
from gale.lab.topology import InstanceRole

STOPPED_WITHIN_S = 5.0


class Faults:
    """Call `repair` in the end."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._cut: set[tuple[str, str]] = set()
        self._paused: set[str] = set()
        self._moved: set[str] = set()

    def cut(self, name: str, interface: str = "private") -> None:
        """Stop all traffic of an interface. Its link stays up."""
        topology = self._lab.topology
        self._cut.add((name, interface))
        switch_ports.set_port(topology, topology.instance(name), interface, carries=False)

    def heal(self, name: str, interface: str = "private") -> None:
        topology = self._lab.topology
        switch_ports.set_port(topology, topology.instance(name), interface, carries=True)
        self._cut.discard((name, interface))

    def repair(self) -> None:
        """Undo every fault that this object has caused."""
        for name, interface in tuple(self._cut):
            self.heal(name, interface)
        for name in tuple(self._moved):
            self.move_address(name, name)
        for name in tuple(self._paused):
            self.resume(name)

    def isolate(self, name: str) -> None:
        """Cut all its interfaces: to the others its machine looks dead."""
        for link in self._lab.topology.instance(name).links:
            self.cut(name, link.interface)

    def move_address(self, name: str, through: str) -> None:
        """Route the virtual address of load balancer `name` to load balancer `through`."""
        topology = self._lab.topology
        if not topology.layout.virtual:
            raise LabError("the lab has no virtual addresses: gale-lab up --virtual")
        lb, taker = topology.instance(name), topology.instance(through)
        if {lb.role, taker.role} != {InstanceRole.LOAD_BALANCER}:
            raise LabError(f"{name} or {through} is no load balancer: only these have addresses that move")
        routes = [topology.virtual_route(lb, taker, version) for version in topology.layout.versions]
        for place in topology.senders:
            netns.inside(place.namespace, partial(network.set_routes, routes))
        self._moved.discard(name)
        if name != through:
            self._moved.add(name)

    def pause(self, name: str) -> None:
        """Suspend a load balancer's or a node's programs, as when a virtual machine is migrated."""
        self._paused.add(name)
        running = self._lab.running(name).values()
        for process in running:
            processes.send(process, signal.SIGSTOP)
        deadline = time.monotonic() + STOPPED_WITHIN_S
        while any(processes.state(process) not in ("T", None) for process in running):
            if time.monotonic() > deadline:
                raise LabError(f"{name} does not stop for SIGSTOP")
            time.sleep(processes.POLL_S)

    def resume(self, name: str) -> None:
        for process in self._lab.running(name).values():
            processes.send(process, signal.SIGCONT)
        self._paused.discard(name)
