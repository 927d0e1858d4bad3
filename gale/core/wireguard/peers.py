"""WireGuard peers, and what has to change so that an interface has those that it should have. Pure functions."""

from base64 import b64decode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address

KEY_BYTES, _KEY_CHARACTERS = 32, 44
PREFIX6 = IPv6Address("fdf7:4619:b654::")
"""The first 96 bits of the members' IPv6 addresses. 40 of them are random, and the same in every network: two networks
collide only if their IPv4 addresses do, too."""


def is_key(text: str) -> bool:
    """Whether it has the form of a key, private or public."""
    try:
        return len(text) == _KEY_CHARACTERS and len(b64decode(text, validate=True)) == KEY_BYTES
    except ValueError:
        return False


def address6(address: str) -> str:
    """The IPv6 address of the member with this IPv4 address, which is its last 32 bits."""
    return str(IPv6Address(int(PREFIX6) | int(IPv4Address(address))))


def own_addresses(address: str) -> frozenset[str]:
    """What a member with this IPv4 address may send from."""
    return frozenset([f"{address}/32", f"{address6(address)}/128"])


@dataclass(frozen=True, slots=True)
class WireGuardPeer:
    """Keys are in base64, as `wg` writes them."""

    key: str
    """The public key."""
    allowed: frozenset[str] = frozenset()
    """Addresses that only this peer may send from, and that packets are sent to it for: "10.99.0.1/32"."""
    endpoint: str = ""
    """ "IP:PORT". Empty: where its last packet came from."""
    keepalive_s: int = 0
    """How often to send something, so that a NAT on the way keeps its entry. 0: never."""


@dataclass(frozen=True, slots=True)
class PeerState:
    """What an interface knows of a peer."""

    peer: WireGuardPeer
    handshake_s: int = 0
    """Time of the last handshake, since 1970. 0: there was none."""
    received_bytes: int = 0
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class PeerChanges:
    removed: tuple[str, ...] = ()
    """Keys."""
    written: tuple[WireGuardPeer, ...] = field(default=())
    """New peers, and those whose addresses, endpoint or interval change."""

    def __bool__(self) -> bool:
        return bool(self.removed or self.written)


def peer_changes(
    wanted: Iterable[WireGuardPeer], present: Mapping[str, PeerState], silent: Collection[str] = ()
) -> PeerChanges:
    """`present`: by key.

    An endpoint that WireGuard has learned from a peer's packets stays: the peer may have moved. Only a peer that has
    never answered, or whose key is among the `silent`, is tried again at the endpoint that it should have.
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
    """Bytes from and to a peer at a look, and at how many looks in a row some had gone there and none had come."""

    received: int
    sent: int
    polls: int = 0


def silences(before: Mapping[str, Silence], present: Mapping[str, PeerState]) -> dict[str, Silence]:
    """By key, after another look."""
    found = {}
    for key, state in present.items():
        known = before.get(key)
        polls = 0
        if known and known.received == state.received_bytes:
            polls = known.polls + (state.sent_bytes > known.sent)
        found[key] = Silence(state.received_bytes, state.sent_bytes, polls)
    return found
