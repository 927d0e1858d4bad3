"""Simulates the announcements of floating addresses on one interface."""

from collections.abc import Container

from gale.core.floating.address_state import AddressState, Logged, Probe, Role, Situation, transition
from gale.core.floating.announcements import (
    ARP_PER_SECOND,
    AddressOnInterface,
    AnnouncementScheduler,
    FrameKind,
)
from gale.core.floating.without_quorum import ASK_MS

OTHER, ADDRESS = "02:00:00:00:00:02", "203.0.113.0"


class Port:
    """A Port simulates a load balancer that has public and source addresses on one interface."""

    def __init__(self, count: int = 1, arp_per_second: int | None = ARP_PER_SECOND) -> None:
        self.now_ms, self.announcing = 0, AnnouncementScheduler(arp_per_second, 0)
        self.states = [AddressState()] * count
        self.is_cut_off = False  # This is passed to each search.
        self.targets = [
            AddressOnInterface(number, f"{network}.{number}", "eth0", "eth0", identifies_holder)
            for number in range(count)
            for network, identifies_holder in (("10.0.0", False), ("203.0.113", True))
        ]
        self.announcing.set_addresses(self.targets, (), 0)
        self.sent: list[tuple[int, str, FrameKind]] = []

    def run(self, ms: int, quorum: bool = True, answered: Container[int] = (), by_other_machine: bool = False) -> None:
        for now_ms in range(self.now_ms, self.now_ms + ms, 20):
            if not quorum and now_ms % ASK_MS == 0:
                found = self.announcing.search(now_ms, self.is_cut_off)
                here = Situation(now_ms, quorum=False, size=3, turn=0, is_cut_off=True)
                self.states = [
                    transition(state, here, Logged(), Probe(number in found))
                    for number, state in enumerate(self.states)
                ]
                for number in self.taken - self.announcing.held.keys():
                    self.announcing.hold(number, now_ms)
                for number in self.announcing.held.keys() - self.taken:
                    self.announcing.release(number)
            for target, message in self.announcing.due(now_ms):
                self.sent.append((now_ms, target.address, message))
                if message is FrameKind.PROBE and target.identifies_holder and target.number in answered:
                    self.announcing.record_claim(target.address, OTHER, not by_other_machine, now_ms)
        self.now_ms += ms

    @property
    def taken(self) -> set[int]:
        return {number for number, state in enumerate(self.states) if state.role is Role.STANDING_IN}

    def announced(self, address: str = ADDRESS) -> list[int]:
        return [
            at_ms for at_ms, announced, message in self.sent if announced == address and message is not FrameKind.PROBE
        ]

    @property
    def most_a_second(self) -> int:
        return max(sum(begin <= at_ms <= begin + 1_000 for at_ms, *_ in self.sent) for begin, *_ in self.sent)
