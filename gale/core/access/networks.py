"""Clients' addresses and networks as text, and the lists `allow` and `deny` of a service."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from ipaddress import IPv4Network, IPv6Network, ip_network

from gale.core.services.keys import list_of, require, string

NETWORKS_MAX = 100_000  # in the lists of all services together, and as many bans
NETWORK_BATCH_SIZE = 200  # networks in one step of the event loop, and in one part of a change
SHOWN_MAX = 8
_IPV4 = re.compile(r"\.".join(["(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"] * 4) + "(?:/(3[01]|[12]?[0-9]))?")


def network(value: object) -> str:
    """The shortest form, which for one address has no length. Raises ValueError."""
    text = string(value)
    # Most are IPv4 in that form already, and ipaddress takes several times as long.
    if (plain := _IPV4.fullmatch(text)) and not (
        plain[5] and int.from_bytes(map(int, plain.groups()[:4])) % (1 << 32 - int(plain[5]))
    ):
        return text
    kind = IPv6Network if ":" in text else IPv4Network
    try:
        found = kind(text)
    except ValueError:
        raise ValueError(_explain_error(text)) from None
    first = found.network_address
    if "%" in text or getattr(first, "ipv4_mapped", None):
        raise ValueError("write an IPv6 address without a zone, and an IPv4 address without ::ffff:")
    return str(first if found.prefixlen == found.max_prefixlen else found)


def _explain_error(text: str) -> str:
    try:
        return f'has bits behind its prefix: write "{ip_network(text, strict=False)}", or the address alone'
    except ValueError:
        return 'not an address or a network; write e.g. "203.0.113.7", "10.0.0.0/8" or "2001:db8::/32"'


def networks(value: object) -> tuple[str, ...]:
    return tuple(sorted(set(list_of(network, NETWORKS_MAX)(value))))


def allowed_networks(value: object) -> tuple[str, ...]:
    """An empty list would admit everybody, and may have been meant for nobody."""
    found = networks(value)
    require(found, "", [], 'name a network, or leave the key out for all clients; deny = ["0.0.0.0/0", "::/0"] is none')
    return found


def network_batches(listed: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    return (listed[begin : begin + NETWORK_BATCH_SIZE] for begin in range(0, len(listed), NETWORK_BATCH_SIZE))


def summary(listed: Sequence[str]) -> str:
    """For hashes, differences and tables."""
    text = ",".join(listed)
    return text if len(listed) <= SHOWN_MAX else f"{len(listed)} networks #{sha256(text.encode()).hexdigest()[:16]}"


@dataclass(frozen=True, slots=True)
class AccessList:
    """A client is served if `deny` does not hold it, and `allow` does."""

    digest: int  # 64 bits, not 0. The lowest three are 0, for the IP version (bpf/access.h)
    allow: tuple[str, ...] = field(compare=False, repr=False)
    deny: tuple[str, ...] = field(compare=False, repr=False)

    @classmethod
    def of(cls, allow: tuple[str, ...] = (), deny: tuple[str, ...] = ()) -> "AccessList":
        digest = sha256(f"{summary(allow)} but {summary(deny)}".encode()).digest()
        return cls(int.from_bytes(digest[:8]) & ~7 | 1 << 63, allow or ("0.0.0.0/0", "::/0"), deny)

    @property
    def size(self) -> int:
        return len(self.allow) + len(self.deny)
