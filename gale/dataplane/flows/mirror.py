"""Tells the packet path to which load balancers it mirrors new TCP flows, and whose messages it accepts.

bpf/failover/flow_mirror.c sends and receives the messages. Its map `mirror` passes from one start to the next, so
mirroring continues while gale-lb is dead or restarts. The messages are UDP datagrams to a peer's Raft port, which
firewalls between load balancers already let through. They come from another source port, so Raft's sockets never see
them.
"""

import ctypes
import secrets
import socket
import struct
import sys
from collections.abc import Container, Mapping
from functools import lru_cache
from typing import Any

from gale.core.text.host_port import host_of, split_host_port
from gale.dataplane.flows.guests import Guests
from gale.dataplane.next_hops.resolver import NextHop, Resolver
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink.events import Freshness
from gale.types import MirrorToken

_SAMPLED = 8
"""Messages count as blocked if none of this many latest ones has arrived."""


class KernelMirror:
    """KernelMirror implements gale.contracts.FlowMirror. Peers are given by their Raft address, "IP:PORT"."""

    def __init__(self, maps: Mapping[str, BpfMap], resolver: Resolver, guests: Guests) -> None:
        self._guests = guests
        self._globals = maps["globals"]
        self._state = maps["mirror"].Leaf.from_buffer(maps["mirror"].mmap())
        self._resolver = resolver
        self._freshness = Freshness()
        self._next_hops: dict[str, NextHop] = {}
        self._unusable_before = self._total_unusable()

    def close(self) -> None:
        self._resolver.close()
        self._freshness.close()

    def invite(self, peer: str) -> MirrorToken:
        entry = self._entry(peer)
        return MirrorToken(entry.own_token, max(_seen(entry)), self._guests.own_addresses) if entry else MirrorToken()

    def update(
        self, me: str, tokens: Mapping[str, MirrorToken], members: Container[str], next_in_ring: str = ""
    ) -> None:
        """Send to the peers in `tokens`, forget those that are no longer members, and follow their next hops.

        A member without a token keeps the one that it gave to the previous start. Raises DataplaneError.
        """
        for entry in self._state.peers:
            if entry.address and _peer_of(entry) not in members:
                self._guests.set_peer(entry.own_token % len(self._state.peers), ())
                ctypes.memset(ctypes.addressof(entry), 0, ctypes.sizeof(entry))
        source, port = _packed(me)
        for peer, token in tokens.items():
            if peer in members and (entry := self._entry(peer)):
                entry.source, entry.source_port = source, socket.htons(socket.ntohs(port) ^ 1)
                if token.token:
                    self._guests.set_peer(entry.own_token % len(self._state.peers), token.addresses)
                if entry.token != token.token:
                    entry.sent, entry.token = token.serial, token.token
        receivers = {host_of(_peer_of(entry)): entry for entry in self._state.peers if entry.token}
        reachable = {address for address, next_hop in self._next_hops.items() if next_hop.is_reachable}
        if self._freshness.has_expired or not receivers.keys() <= reachable:
            with self._freshness.renewing():
                self._resolver.forget_links()
                self._next_hops = self._resolver.resolve(receivers)
        for address, entry in receivers.items():
            _set_next_hop(entry, self._next_hops[address])
        self._state.active = bool(receivers)
        hop = self._next_hops.get(next_in_ring and host_of(next_in_ring), NextHop())  # See bpf/nat/nat_open.c.
        handover = (hop.mac + hop.interface_mac, hop.neighbour[0]) if hop.mac and hop.on_link else (b"", 0)
        self._globals.field("next_in_ring")[:] = struct.pack("=12sI", *handover)

    def sent_to(self, peer: str) -> int | None:
        entry = self._find(peer)
        return entry.sent if entry and entry.token else None

    def has_received(self, peer: str, serials: range) -> bool:
        entry = self._find(peer)
        seen = _seen(entry) if entry else [0]
        return any(seen[serial % len(seen)] >= serial for serial in serials[-_SAMPLED:])

    def received_from(self, peer: str) -> int:
        entry = self._find(peer)
        return entry.received if entry else 0

    @property
    def unusable(self) -> int:
        return max(0, self._total_unusable() - self._unusable_before)

    def _total_unusable(self) -> int:
        return sum(entry.unusable for entry in self._state.peers)

    def _find(self, peer: str) -> Any:
        wanted = _packed(peer)
        return next((entry for entry in self._state.peers if (entry.address, entry.port) == wanted), None)

    def _entry(self, peer: str) -> Any:
        """Return a peer's entry, and create it if necessary. Return None if all are in use."""
        if entry := self._find(peer):
            return entry
        peers = self._state.peers
        for index, entry in enumerate(peers):
            if not entry.address:
                entry.address, entry.port = _packed(peer)
                entry.own_token = (1 + secrets.randbits(60)) * len(peers) + index  # The remainder selects the entry.
                return entry
        return None


def _set_next_hop(entry: Any, next_hop: NextHop) -> None:
    """Write where a peer's messages go. They leave by the route's own interface, which adds any VLAN tag."""
    if next_hop.is_reachable and next_hop.mac:
        entry.macs[:] = next_hop.mac + next_hop.interface_mac
        entry.ifindex = next_hop.neighbour[0]
    else:
        entry.ifindex = 0


def _seen(entry: Any) -> memoryview:
    return memoryview(entry.seen).cast("B").cast("Q")


@lru_cache(maxsize=64)
def _packed(peer: str) -> tuple[int, int]:
    """Return an address and a port as the fields of the map have them."""
    address, port = split_host_port(peer)
    return int.from_bytes(socket.inet_aton(address), sys.byteorder), socket.htons(port)


def _peer_of(entry: Any) -> str:
    return f"{socket.inet_ntoa(entry.address.to_bytes(4, sys.byteorder))}:{socket.ntohs(entry.port)}"
