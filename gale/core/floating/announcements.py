"""When a load balancer announces its floating addresses, probes for other holders, and defends them (RFC 5227).

A switch with ARP inspection disables a port that sends more than 15 ARP frames a second. So each port has a budget, and
probes are rare where they cost the holder an answer. Clients wait for the first announcement of an address that has
moved, so that one may exceed the budget, unless the operator has set `arp_per_second`.
"""

from collections import defaultdict, deque
from collections.abc import Container, Iterable
from dataclasses import dataclass
from functools import partial
from math import inf

from gale.core.floating.frames import AddressOnInterface as AddressOnInterface
from gale.core.floating.frames import FrameKind as FrameKind
from gale.core.floating.range_announcements import RangeAnnouncements, Urgency

ARP_PER_SECOND = 10
"""The budget without `arp_per_second`. It leaves room for answers, and for the kernel's own requests."""
ROUTINE_SHARE = 0.6
"""Of the budget. The rest is kept for first announcements."""
PAUSES_MS = (20, 80, 200, 700, 2_000)
"""Between the first announcements."""
EVERY_MS = 10_000
"""Between later announcements, and between probes, of one address."""
PROBES_MS, SEARCH_PROBES_MS = 2_000, 1_000
"""Between a port's probes that a holder may answer."""
RETRY_MS = 200
"""In a search, after a probe without an answer."""
SEARCH_MS, NEW_SEARCH_MS = 300, 2_000
"""A search pauses so long after the last call, and begins anew after so long."""
DEFENCES_MS = 250
"""Between two defences, because the other machine may defend the address too."""
HANDOVER_GRACE_MS = 1_000
"""The last holder's frames may still arrive for so long."""
YIELD_MS = 3_000
"""A load balancer that was cut off may have taken the address, and gives it up within this time after its return."""
CONFLICT_MS = 25_000
"""A conflict ends when the other machine has been silent for so long, and has not answered a probe."""
DISCOVERY_MS = 12_000
"""After this time, every holder has shown that it is a load balancer. Version 0.3.0 does so every 10 seconds."""
PRIORITY_WINDOW_MS = 300
"""Where the budget is too small for a range's addresses, it is kept so long for those with clients."""
CONFLICTS_MAX = 16
"""With so many, further addresses of ranges are only announced again."""
SLOW_S = 2
_SECOND_MS = 1_000


def slow_failover_warning(ranged: Iterable[str], arp_per_second: int | None) -> str:
    """A warning if a new holder needs long to announce these addresses; else empty."""
    count = sum(":" not in address for address in ranged)
    if arp_per_second is None or count <= SLOW_S * arp_per_second:
        return ""
    return (
        f"after a failover, {count} IPv4 addresses in ranges take at least {count // arp_per_second} s to announce:"
        " raise or remove public_interface.arp_per_second if the switch allows it"
    )


@dataclass(slots=True)
class _Timers:
    announce_ms: float = inf  # when the next announcement is due
    moved: bool = False  # the address has not been announced since it came to this place
    announcements: int = 0
    announced_ms: float = -inf
    probed_ms: float = -inf
    unanswered: bool = False  # the last probe
    suspect: bool = False  # a search asks for it quickly


