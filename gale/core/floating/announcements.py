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

from gale.core.floating.presence import AddressOnInterface as AddressOnInterface
from gale.core.floating.presence import FrameKind as FrameKind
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
    in_doubt: bool = False  # a search asks for it quickly


class AnnouncementScheduler:
    """Of frames that are due at once, earlier places go first."""

    def __init__(self, arp_per_second: int | None, now_ms: int) -> None:
        self._rate, self._begun_ms = arp_per_second or ARP_PER_SECOND, now_ms
        self._limits_first = arp_per_second is not None
        self._places: dict[AddressOnInterface, _Timers] = {}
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
        self, places: Iterable[AddressOnInterface], changed: Iterable[str], now_ms: int, new_mac: Container[str] = ()
    ) -> None:
        """`changed`: interfaces whose neighbours may be wrong now. `new_mac`: those where they certainly are."""
        again, places = set(changed), list(places)
        before, self._ranged = {place for each in self._ranged.values() for place in each}, {}
        for place in before.difference(places):
            self._rounds[":" in place.address].end(place)
        for place in (place for place in places if place.ranged):
            self._ranged.setdefault(place.address, []).append(place)
            if place.number in self.held and (place not in before or place.interface in new_mac):
                self._rounds[":" in place.address].begin(place, now_ms)
            elif place.number in self.held and place.interface in again:
                self._rounds[":" in place.address].repeat(place, now_ms)
        places = [place for place in places if not place.ranged or place in self._conflicts]
        kept = {place: timers for place, timers in self._places.items() if place.interface not in again}
        known = {place for place, timers in self._places.items() if not timers.moved and place.interface not in new_mac}
        self._places = {
            place: kept.get(place) or _Timers(now_ms if place.number in self.held else inf, moved=place not in known)
            for place in places
        }

    def hold(self, number: int, now_ms: int) -> None:
        self.held[number] = now_ms
        for timers in self._timers_of(number):
            timers.announce_ms, timers.announcements, timers.probed_ms = now_ms, 0, -inf
            timers.moved = True
        places = self._ranged_of(number)
        scarce = self._limits_first and sum(":" not in place.address for place in places) > self._rate
        for place in places:
            six = ":" in place.address
            self._rounds[six].begin(place, now_ms + (PRIORITY_WINDOW_MS if scarce and not six else 0))

    def hurry(self, addresses: Iterable[str]) -> None:
        """These addresses have clients."""
        for address in addresses:
            self._rounds[":" in address].hurry(self._ranged.get(address, ()))

    def release(self, number: int) -> None:
        del self.held[number]
        for timers in self._timers_of(number):
            timers.announce_ms, timers.probed_ms = inf, -inf
        for place in self._ranged_of(number):
            self._rounds[":" in place.address].end(place)

    def hear(self, address: str, mac: str, of_load_balancer: bool, now_ms: int, was_one: bool = False) -> None:
        """Another machine says that it has this address. `was_one`: it was a load balancer before it fell silent."""
        for place in self._ranged.get(address, ()):
            if of_load_balancer and self._searches(now_ms):
                self._claimed.add(place.number)
            elif place.number in self.held and place not in self._places:
                if of_load_balancer or len(self._conflicts) >= CONFLICTS_MAX:
                    self._rounds[":" in address].repeat(place, now_ms)
                else:
                    self._places[place] = _Timers()
        for place, timers in self._places.items():
            if place.address != address:
                continue
            since_ms = self.held.get(place.number)
            may_be_one = since_ms is None and now_ms - self._begun_ms < DISCOVERY_MS
            if place.tells and (of_load_balancer or may_be_one):
                self._claimed.add(place.number)
                for each in self._timers_of(place.number):
                    each.unanswered, each.in_doubt = False, since_ms is not None
            if since_ms is None or (of_load_balancer and self._searches(now_ms)):
                continue  # without a lease it yields
            timers.announce_ms = min(timers.announce_ms, max(now_ms, timers.announced_ms + DEFENCES_MS))
            if place not in self._conflicts:
                timers.announce_ms, timers.announcements = now_ms, 0
            if not of_load_balancer or now_ms - since_ms > HANDOVER_GRACE_MS:
                if not (of_load_balancer or was_one):
                    self._yielding_ms.pop(place, None)
                elif place not in self._conflicts:
                    self._yielding_ms[place] = now_ms
                self._conflicts[place] = mac, now_ms

    @property
    def conflicts(self) -> dict[str, str]:
        """Address that is held here -> MAC address of another machine that claims it.

        A load balancer counts only when it does not yield, as one of another cluster with the same address does not."""
        return {
            place.address: mac
            for place, (mac, heard_ms) in self._conflicts.items()
            if heard_ms - self._yielding_ms.get(place, -inf) > YIELD_MS
        }

    def search(self, now_ms: int) -> frozenset[int]:
        """Look for holders, as long as this is called. Returns the addresses that another load balancer may hold: it
        has said so since the last call, or no probe has gone unanswered yet."""
        asked = {place: timers for place, timers in self._places.items() if place.tells}
        anew = now_ms - self._searched_ms > NEW_SEARCH_MS
        # A holder that has fallen silent probably had more addresses.
        if anew or any(t.unanswered and not t.in_doubt and now_ms - t.probed_ms >= RETRY_MS for t in asked.values()):
            for timers in asked.values():
                timers.in_doubt, timers.unanswered = True, timers.unanswered and not anew
        claimed, self._claimed, self._searched_ms = self._claimed, set(), now_ms
        unknown = {place.number for place, timers in asked.items() if not timers.unanswered}
        return frozenset(claimed | (unknown - self.held.keys()))

    def due(self, now_ms: int) -> list[tuple[AddressOnInterface, FrameKind]]:
        """The frames to send now."""
        self._conflicts = {place: heard for place, heard in self._conflicts.items() if self._lasts(place, now_ms)}
        self._yielding_ms = {place: ms for place, ms in self._yielding_ms.items() if place in self._conflicts}
        for place in [place for place in self._places if place.ranged and place not in self._conflicts]:
            del self._places[place]
        waiting: list[
            tuple[bool, float, AddressOnInterface, bool]
        ] = []  # whether it is routine, since when, where, a probe?
        for place, timers in self._places.items():
            if timers.announce_ms <= now_ms:
                waiting.append((timers.announcements > 0, timers.announce_ms, place, False))
            elif (probe_ms := self._probe_ms(place, timers, now_ms)) <= now_ms:
                waiting.append((True, probe_ms, place, True))
        frames = []
        for routine, _, place, probes in sorted(waiting, key=lambda each: each[:2]):
            urgency = Urgency.ROUTINE if routine else Urgency.FIRST if self._places[place].moved else Urgency.URGENT
            if (not probes or self._may_probe(place, now_ms)) and self._spend(place, urgency, now_ms):
                frames.append((place, self._probe(place, now_ms) if probes else self._announce(place, now_ms)))
        for rounds in self._rounds if self._ranged else ():
            frames += rounds.due(now_ms, partial(self._spend, now_ms=now_ms, in_round=True))
        return frames

    def _ranged_of(self, number: int) -> list[AddressOnInterface]:
        return [place for places in self._ranged.values() for place in places if place.number == number]

    def _timers_of(self, number: int) -> list[_Timers]:
        return [timers for place, timers in self._places.items() if place.number == number]

    def _searches(self, now_ms: int) -> bool:
        return now_ms - self._searched_ms <= SEARCH_MS

    def _lasts(self, place: AddressOnInterface, now_ms: int) -> bool:
        if place.number not in self.held or place not in self._places:
            return False
        _, heard_ms = self._conflicts[place]
        return now_ms - heard_ms < CONFLICT_MS or not heard_ms < self._places[place].probed_ms < now_ms - RETRY_MS / 2

    def _probe_ms(self, place: AddressOnInterface, timers: _Timers, now_ms: int) -> float:
        if place.tells and self._searches(now_ms):
            return timers.probed_ms + RETRY_MS
        return timers.probed_ms + EVERY_MS if place.tells or place.number in self.held else inf

    def _may_probe(self, place: AddressOnInterface, now_ms: int) -> bool:
        quiet_ms = now_ms - self._probed_ms.get((place.port, ":" in place.address), -inf)
        if self._searches(now_ms):
            return self._places[place].in_doubt or quiet_ms >= SEARCH_PROBES_MS
        return quiet_ms >= PROBES_MS

    def _spend(self, place: AddressOnInterface, urgency: Urgency, now_ms: int, in_round: bool = False) -> bool:
        """Rounds get what the other frames leave. Frames that exceed the budget count too, so the others wait."""
        if ":" in place.address:
            return True
        sent_ms, ranged_ms = self._sent_ms[place.port], self._ranged_ms[place.port]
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

    def _probe(self, place: AddressOnInterface, now_ms: int) -> FrameKind:
        timers = self._places[place]
        timers.probed_ms, timers.unanswered = now_ms, True
        if not (timers.in_doubt and self._searches(now_ms)):
            self._probed_ms[place.port, ":" in place.address] = now_ms
        return FrameKind.PROBE

    def _announce(self, place: AddressOnInterface, now_ms: int) -> FrameKind:
        """In a conflict every second: the other machine's answers to clients are not heard here."""
        timers, later_ms = self._places[place], _SECOND_MS if place in self._conflicts else EVERY_MS
        count = timers.announcements
        timers.announce_ms = now_ms + (min(PAUSES_MS[count], later_ms) if count < len(PAUSES_MS) else later_ms)
        timers.announcements, timers.announced_ms, timers.moved = count + 1, now_ms, False
        return FrameKind.REPLY if count % 2 else FrameKind.REQUEST
