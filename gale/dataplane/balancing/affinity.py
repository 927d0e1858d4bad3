"""Maintains the maps that keep a client with the member that has its open flows (bpf/nat/affinity.c)."""

import time
from collections import Counter

import structlog

from gale.core.forwarding.view import StickyMembers
from gale.core.steps import Steps
from gale.dataplane.counters import run_on_flows
from gale.dataplane.listening.directory import service_tag
from gale.dataplane.programs.program import Program
from gale.errors import DataplaneError
from gale.runtime.runner import Job

SCAN_PAUSE_S = 0.5
CLOSING_AFTER_S = 10
"""A draining member's flows still become anchors for this long, because a new standby gets their copies late."""


class ClientAffinity:
    """ClientAffinity writes the members that keep their clients, and offers the open flows as anchors."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._map = program.maps["connection_counts"]
        self._draining: dict[int, tuple[str, int]] = {}  # the service and the number, by the key in the map
        self._first_scan_s: dict[int, float] = {}  # for the same keys
        self.scans = Job(lambda: self.scan(time.monotonic()))

    def set_members(self, service: str, before: StickyMembers, members: StickyMembers) -> None:
        """Replace a service's members. A full map must not hold up the change of the slots."""
        for number, version in dict(before.items() ^ members.items()):
            key = service_tag(service) ^ (number << 8 | version)
            self._draining.pop(key, None)
            self._first_scan_s.pop(key, None)
            try:
                self._map.update(key, self._map.Leaf()) if (number, version) in members else self._map.delete(key)
                if members.get((number, version)):
                    self._draining[key] = service, number
            except DataplaneError as error:
                structlog.get_logger().warning("a member cannot keep its clients", service=service, error=str(error))

    def scan(self, now_s: float) -> Steps[None]:
        """Offer all established flows as anchors, and then stop that for members that have drained for a while."""
        self._first_scan_s = dict.fromkeys(self._draining, now_s) | self._first_scan_s
        yield from run_on_flows(self._program, for_affinity=True)
        for key, first_s in self._first_scan_s.items():
            if now_s - first_s >= CLOSING_AFTER_S and not (member := self._map[key]).is_closing:
                self._map[key] = self._map.Leaf(is_closing=1, followers=member.followers)

    def followers(self) -> Counter[tuple[str, int]]:
        """Return how many flows each draining member has got during its drain, by its service and number."""
        counts = Counter[tuple[str, int]]()
        for key, member in self._draining.items():
            counts[member] += self._map[key].followers
        return counts
