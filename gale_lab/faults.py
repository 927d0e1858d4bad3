"""Injects faults into a lab: it disconnects interfaces, cuts the power, pauses programs and moves addresses."""

import signal
import time
from functools import partial

from gale.errors import LabError
from gale_lab import netns, network, processes, switch_ports
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from gale_lab.topology import InstanceRole

STOPPED_WITHIN_S = 5.0
DETACHED_WITHIN_S = 120.0


class Faults:
    """Faults injects faults into one lab and remembers them. Call `repair` at the end to undo them all."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._cut: set[tuple[str, str]] = set()
        self._paused: set[str] = set()
        self._moved: set[str] = set()

    def cut(self, name: str, interface: str = "private") -> None:
        """Stop all traffic of an interface, while its link stays up."""
        topology = self._lab.topology
        self._cut.add((name, interface))
        switch_ports.set_port(topology, topology.instance(name), interface, carries=False)

    def heal(self, name: str, interface: str = "private") -> None:
        """Let an interface that was cut carry traffic again."""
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
        """Cut all interfaces of an instance, so that it looks dead to the others."""
        topology = self._lab.topology
        interfaces = [link.interface for link in topology.instance(name).links]
        self._cut.update((name, interface) for interface in interfaces)
        switch_ports.set_port(topology, topology.instance(name), *interfaces, carries=False)

    def power_off(self, name: str) -> None:
        """Simulate a power loss: all interfaces go silent at once, and the programs are killed. Files stay intact."""
        self._lab.running(name)  # This refuses an instance that has no programs, before anything is cut.
        self.isolate(name)
        self._lab.kill(name)

    def power_on(self, name: str) -> None:
        """Boot a machine after `power_off`. A load balancer's kernel has lost its BPF programs and flows."""
        if self._lab.running(name):
            raise LabError(f"{name} is running; it can be powered on only after a power-off")
        instance = self._lab.topology.instance(name)
        if instance.role is InstanceRole.LOAD_BALANCER:
            self.detach(name)
        for link in instance.links:
            self.heal(name, link.interface)
        self._lab.start(name)

    def detach(self, name: str) -> None:
        """Remove the BPF programs and flows that a stopped gale-lb has left in its kernel."""
        command = python("gale.cli.lb", "--config", str(self._lab.store.config(name)), "--detach")
        if (result := self._lab.run(name, command, DETACHED_WITHIN_S)).returncode:
            raise LabError(f"{name}: {result.stderr.strip()}")

    def move_address(self, name: str, through: str) -> None:
        """Route the virtual address of load balancer `name` to load balancer `through`."""
        topology = self._lab.topology
        if not topology.layout.virtual:
            raise LabError("the lab has no virtual addresses: gale-lab up --virtual")
        lb = topology.instance(name)
        new_owner = topology.instance(through)
        if {lb.role, new_owner.role} != {InstanceRole.LOAD_BALANCER}:
            raise LabError(f"{name} or {through} is not a load balancer: addresses move only between load balancers")
        routes = [topology.virtual_route(lb, new_owner, version) for version in topology.layout.versions]
        for sender in topology.senders:
            netns.inside(sender.namespace, partial(network.set_routes, routes))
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
                raise LabError(f"{name} did not stop after SIGSTOP")
            time.sleep(processes.POLL_S)

    def resume(self, name: str) -> None:
        """Let the programs of a paused instance continue."""
        for process in self._lab.running(name).values():
            processes.send(process, signal.SIGCONT)
        self._paused.discard(name)
