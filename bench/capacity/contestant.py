"""Defines what a turn needs to know about a load balancer."""

from collections.abc import Iterator
from contextlib import contextmanager

from bench.capacity.cases import Case
from bench.capacity.machines import Machine
from bench.capacity.reflector import Activity, Route, Side
from gale_lab.topology import CLIENTS_PORT

RING_WINDOW = 192
"""RING_WINDOW frames may be in flight, which leaves room in a veth's ring of 256 for the machine's own traffic."""
HANDSHAKE_WINDOW = 64


class Contestant:
    """A Contestant is a load balancer that runs on a machine of its own, and by default uses that one's addresses."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    def route(self, case: Case) -> Route:
        machine = self.machine
        service, source = self.addresses(case.version)
        return Route(machine.ifindexes, machine.macs, service, self.port(case), source, case.is_udp)

    def addresses(self, version: int) -> tuple[str, str]:
        """Return the address that clients connect to, and the one from which servers get their connections."""
        public, private = self.machine.instance.links
        return public.address(version), private.address(version)

    def port(self, case: Case) -> int:
        return CLIENTS_PORT

    def window(self, case: Case) -> int:
        """Return how much work may be in flight, without a frame being lost."""
        return HANDSHAKE_WINDOW if case.activity is Activity.CONNECT else RING_WINDOW

    def sends_xdp_frames(self, towards: Side) -> bool:
        """Return whether packets for that side leave as XDP frames, rather than as socket buffers."""
        return False

    def settle(self) -> None:
        """Wait until the work that earlier traffic has caused is done."""

    @contextmanager
    def watched(self, case: Case) -> Iterator[list[str]]:
        """Yield a list, and add to it what has gone wrong during the block, by the load balancer's own account."""
        yield []
