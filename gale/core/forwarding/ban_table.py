"""Stores the bans of clients in an immutable table.

The table is split into shards, so that a change has to copy and compare only a few of them. A network can have one ban
for each owner, such as a fail2ban jail, and stays banned until the last of them has expired.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import ip_network
from zlib import crc32

from gale.core.config.networks import network

SHARDS = 256
NEVER_MS = 1 << 62


@dataclass(frozen=True, slots=True)
class ClientBan:
    """A ClientBan is one owner's ban of a network, with the operator who asked for it and the reason."""

    since_ms: int
    until_ms: int = NEVER_MS
    who: str = ""
    why: str = ""
    owner: str = ""  # This is empty if the ban has no owner.


Bans = tuple[ClientBan, ...]
"""These are the bans of one network, sorted by owner."""


def with_ban(bans: Bans, new: ClientBan) -> Bans:
    """Add a ban to those of a network. It replaces an earlier ban of the same owner."""
    return tuple(sorted((new, *(ban for ban in bans if ban.owner != new.owner)), key=lambda ban: ban.owner))


@dataclass(frozen=True, slots=True)
class BanGroup:
    """A BanGroup is a set of networks that have the same ban."""

    networks: tuple[str, ...]
    ban: ClientBan


@dataclass(frozen=True)
class Shard:
    """A Shard holds the bans of the networks that hash to one shard number."""

    bans: Mapping[str, Bans] = field(default_factory=dict)  # The keys are networks, and no value is empty.

    @cached_property
    def next_expiry_ms(self) -> int:
        return min((ban.until_ms for bans in self.bans.values() for ban in bans), default=NEVER_MS)

    @cached_property
    def count(self) -> int:
        return sum(map(len, self.bans.values()))

    def items(self) -> Iterator[tuple[str, ClientBan]]:
        return ((banned, ban) for banned, bans in self.bans.items() for ban in bans)


EMPTY = Shard()


def shard_of(banned: str) -> int:
    return crc32(banned.encode()) % SHARDS


@dataclass(frozen=True)
class BanTable:
    """A BanTable holds all bans of clients. Its methods return a new table, which shares the unchanged shards."""

    shards: Mapping[int, Shard] = field(default_factory=dict)  # Empty shards are left out.

    def __len__(self) -> int:
        """Count the bans. A network counts once for each owner."""
        return sum(shard.count for shard in self.shards.values())

    @property
    def networks(self) -> int:
        """Count the banned networks."""
        return sum(len(shard.bans) for shard in self.shards.values())

    def get(self, banned: str) -> Bans:
        return self.shards.get(shard_of(banned), EMPTY).bans.get(banned, ())

    def items(self) -> Iterator[tuple[str, ClientBan]]:
        """Yield each ban with its network."""
        return (item for _, shard in sorted(self.shards.items()) for item in shard.items())

    def covering(self, client: str) -> Iterator[tuple[str, ClientBan]]:
        """Yield the bans that cover this address or network, starting with the narrowest network."""
        inner = ip_network(client)
        for wider in range(inner.prefixlen + 1):
            outer = network(str(inner.supernet(wider)))
            yield from ((outer, ban) for ban in self.get(outer))

    @cached_property
    def next_expiry_ms(self) -> int:
        return min((shard.next_expiry_ms for shard in self.shards.values()), default=NEVER_MS)

    def added(self, bans: Iterable[tuple[str, ClientBan]]) -> "BanTable":
        """Return the table with these bans. Each replaces the ban that its owner had for the same network."""
        changes: dict[str, Bans] = {}
        for banned, ban in bans:
            changes[banned] = with_ban(changes.get(banned) or self.get(banned), ban)
        return self.changed(changes)

    def changed(self, changes: Mapping[str, Bans]) -> "BanTable":
        """Return the table in which these networks have exactly these bans."""
        copies: dict[int, dict[str, Bans]] = {}
        for banned, bans in changes.items():
            if (number := shard_of(banned)) not in copies:
                copies[number] = dict(self.shards.get(number, EMPTY).bans)
            if bans:
                copies[number][banned] = bans
            else:
                copies[number].pop(banned, None)
        return self.with_shards({number: Shard(shard_bans) for number, shard_bans in copies.items()})

    def with_shards(self, shards: Mapping[int, Shard]) -> "BanTable":
        return BanTable({number: shard for number, shard in {**self.shards, **shards}.items() if shard.bans})

    def since(self, old: "BanTable") -> list[tuple[int, Shard]]:
        """Return the shards that were replaced since the table `old`, with their numbers."""
        shards = ((number, self.shards.get(number, EMPTY)) for number in sorted({*old.shards, *self.shards}))
        return [(number, shard) for number, shard in shards if shard is not old.shards.get(number)]
