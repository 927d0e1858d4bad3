"""Describes WireGuard peers, and computes the changes that give an interface the peers it should have."""

from base64 import b64decode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address

KEY_BYTES, _KEY_CHARACTERS = 32, 44
PREFIX6 = IPv6Address("fdf7:4619:b654::")
"""These are the first 96 bits of every peer's IPv6 address.

40 of them were chosen at random, and are the same in every network. Two networks therefore collide only if their IPv4
addresses do too.
"""


def is_key(text: str) -> bool:
    """Return whether the text has the form of a private or public key."""
    try:
        return len(text) == _KEY_CHARACTERS and len(b64decode(text, validate=True)) == KEY_BYTES
    except ValueError:
        return False


def address6(address: str) -> str:
    """Return the IPv6 address of the peer with this IPv4 address, which forms its last 32 bits."""
    return str(IPv6Address(int(PREFIX6) | int(IPv4Address(address))))


def own_addresses(address: str) -> frozenset[str]:
    """Return the addresses that a peer with this IPv4 address may send from."""
    return frozenset([f"{address}/32", f"{address6(address)}/128"])


@dataclass(frozen=True, slots=True)
class WireGuardPeer:
    """A WireGuardPeer is the configuration of one peer."""

    key: str
    """This is its public key, in base64 as `wg` writes it."""
    allowed: frozenset[str] = frozenset()
    """These are its allowed IPs, such as "10.99.0.1/32". Only it may send from them, and packets for them go to it."""
    endpoint: str = ""
    """This is its "IP:PORT". If it is empty, packets go to where its last packet came from."""
    keepalive_s: int = 0
    """This is the keepalive interval, which keeps the entry in a NAT on the path alive. 0 turns it off."""


@dataclass(frozen=True, slots=True)
class PeerState:
    """A PeerState is what an interface knows about a peer."""

    peer: WireGuardPeer
    handshake_s: int = 0
    """This is the time of the last handshake, in seconds since 1970, or 0 if there was none."""
    received_bytes: int = 0
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class PeerChanges:
    """PeerChanges are the changes to make to the peers of one interface."""

    removed: tuple[str, ...] = ()
    """These are the public keys of the peers to remove."""
    written: tuple[WireGuardPeer, ...] = field(default=())
    """These are the new peers, and those whose addresses, endpoint or keepalive interval change."""

    def __bool__(self) -> bool:
        return bool(self.removed or self.written)


def peer_changes(
    wanted: Iterable[WireGuardPeer], present: Mapping[str, PeerState], silent: Collection[str] = ()
) -> PeerChanges:
    """Compare the wanted peers with the present ones, which are given by key.

    An endpoint that WireGuard has learned from a peer's packets stays, because the peer may have moved. Only a peer
    that has never responded, or whose key is in `silent`, is set back to its configured endpoint.
    """
    by_key = {peer.key: peer for peer in wanted}
    return PeerChanges(
        tuple(key for key in present if key not in by_key),
        tuple(
            peer for key, peer in by_key.items() if key not in present or _differs(peer, present[key], key in silent)
        ),
    )


def _differs(wanted: WireGuardPeer, state: PeerState, silent: bool) -> bool:
    present = state.peer
    if (wanted.allowed, wanted.keepalive_s) != (present.allowed, present.keepalive_s):
        return True
    return bool(wanted.endpoint) and (silent or not state.handshake_s) and wanted.endpoint != present.endpoint


@dataclass(frozen=True, slots=True)
class Silence:
    """A Silence has a peer's byte counters at the last poll, and counts the polls without a response.

    `polls` counts those at which bytes had been sent to the peer, since any were last received from it.
    """

    received: int
    sent: int
    polls: int = 0


def silences(before: Mapping[str, Silence], present: Mapping[str, PeerState]) -> dict[str, Silence]:
    """Return each peer's Silence after another poll, by key."""
    after = {}
    for key, state in present.items():
        known = before.get(key)
        polls = 0
        if known and known.received == state.received_bytes:
            polls = known.polls + (state.sent_bytes > known.sent)
        after[key] = Silence(state.received_bytes, state.sent_bytes, polls)
    return after
