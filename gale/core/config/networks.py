"""Parses clients' addresses and networks, and represents a service's lists `allow` and `deny`."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from ipaddress import IPv4Network, IPv6Network, ip_network

from gale.core.config.keys import list_of, require, string

NETWORKS_MAX = 100_000  # This limits the lists of all services together, and separately the bans.
NETWORK_BATCH_SIZE = 200  # This many networks go into one step of the event loop, or one part of a change.
SHOWN_MAX = 8
EVERYBODY = ("0.0.0.0/0", "::/0")  # `allow = "all"` is stored as this list, which every version understands.
_IPV4 = re.compile(r"\.".join(["(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"] * 4) + "(?:/(3[01]|[12]?[0-9]))?")


def network(value: object) -> str:
    """Return a network in its shortest form, in which a single address has no prefix length. Raises ValueError."""
    text = string(value)
    # Most inputs are IPv4 networks in that form already, and ipaddress would take several times as long.
    if plain := _IPV4.fullmatch(text):
        prefix = plain[5]
        host_bits = prefix and int.from_bytes(map(int, plain.groups()[:4])) % (1 << 32 - int(prefix))
        if not host_bits:
            return text
    kind = IPv6Network if ":" in text else IPv4Network
    try:
        parsed = kind(text)
    except ValueError:
        raise ValueError(_explain_error(text)) from None
    first = parsed.network_address
    if "%" in text or getattr(first, "ipv4_mapped", None):
        raise ValueError("write an IPv6 address without a zone, and an IPv4 address without ::ffff:")
    return str(first if parsed.prefixlen == parsed.max_prefixlen else parsed)


def _explain_error(text: str) -> str:
    try:
        return f'has host bits set: write "{ip_network(text, strict=False)}", or the address alone'
    except ValueError:
        return 'not an address or a network; write e.g. "203.0.113.7", "10.0.0.0/8" or "2001:db8::/32"'


def networks(value: object, maximum: int = NETWORKS_MAX) -> tuple[str, ...]:
    """Read a list of networks, and return it sorted and without duplicates."""
    return tuple(sorted(set(list_of(network, maximum)(value))))


def allowed_networks(value: object) -> tuple[str, ...]:
    """Read the key `allow`. An empty list is refused, because it would admit everybody but may mean nobody."""
    allowed = EVERYBODY if value in ("all", ["all"]) else networks(value)
    require(allowed, "", [], 'name a network, or write "all"; deny = ["0.0.0.0/0", "::/0"] admits none')
    return allowed


def network_batches(listed: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    return (listed[start : start + NETWORK_BATCH_SIZE] for start in range(0, len(listed), NETWORK_BATCH_SIZE))


def summary(listed: Sequence[str], noun: str = "networks") -> str:
    """Return a short text for a list of networks or names, for hashes and differences. A long list becomes a hash."""
    text = ",".join(listed)
    return text if len(listed) <= SHOWN_MAX else f"{len(listed)} {noun} #{sha256(text.encode()).hexdigest()[:16]}"


@dataclass(frozen=True, slots=True)
class AccessList:
    """An AccessList admits a client if `allow` covers its address and `deny` does not."""

    # This has 64 bits and is never 0. Its lowest three bits are left free for the IP version (bpf/lookup/access.h).
    digest: int
    allow: tuple[str, ...] = field(compare=False, repr=False)
    deny: tuple[str, ...] = field(compare=False, repr=False)

    @classmethod
    def of(cls, allow: tuple[str, ...] = (), deny: tuple[str, ...] = ()) -> "AccessList":
        digest = sha256(f"{summary(allow)} but {summary(deny)}".encode()).digest()
        return cls(int.from_bytes(digest[:8]) & ~7 | 1 << 63, allow or EVERYBODY, deny)

    @property
    def size(self) -> int:
        return len(self.allow) + len(self.deny)
