"""The banned clients of a state. The table is cut into shards, so that a change copies and compares only a few."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import ip_network
from zlib import crc32

from gale.core.access.networks import network

SHARDS = 256
NEVER_MS = 1 << 62


@dataclass(frozen=True, slots=True)
class ClientBan:
    since_ms: int
    until_ms: int = NEVER_MS
    who: str = ""
    why: str = ""


@dataclass(frozen=True)
class Shard:
    bans: Mapping[str, ClientBan] = field(default_factory=dict)  # by network

    @cached_property
    def first_end_ms(self) -> int:
        return min((ban.until_ms for ban in self.bans.values()), default=NEVER_MS)


EMPTY = Shard()


def shard_of(banned: str) -> int:
    return crc32(banned.encode()) % SHARDS


@dataclass(frozen=True)
class BanTable:
    shards: Mapping[int, Shard] = field(default_factory=dict)  # none is empty

    def __len__(self) -> int:
        return sum(len(shard.bans) for shard in self.shards.values())

    def get(self, banned: str) -> ClientBan | None:
        return self.shards.get(shard_of(banned), EMPTY).bans.get(banned)

    def items(self) -> Iterator[tuple[str, ClientBan]]:
        return (item for _, shard in sorted(self.shards.items()) for item in shard.bans.items())

    def covering(self, client: str) -> Iterator[tuple[str, ClientBan]]:
        """The bans that hold this address or network, the narrowest first."""
        inner = ip_network(client)
        for wider in range(inner.prefixlen + 1):
            if ban := self.get(outer := network(str(inner.supernet(wider)))):
                yield outer, ban

    @cached_property
    def first_end_ms(self) -> int:
        return min((shard.first_end_ms for shard in self.shards.values()), default=NEVER_MS)

    def changed(self, bans: Mapping[str, ClientBan | None]) -> "BanTable":
        """None lifts a ban."""
        copies: dict[int, dict[str, ClientBan]] = {}
        for banned, ban in bans.items():
            if (number := shard_of(banned)) not in copies:
                copies[number] = dict(self.shards.get(number, EMPTY).bans)
            if ban:
                copies[number][banned] = ban
            else:
                copies[number].pop(banned, None)
        return self.with_shards({number: Shard(each) for number, each in copies.items()})

    def with_shards(self, shards: Mapping[int, Shard]) -> "BanTable":
        return BanTable({number: shard for number, shard in {**self.shards, **shards}.items() if shard.bans})

    def since(self, old: "BanTable") -> list[tuple[int, Shard]]:
        """The shards that have been replaced."""
        shards = ((number, self.shards.get(number, EMPTY)) for number in sorted({*old.shards, *self.shards}))
        return [(number, shard) for number, shard in shards if shard is not old.shards.get(number)]