class AnnouncementScheduler:
    """Of frames that are due at once, earlier places go first."""

    def __init__(self, arp_per_second: int | None, now_ms: int) -> None:
        self._rate, self._started_ms = arp_per_second or ARP_PER_SECOND, now_ms
        self._limits_first = arp_per_second is not None
        self._timers: dict[AddressOnInterface, _Timers] = {}
        self._ranged: dict[str, list[AddressOnInterface]] = {}  # by address; they have timers only during a conflict
        self._rounds = RangeAnnouncements(), RangeAnnouncements()  # of IPv4 and IPv6
        self.held: dict[int, int] = {}  # number -> since when
        self._sent_ms = defaultdict[str, deque[int]](deque)  # port -> its ARP frames of the last second
        self._ranged_ms = defaultdict[str, deque[int]](deque)  # and those of the rounds
        self._probed_ms: dict[tuple[str, bool], int] = {}  # by port and IP version
        self._searched_ms = -inf
        self._claimed: set[int] = set()  # since the last search
        self._conflicts: dict[AddressOnInterface, tuple[str, int]] = {}  # the other MAC address, and when it was heard
        self._yielding_ms: dict[AddressOnInterface, int] = {}  # conflicts with load balancers only -> when they began

    def set_addresses(
        self, targets: Iterable[AddressOnInterface], changed: Iterable[str], now_ms: int, new_mac: Container[str] = ()
    ) -> None:
        """`changed`: interfaces whose neighbours may be wrong now. `new_mac`: those where they certainly are."""
        again, targets = set(changed), list(targets)
        before, self._ranged = {target for each in self._ranged.values() for target in each}, {}
        for target in before.difference(targets):
            self._rounds[":" in target.address].end(target)
        for target in (target for target in targets if target.ranged):
            self._ranged.setdefault(target.address, []).append(target)
            if target.number in self.held and (target not in before or target.interface in new_mac):
                self._rounds[":" in target.address].begin(target, now_ms)
            elif target.number in self.held and target.interface in again:
                self._rounds[":" in target.address].repeat(target, now_ms)
        targets = [target for target in targets if not target.ranged or target in self._conflicts]
        kept = {target: timers for target, timers in self._timers.items() if target.interface not in again}
        known = {
            target for target, timers in self._timers.items() if not timers.moved and target.interface not in new_mac
        }
        self._timers = {
            target: kept.get(target)
            or _Timers(now_ms if target.number in self.held else inf, moved=target not in known)
            for target in targets
        }

    def hold(self, number: int, now_ms: int) -> None:
        self.held[number] = now_ms
        for timers in self._timers_of(number):
            timers.announce_ms, timers.announcements, timers.probed_ms = now_ms, 0, -inf
            timers.moved = True
        targets = self._ranged_of(number)
        scarce = self._limits_first and sum(":" not in target.address for target in targets) > self._rate
        for target in targets:
            six = ":" in target.address
            self._rounds[six].begin(target, now_ms + (PRIORITY_WINDOW_MS if scarce and not six else 0))

    def prioritise(self, addresses: Iterable[str]) -> None:
        """These addresses have clients."""
        for address in addresses:
            self._rounds[":" in address].prioritise(self._ranged.get(address, ()))

    def release(self, number: int) -> None:
        del self.held[number]
        for timers in self._timers_of(number):
            timers.announce_ms, timers.probed_ms = inf, -inf
        for target in self._ranged_of(number):
            self._rounds[":" in target.address].end(target)

    def record_claim(
        self, address: str, mac: str, from_load_balancer: bool, now_ms: int, was_load_balancer: bool = False
    ) -> None:
        """Another machine says that it has this address. `was_load_balancer`: it was a load balancer before it fell
        silent."""
        for target in self._ranged.get(address, ()):
            if from_load_balancer and self._is_searching(now_ms):
                self._claimed.add(target.number)
            elif target.number in self.held and target not in self._timers:
                if from_load_balancer or len(self._conflicts) >= CONFLICTS_MAX:
                    self._rounds[":" in address].repeat(target, now_ms)
                else:
                    self._timers[target] = _Timers()
        for target, timers in self._timers.items():
            if target.address != address:
                continue
            since_ms = self.held.get(target.number)
            may_be_one = since_ms is None and now_ms - self._started_ms < DISCOVERY_MS
            if target.identifies_holder and (from_load_balancer or may_be_one):
                self._claimed.add(target.number)
                for each in self._timers_of(target.number):
                    each.unanswered, each.suspect = False, since_ms is not None
            if since_ms is None or (from_load_balancer and self._is_searching(now_ms)):
                continue  # without a lease it yields
            timers.announce_ms = min(timers.announce_ms, max(now_ms, timers.announced_ms + DEFENCES_MS))
            if target not in self._conflicts:
                timers.announce_ms, timers.announcements = now_ms, 0
            if not from_load_balancer or now_ms - since_ms > HANDOVER_GRACE_MS:
                if not (from_load_balancer or was_load_balancer):
                    self._yielding_ms.pop(target, None)
                elif target not in self._conflicts:
                    self._yielding_ms[target] = now_ms
                self._conflicts[target] = mac, now_ms

    @property
    def conflicts(self) -> dict[str, str]:
        """Address that is held here -> MAC address of another machine that claims it.

        A load balancer counts only when it does not yield, as one of another cluster with the same address does not."""
        return {
            target.address: mac
            for target, (mac, received_ms) in self._conflicts.items()
            if received_ms - self._yielding_ms.get(target, -inf) > YIELD_MS
        }

    def search(self, now_ms: int) -> frozenset[int]:
        """Look for holders, as long as this is called. Returns the addresses that another load balancer may hold: it
        has said so since the last call, or no probe has gone unanswered yet."""
        asked = {target: timers for target, timers in self._timers.items() if target.identifies_holder}
        anew = now_ms - self._searched_ms > NEW_SEARCH_MS
        # A holder that has fallen silent probably had more addresses.
        if anew or any(t.unanswered and not t.suspect and now_ms - t.probed_ms >= RETRY_MS for t in asked.values()):
            for timers in asked.values():
                timers.suspect, timers.unanswered = True, timers.unanswered and not anew
        claimed, self._claimed, self._searched_ms = self._claimed, set(), now_ms
        unknown = {target.number for target, timers in asked.items() if not timers.unanswered}
        return frozenset(claimed | (unknown - self.held.keys()))

    def due(self, now_ms: int) -> list[tuple[AddressOnInterface, FrameKind]]:
        """The frames to send now."""
        self._conflicts = {
            target: heard for target, heard in self._conflicts.items() if self._conflict_persists(target, now_ms)
        }
        self._yielding_ms = {target: ms for target, ms in self._yielding_ms.items() if target in self._conflicts}
        for target in [target for target in self._timers if target.ranged and target not in self._conflicts]:
            del self._timers[target]
        waiting: list[
            tuple[bool, float, AddressOnInterface, bool]
        ] = []  # whether it is routine, since when, where, a probe?
        for target, timers in self._timers.items():
            if timers.announce_ms <= now_ms:
                waiting.append((timers.announcements > 0, timers.announce_ms, target, False))
            elif (probe_ms := self._probe_ms(target, timers, now_ms)) <= now_ms:
                waiting.append((True, probe_ms, target, True))
        frames = []
        for routine, _, target, probes in sorted(waiting, key=lambda each: each[:2]):
            urgency = Urgency.ROUTINE if routine else Urgency.FIRST if self._timers[target].moved else Urgency.URGENT
            if (not probes or self._may_probe(target, now_ms)) and self._spend_budget(target, urgency, now_ms):
                frames.append((target, self._probe(target, now_ms) if probes else self._announce(target, now_ms)))
        for rounds in self._rounds if self._ranged else ():
            frames += rounds.due(now_ms, partial(self._spend_budget, now_ms=now_ms, in_round=True))
        return frames

    def _ranged_of(self, number: int) -> list[AddressOnInterface]:
        return [target for targets in self._ranged.values() for target in targets if target.number == number]

    def _timers_of(self, number: int) -> list[_Timers]:
        return [timers for target, timers in self._timers.items() if target.number == number]

    def _is_searching(self, now_ms: int) -> bool:
        return now_ms - self._searched_ms <= SEARCH_MS

    def _conflict_persists(self, target: AddressOnInterface, now_ms: int) -> bool:
        if target.number not in self.held or target not in self._timers:
            return False
        _, received_ms = self._conflicts[target]
        return (
            now_ms - received_ms < CONFLICT_MS
            or not received_ms < self._timers[target].probed_ms < now_ms - RETRY_MS / 2
        )

    def _probe_ms(self, target: AddressOnInterface, timers: _Timers, now_ms: int) -> float:
        if target.identifies_holder and self._is_searching(now_ms):
            return timers.probed_ms + RETRY_MS
        return timers.probed_ms + EVERY_MS if target.identifies_holder or target.number in self.held else inf

    def _may_probe(self, target: AddressOnInterface, now_ms: int) -> bool:
        quiet_ms = now_ms - self._probed_ms.get((target.port, ":" in target.address), -inf)
        if self._is_searching(now_ms):
            return self._timers[target].suspect or quiet_ms >= SEARCH_PROBES_MS
        return quiet_ms >= PROBES_MS

    def _spend_budget(self, target: AddressOnInterface, urgency: Urgency, now_ms: int, in_round: bool = False) -> bool:
        """Rounds get what the other frames leave. Frames that exceed the budget count too, so the others wait."""
        if ":" in target.address:
            return True
        sent_ms, ranged_ms = self._sent_ms[target.port], self._ranged_ms[target.port]
        for times in (sent_ms, ranged_ms):
            while times and now_ms - times[0] > _SECOND_MS:
                times.popleft()
        total = len(sent_ms) + len(ranged_ms)
        if total >= self._rate and (self._limits_first or urgency is not Urgency.FIRST):
            return False
        if urgency is Urgency.ROUTINE and (total if in_round else len(sent_ms)) >= self._rate * ROUTINE_SHARE:
            return False
        (ranged_ms if in_round else sent_ms).append(now_ms)
        return True

    def _probe(self, target: AddressOnInterface, now_ms: int) -> FrameKind:
        timers = self._timers[target]
        timers.probed_ms, timers.unanswered = now_ms, True
        if not (timers.suspect and self._is_searching(now_ms)):
            self._probed_ms[target.port, ":" in target.address] = now_ms
        return FrameKind.PROBE

    def _announce(self, target: AddressOnInterface, now_ms: int) -> FrameKind:
        """In a conflict every second: the other machine's answers to clients are not heard here."""
        timers, later_ms = self._timers[target], _SECOND_MS if target in self._conflicts else EVERY_MS
        count = timers.announcements
        timers.announce_ms = now_ms + (min(PAUSES_MS[count], later_ms) if count < len(PAUSES_MS) else later_ms)
        timers.announcements, timers.announced_ms, timers.moved = count + 1, now_ms, False
        return FrameKind.REPLY if count % 2 else FrameKind.REQUEST
