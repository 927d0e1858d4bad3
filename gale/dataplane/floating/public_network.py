"""Observes and probes the public network, so that gale-lb can judge whether its link and its floating addresses work.

Probes leave as whole frames, and the packet path notes their replies (evidence.py). Like the packets of clients, they
therefore depend neither on this machine's routes nor on its firewall.
"""

import asyncio
import errno
import random
import socket
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Protocol

from gale.core.config.address_ranges import bounds
from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.evidence.traffic import Sent
from gale.core.floating.placement import Place
from gale.core.floating.reach import Links
from gale.core.state.floating_tables import continued
from gale.dataplane.encoding import packets
from gale.dataplane.encoding.address import version
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.floating.evidence import Evidence
from gale.dataplane.floating.traffic_tap import read_sample, start_sampling
from gale.dataplane.next_hops.public_links import PublicLink, PublicLinks
from gale.errors import DataplaneError, HostError

ASKERS_MAX = 8
_NEIGHBOURS_MAX = 256
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.005, 0.1  # The pauses between two looks for a reply grow from one to the other.
_FRAME_LOST = (errno.ENETDOWN, errno.ENXIO, errno.ENODEV, errno.ENOBUFS)


@dataclass(frozen=True, slots=True)
class PublicSide:
    """A PublicSide has those parts of one set of programs that a PublicNetwork uses."""

    announcer: AddressAnnouncer
    evidence: Evidence
    links: PublicLinks


