"""Schedules the frames that announce floating addresses, probe for other holders, and defend them (RFC 5227).

A switch with ARP inspection disables a port that sends more than 15 ARP frames a second. Each port therefore has a
budget, and probes that make the holder send a reply are rare. Clients wait for the first announcement of an address
that has moved, so that announcement may exceed the budget, unless the operator has set `arp_per_second`.
"""

from collections import defaultdict, deque
from collections.abc import Container, Iterable
from dataclasses import dataclass
from functools import partial
from math import ceil, inf

from gale.core.floating.frames import AddressOnInterface as AddressOnInterface
from gale.core.floating.frames import FrameKind as FrameKind
from gale.core.floating.range_announcements import RangeAnnouncements, Urgency

ARP_PER_SECOND = 10
"""This is the default budget. It leaves capacity for replies, and for the kernel's own requests."""
ROUTINE_SHARE = 0.6
"""Routine frames may use this share of the budget. The rest is for first announcements and probes of neighbours."""
PAUSES_MS = (20, 80, 200, 700, 2_000)
"""These are the pauses between the first few announcements of an address."""
QUIET_AFTER_MS = 400
"""A machine that is cut off repeats its announcements only for this long, and again when that has ended."""
EVERY_MS = 10_000
"""This is the interval between later announcements of one address, and between its probes."""
PROBES_MS, SEARCH_PROBES_MS = 2_000, 1_000
"""These are the pauses between two probes on one port: normally, and during a search for holders."""
RETRY_MS = 200
"""During a search, an unanswered probe is repeated after this time."""
SEARCH_MS, NEW_SEARCH_MS = 700, 2_000
"""A search pauses if `search` is not called for the first time, and starts from scratch after the second.

The first outlasts UNLEASED_MS, so that a stand-in whose steps pause does not begin to announce its address.
"""
DEFENCES_MS = 250
"""This is the shortest pause between two defences, because the other machine may defend the address too."""
HANDOVER_GRACE_MS = 1_000
"""Frames of the previous holder may still arrive for this long after a move."""
YIELD_MS = 3_000
"""A load balancer that was cut off may have taken the address, and gives it up within this time after its return."""
CONFLICT_MS = 25_000
"""A conflict ends when the other machine has been silent for this long, and has not answered a probe."""
DISCOVERY_MS = 12_000
"""Within this time, every holder has shown that it is a load balancer. Version 0.3.0 does so every 10 seconds."""
PRIORITY_WINDOW_MS = 300
"""If the budget is too small for all addresses of a range, it is reserved this long for those with clients."""
CONFLICTS_MAX = 16
"""Beyond this many conflicts, further addresses of ranges are only announced again, and not tracked."""
SLOW_S = 2
"""Operators get a warning if announcing all addresses after a failover takes longer than this."""
_SECOND_MS = 1_000


def slow_failover_warning(ranged: Iterable[str], arp_per_second: int | None) -> str:
    """Return a warning if a new holder would take long to announce these addresses, or else an empty string."""
    count = sum(":" not in address for address in ranged)
    if arp_per_second is None or count <= SLOW_S * arp_per_second:
        return ""
    return (
        f"after a failover, {count} IPv4 addresses in ranges take at least {count // arp_per_second} s to announce:"
        " raise or remove public_interface.arp_per_second if the switch allows it"
    )


@dataclass(slots=True)
class _Timers:
    """_Timers track the announcements and probes of one address on one interface."""

    announce_ms: float = inf  # when the next announcement is due
    moved: bool = False  # The address has not been announced since it came to this interface.
    announcements: int = 0
    announced_ms: float = -inf
    probed_ms: float = -inf
    unanswered: bool = False  # The last probe has had no reply.
    suspect: bool = False  # The holder may have failed, so a search probes this address quickly.
    needs_probe: bool = False  # The packet path may not know the holder, so one probe skips the usual pause.