class Programs(Protocol):
    """Programs is what a PublicNetwork needs from the DataplaneManager."""

    @property
    def public_side(self) -> PublicSide | None: ...

    @property
    def is_swapping(self) -> bool: ...

    @property
    def has_failed(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class _Probe:
    side: PublicSide
    neighbour: str
    source: str
    timeout_s: float


class _NotRunError(Exception):
    """A probe could not be sent, or its result would mean nothing."""


class PublicNetwork:
    """A PublicNetwork follows the current programs. Until some with floating addresses forward, it knows nothing."""

    def __init__(self, manager: Programs) -> None:
        self._manager = manager
        self._socket: socket.socket | None = None  # It is bound to no interface, and so outlives them.
        self._tap: socket.socket | None = None
        self._routers: Sequence[str] = ()
        # This has the interface on which each neighbour last replied, and its MAC address unless it has failed since.
        self._neighbours: dict[str, tuple[str, bytes]] = {}
        self._load_balancers = set[str]()

    def close(self) -> None:
        for opened in filter(None, (self._socket, self._tap)):
            opened.close()

    def routers(self) -> Sequence[str]:
        """Return a few gateways of routes through the public interface or its VLANs, those of default routes first."""
        side = self._manager.public_side
        with suppress(OSError, HostError):
            self._routers = side.links.routers() if side else []
        return self._routers

    def is_down(self) -> bool:
        """Return whether the public interface is known to be down, or to have no carrier."""
        side = self._manager.public_side
        with suppress(OSError, HostError):
            return side is not None and side.links.is_down()
        return False

    def links(self, floating: Sequence[FloatingAddress]) -> tuple[tuple[Links, ...], Mapping[str, Place]]:
        """Return the Links of each table, or none if they are unknown, and a line for each fault with its place."""
        if (side := self._manager.public_side) is None:
            return (), {}
        settings, counts = side.announcer.settings, []
        faults, loaded = dict(settings.misplaced), continued(settings.floating, tuple(floating))
        for table in floating:
            working = []
            for text in (*table.public, *table.ranges) if table.name in loaded else ():
                place = settings.places.get(text, Place())
                if place.interface and not side.links.leads_to(place.interface, str(bounds(text)[0])):
                    faults[f"{place.interface} has no carrier, or no address in the subnet of {text}"] = place
                elif place.interface or not place.is_further:
                    working.append(place)
            counts.append(Links(len(working), sum(place.is_further for place in working)))
        is_loaded = {replace(table, prefer="") for table in floating} == settings.floating_set
        return tuple(counts) if is_loaded or self._manager.has_failed else (), faults

    def askers(self) -> Sequence[str]:
        """Return the neighbours that have last asked for a public floating address, however long ago, newest first."""
        side = self._manager.public_side
        return list(islice(side.evidence.askers(), ASKERS_MAX)) if side else []

    def load_balancers(self) -> Collection[str]:
        """Return the neighbours whose replies to probes have come from the MAC address of a load balancer."""
        return self._load_balancers

    def served_clients(self) -> Mapping[tuple[str, int], int]:
        """Return a number for each floating address's name and IP version, which starts at 0.

        It grows when clients on the public interface have completed TCP handshakes in mode l4, unless the address is
        routed.
        """
        side = self._manager.public_side
        return side.evidence.served_clients() if side else {}

    def sample(self, interface: str, sources: Sequence[str]) -> list[Sent]:
        """Return some packets that were sent since the last call, and sample those of `sources` until the next one."""
        sample = list(read_sample(self._tap)) if self._tap else []
        if sources:
            with suppress(OSError):
                self._tap = self._tap or socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)
                start_sampling(self._tap, interface, sources)
            if side := self._manager.public_side:
                side.evidence.sample_replies(sources)
        elif self._tap:  # An open tap costs time for every packet.
            self._tap.close()
            self._tap = None
        return sample

    async def probe(self, neighbour: str, source: str, by_ping: bool, timeout_s: float) -> bool | None:
        """Send a neighbour a ping, or else an ARP request or neighbour solicitation. Return whether it has replied.

        `source` is a public floating address, or empty for this machine's own. The result is False if the link is down.
        It is None if the probe did not run, for one of these reasons:

        - This machine has no lease for `source`, or it has no address of its own to send a ping from.
        - This machine is cut off from a peer too. The probe could then take clients from that one.
        - The ARP budget has no room. By default it has room for four probes a second. A ping needs it only while the
          neighbour's MAC address is unknown.
        - A request from outside the link's subnets got no reply. Many routers ignore those.
        - `source` belongs on another interface than the neighbour.
        - The programs were replaced, the interface is not Ethernet, or there was a local error.
        """
        side = self._manager.public_side
        if side is None:
            return None
        probe = _Probe(side, neighbour, source, timeout_s)
        try:
            _require_lease(probe)
            has_replied = await self._probe_links(probe, by_ping)
            _require_lease(probe)
        except (_NotRunError, OSError, HostError, DataplaneError):
            return None
        if not has_replied and (self._manager.is_swapping or self._manager.public_side is not side):
            return None  # The reply may have gone to the other programs.
        return has_replied

    async def _probe_links(self, probe: _Probe, by_ping: bool) -> bool:
        """Probe on the link where the neighbour last replied, or else on each one that it may be on."""
        links = probe.side.links.links_to(probe.neighbour)
        if (place := probe.side.announcer.settings.place_of(probe.source)).is_further or place.vlan:
            links = [link for link in links if link.interface.name == place.interface]
            if not links:
                raise _NotRunError
        known_link, mac = self._neighbours.get(probe.neighbour, ("", b""))
        links = [link for link in links if link.interface.name == known_link] or links
        links = [link for link in links if link.is_up]
        random.shuffle(links)  # The budget may not last for all of them.
        send = self._ping if by_ping else self._solicit
        for link in links:
            if found := await send(replace(probe, timeout_s=probe.timeout_s / len(links)), link, mac):
                self._remember(probe.neighbour, link.interface.name, found)
                if probe.side.evidence.is_load_balancer(found) and len(self._load_balancers) < _NEIGHBOURS_MAX:
                    self._load_balancers.add(probe.neighbour)
                return True
        if not (by_ping or probe.source):
            self._remember(probe.neighbour, known_link, b"")
        elif not (by_ping or any(link.address_beside(probe.source) for link in links)):
            raise _NotRunError
        return False

    def _remember(self, neighbour: str, interface: str, mac: bytes) -> None:
        self._neighbours.pop(neighbour, None)
        self._neighbours[neighbour] = interface, mac
        if len(self._neighbours) > _NEIGHBOURS_MAX:
            del self._neighbours[next(iter(self._neighbours))]

    async def _solicit(self, probe: _Probe, link: PublicLink, mac: bytes) -> bytes:
        """Ask for the neighbour's MAC address, by unicast if `mac` is given. Return it, or no bytes without a reply."""
        own_mac, neighbour = link.interface.mac, probe.neighbour
        if not own_mac or (version(neighbour) == 4 and not probe.side.announcer.spend_on_neighbour_probe()):
            raise _NotRunError
        source = probe.source or link.source_for(neighbour) or packets.stand_in_source(own_mac, version(neighbour))
        return await self._exchange(probe, link, source, packets.solicitation(own_mac, mac, source, neighbour))

    async def _ping(self, probe: _Probe, link: PublicLink, mac: bytes) -> bytes:
        """Ping the neighbour. Return its MAC address if it replies, and otherwise no bytes."""
        own_address = link.source_for(probe.neighbour)
        source = probe.source or own_address
        if not source:
            raise _NotRunError
        if not mac:
            probe = replace(probe, timeout_s=probe.timeout_s / 2)
            # A router may ignore requests from a floating address that is not in its subnet.
            mac = await self._solicit(replace(probe, source="") if own_address else probe, link, b"")
        if not mac:
            return b""
        echo = random.randrange(1, 1 << 32).to_bytes(4)
        frame = packets.ping(link.interface.mac, mac, source, probe.neighbour, echo)
        return mac if await self._exchange(probe, link, source, frame, echo) else b""

    async def _exchange(self, probe: _Probe, link: PublicLink, source: str, frame: bytes, echo: bytes = b"") -> bytes:
        """Send a frame. Return the MAC address in the reply, or no bytes if none comes in time."""
        with probe.side.evidence.expecting_reply(probe.neighbour, source, echo) as replied_from:
            _require_lease(probe)
            self._send(frame, link.interface.name)
            deadline_s, pause_s = time.monotonic() + probe.timeout_s, _FIRST_PAUSE_S
            while not replied_from() and (left_s := deadline_s - time.monotonic()) > 0:
                await asyncio.sleep(min(pause_s, left_s))
                pause_s = min(4 * pause_s, _LONGEST_PAUSE_S)
            return replied_from()

    def _send(self, frame: bytes, interface: str) -> None:
        self._socket = self._socket or socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        try:
            self._socket.sendto(frame, (interface, 0))
        except OSError as error:
            if error.errno not in _FRAME_LOST:
                raise


def _require_lease(probe: _Probe) -> None:
    source, announcer = probe.source, probe.side.announcer
    if source and (announcer.is_quiet or version(source) != version(probe.neighbour) or not announcer.holds(source)):
        raise _NotRunError