class AnnouncementScheduler:
    """An AnnouncementScheduler decides which ARP and neighbour discovery frames to send, within each port's budget.

    Floating addresses are identified by their number. Of frames that are due at the same time, those of addresses that
    were passed to `set_addresses` first are sent first.
    """

    def __init__(self, arp_per_second: int | None, now_ms: int) -> None:
        self._rate = arp_per_second or ARP_PER_SECOND
        self._started_ms = now_ms
        self._limits_first = arp_per_second is not None  # The budget also applies to first announcements.
        self._timers: dict[AddressOnInterface, _Timers] = {}
        # These are the addresses inside ranges, by IP address. They have timers only during a conflict.
        self._ranged: dict[str, list[AddressOnInterface]] = {}
        self._rounds = RangeAnnouncements(), RangeAnnouncements()  # The first is for IPv4, the second for IPv6.
        self.held: dict[int, int] = {}  # This maps each held number to the time since which it is held.
        # These have the times of each port's ARP frames in the last second: for single addresses, and for ranges.
        self._sent_ms = defaultdict[str, deque[int]](deque)
        self._ranged_ms = defaultdict[str, deque[int]](deque)
        self._neighbour_probes_ms = defaultdict[str, deque[int]](deque)  # This has those that probed a neighbour.
        self._probed_ms: dict[tuple[str, bool], int] = {}  # The key is the port, and whether the probe was for IPv6.
        self._searched_ms = -inf
        self._is_cut_off = False
        self._claimed: set[int] = set()  # Other load balancers have claimed these since the last call of `search`.
        # For each conflict, this has the other machine's MAC address and the time of its last claim.
        self._conflicts: dict[AddressOnInterface, tuple[str, int]] = {}
        # For each conflict that involves only load balancers, this has the time at which it started.
        self._yielding_ms: dict[AddressOnInterface, int] = {}

    def set_addresses(
        self, targets: Iterable[AddressOnInterface], changed: Iterable[str], now_ms: int, new_mac: Container[str] = ()
    ) -> None:
        """Replace the set of addresses and interfaces, and announce held addresses again where that is needed.

        `changed` has the interfaces whose neighbours may have outdated entries. `new_mac` has those whose neighbours
        certainly do, because the interface's MAC address has changed.
        """
        again = set(changed)
        targets = list(targets)
        before = {target for ranged in self._ranged.values() for target in ranged}
        self._ranged = {}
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
        """Start announcing a floating address that this load balancer has just been given."""
        self.held[number] = now_ms
        for timers in self._timers_of(number):
            timers.announce_ms = now_ms
            timers.announcements = 0
            timers.probed_ms = -inf
            timers.moved = True
        targets = self._ranged_of(number)
        scarce = self._limits_first and sum(":" not in target.address for target in targets) > self._rate
        for target in targets:
            is_ipv6 = ":" in target.address
            self._rounds[is_ipv6].begin(target, now_ms + (PRIORITY_WINDOW_MS if scarce and not is_ipv6 else 0))

    def ask_for_holder(self, number: int) -> None:
        """Probe once for each address of a floating address, instead of waiting for the holder's next announcement."""
        for timers in self._timers_of(number):
            timers.needs_probe = True

    def prioritise(self, addresses: Iterable[str]) -> None:
        """Announce these addresses of ranges before the others, because they have clients."""
        for address in addresses:
            self._rounds[":" in address].prioritise(self._ranged.get(address, ()))

    def release(self, number: int) -> None:
        """Stop announcing a floating address that this load balancer no longer holds."""
        del self.held[number]
        for timers in self._timers_of(number):
            timers.announce_ms, timers.probed_ms = inf, -inf
        for target in self._ranged_of(number):
            self._rounds[":" in target.address].end(target)

    def record_claim(
        self, address: str, mac: str, from_load_balancer: bool, now_ms: int, was_load_balancer: bool = False
    ) -> None:
        """Record that another machine claims this address, and schedule a defence if the address is held here.

        `was_load_balancer` says that the machine was known as a load balancer before it fell silent.
        """
        # A machine that has booted while it was cut off does not know the holder's MAC address yet.
        from_load_balancer |= self.is_quiet(now_ms) or (was_load_balancer and self.is_searching(now_ms))
        for target in self._ranged.get(address, ()):
            if from_load_balancer and self.is_searching(now_ms):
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
            may_be_load_balancer = since_ms is None and now_ms - self._started_ms < DISCOVERY_MS
            if target.identifies_holder and (from_load_balancer or may_be_load_balancer):
                self._claimed.add(target.number)
                for sibling in self._timers_of(target.number):
                    sibling.unanswered = False
                    sibling.suspect = since_ms is not None
            if since_ms is None or (from_load_balancer and self.is_searching(now_ms)):
                continue  # A search means that there is no lease, so this load balancer yields to another one.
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
        """Map each address that is held here to the MAC address of another machine that claims it.

        Another load balancer counts only if it does not yield in time. That happens if it belongs to another cluster
        with the same address.
        """
        return {
            target.address: mac
            for target, (mac, received_ms) in self._conflicts.items()
            if received_ms - self._yielding_ms.get(target, -inf) > YIELD_MS
        }

    def search(self, now_ms: int, is_cut_off: bool = False) -> frozenset[int]:
        """Probe for other holders for as long as this method keeps being called.

        Returns the numbers that another load balancer may hold: either it has claimed them since the last call, or no
        probe has gone unanswered yet.
        """
        probed = {target: timers for target, timers in self._timers.items() if target.identifies_holder}
        is_new_search = now_ms - self._searched_ms > NEW_SEARCH_MS
        # A holder that has fallen silent probably had more addresses, so all of them become suspect.
        holder_fell_silent = any(
            timers.unanswered and not timers.suspect and now_ms - timers.probed_ms >= RETRY_MS
            for timers in probed.values()
        )
        if is_new_search or holder_fell_silent:
            for timers in probed.values():
                timers.suspect = True
                if is_new_search:
                    timers.unanswered = False
        for target in self._timers.keys() - probed.keys():  # A private link that has failed misses announcements.
            self._timers[target].needs_probe = True
        claimed, self._claimed = self._claimed, set()
        self._searched_ms, self._is_cut_off = now_ms, is_cut_off
        unknown = {target.number for target, timers in probed.items() if not timers.unanswered}
        return frozenset(claimed | (unknown - self.held.keys()))

    def due(self, now_ms: int) -> list[tuple[AddressOnInterface, FrameKind]]:
        """Return the frames to send now, and count them against the budget."""
        self._conflicts = {
            target: claim for target, claim in self._conflicts.items() if self._conflict_persists(target, now_ms)
        }
        self._yielding_ms = {target: ms for target, ms in self._yielding_ms.items() if target in self._conflicts}
        for target in [target for target in self._timers if target.ranged and target not in self._conflicts]:
            del self._timers[target]
        # Each entry says whether the frame is routine, since when it is due, its target, and whether it is a probe.
        waiting: list[tuple[bool, float, AddressOnInterface, bool]] = []
        for target, timers in self._timers.items():
            is_repeat = timers.announcements and now_ms - self.held.get(target.number, now_ms) > QUIET_AFTER_MS
            if timers.announce_ms <= now_ms and not (is_repeat and self.is_quiet(now_ms)):
                waiting.append((timers.announcements > 0, timers.announce_ms, target, False))
            elif (probe_ms := self._probe_ms(target, timers, now_ms)) <= now_ms:
                waiting.append((True, probe_ms, target, True))
        frames = []
        for routine, _, target, is_probe in sorted(waiting, key=lambda entry: entry[:2]):
            if routine:
                urgency = Urgency.ROUTINE
            elif self._timers[target].moved:
                urgency = Urgency.FIRST
            else:
                urgency = Urgency.URGENT
            if (not is_probe or self._may_probe(target, now_ms)) and self._spend_budget(target, urgency, now_ms):
                frames.append((target, self._probe(target, now_ms) if is_probe else self._announce(target, now_ms)))
        for rounds in self._rounds if self._ranged else ():
            frames += rounds.due(now_ms, partial(self._spend_budget, now_ms=now_ms, in_round=True))
        return frames

    def spend_on_neighbour_probe(self, port: str, now_ms: int) -> bool:
        """Take one frame from a port's ARP budget for the probe of a neighbour, and return whether it may be sent.

        These probes get the share that routine frames must leave, so neither kind can starve the other.
        """
        total, probes_ms = self._frames_in_last_second(port, now_ms), self._neighbour_probes_ms[port]
        in_this_round = sum(now_ms - sent_ms < _SECOND_MS / 2 for sent_ms in probes_ms)  # Rounds are a second apart.
        if total >= self._rate or in_this_round >= self._rate - ceil(self._rate * ROUTINE_SHARE):
            return False
        probes_ms.append(now_ms)
        return True

    def has_work(self, now_ms: int, within_ms: int) -> bool:
        """Return whether a frame may become due within this time. Routine probes can wait, and do not count."""
        is_due = any(timers.announce_ms <= now_ms + within_ms for timers in self._timers.values())
        return is_due or bool(self._ranged or self._conflicts) or self.is_searching(now_ms)

    def _ranged_of(self, number: int) -> list[AddressOnInterface]:
        return [target for targets in self._ranged.values() for target in targets if target.number == number]

    def _timers_of(self, number: int) -> list[_Timers]:
        return [timers for target, timers in self._timers.items() if target.number == number]

    def is_searching(self, now_ms: int) -> bool:
        return now_ms - self._searched_ms <= SEARCH_MS

    def is_quiet(self, now_ms: int) -> bool:
        """Return whether to send nothing that would draw clients from another holder at the moment of a repair."""
        return self._is_cut_off and self.is_searching(now_ms)

    def _conflict_persists(self, target: AddressOnInterface, now_ms: int) -> bool:
        """Return whether a conflict goes on. It ends only after a long silence and an unanswered probe."""
        if target.number not in self.held or target not in self._timers:
            return False
        _, received_ms = self._conflicts[target]
        return (
            now_ms - received_ms < CONFLICT_MS
            or not received_ms < self._timers[target].probed_ms < now_ms - RETRY_MS / 2
        )

    def _probe_ms(self, target: AddressOnInterface, timers: _Timers, now_ms: int) -> float:
        """Return when the next probe for this address is due."""
        if target.identifies_holder and self.is_searching(now_ms):
            return timers.probed_ms + RETRY_MS
        if self._asks_for_holder(target, now_ms):
            return now_ms
        return timers.probed_ms + EVERY_MS if target.identifies_holder or target.number in self.held else inf

    def _asks_for_holder(self, target: AddressOnInterface, now_ms: int) -> bool:
        return self._timers[target].needs_probe and target.number not in self.held and not self.is_searching(now_ms)

    def _may_probe(self, target: AddressOnInterface, now_ms: int) -> bool:
        """Return whether the port has been quiet for long enough to send another probe."""
        quiet_ms = now_ms - self._probed_ms.get((target.port, ":" in target.address), -inf)
        if self.is_searching(now_ms):
            return self._timers[target].suspect or quiet_ms >= SEARCH_PROBES_MS
        return quiet_ms >= PROBES_MS or self._asks_for_holder(target, now_ms)

    def _spend_budget(self, target: AddressOnInterface, urgency: Urgency, now_ms: int, in_round: bool = False) -> bool:
        """Take one frame from the port's ARP budget, and return whether it may be sent. IPv6 has no budget.

        Addresses of ranges get what the other frames leave. Frames that exceed the budget count too, so others wait.
        """
        if in_round and urgency is Urgency.ROUTINE and self.is_quiet(now_ms):
            return False
        if ":" in target.address:
            return True
        sent_ms, ranged_ms = self._sent_ms[target.port], self._ranged_ms[target.port]
        total = self._frames_in_last_second(target.port, now_ms)
        if total >= self._rate and (self._limits_first or urgency is not Urgency.FIRST):
            return False
        if urgency is Urgency.ROUTINE and len(sent_ms) + in_round * len(ranged_ms) >= self._rate * ROUTINE_SHARE:
            return False
        (ranged_ms if in_round else sent_ms).append(now_ms)
        return True

    def _frames_in_last_second(self, port: str, now_ms: int) -> int:
        """Forget a port's older ARP frames, and return how many are left."""
        kinds = self._sent_ms[port], self._ranged_ms[port], self._neighbour_probes_ms[port]
        for times in kinds:
            while times and now_ms - times[0] > _SECOND_MS:
                times.popleft()
        return sum(map(len, kinds))

    def _probe(self, target: AddressOnInterface, now_ms: int) -> FrameKind:
        timers = self._timers[target]
        timers.probed_ms, timers.unanswered, timers.needs_probe = now_ms, True, False
        if not (timers.suspect and self.is_searching(now_ms)):
            self._probed_ms[target.port, ":" in target.address] = now_ms
        return FrameKind.PROBE

    def _announce(self, target: AddressOnInterface, now_ms: int) -> FrameKind:
        """Schedule the next announcement, and return the kind of this one. Requests and replies alternate.

        During a conflict the address is announced every second, because the other machine's replies to clients cannot
        be seen from here.
        """
        timers = self._timers[target]
        later_ms = _SECOND_MS if target in self._conflicts else EVERY_MS
        count = timers.announcements
        timers.announce_ms = now_ms + (min(PAUSES_MS[count], later_ms) if count < len(PAUSES_MS) else later_ms)
        timers.announcements = count + 1
        timers.announced_ms = now_ms
        timers.moved = False
        return FrameKind.REPLY if count % 2 else FrameKind.REQUEST
