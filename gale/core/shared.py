"""The configuration that all load balancers must share (health policy, services, floating addresses) and its hash.

The hash covers sorted (key, value) pairs, so comments, order and spelling ("5s" or "5000ms") do not matter.
"""

import hashlib
import json
from collections.abc import Iterator
from dataclasses import dataclass

from gale.core.services.keys import as_of, duration, key, number, require, texts
from gale.core.services.service import FloatingAddress as FloatingAddress
from gale.core.services.service import Service as Service
from gale.core.versions import FLOATING_SINCE, Version

SLOTS = 16_384  # of a service: a power of two, and at 2 bytes each small enough for a first-level cache


@dataclass(frozen=True, slots=True)
class HealthPolicy:
    """When a node may receive traffic."""

    checks_before_routing: int = key(number(1, 1_000), 3)
    checks_timeout_ms: int = key(duration, 5_000)
    black_list_after_fails: int = key(number(-1, 1_000_000), -1)  # -1: nodes are never banned
    black_list_expiry_ms: int = key(duration, 60_000)

    def completed(self) -> "HealthPolicy":
        for name, ms in (("checks_timeout", self.checks_timeout_ms), ("black_list_expiry", self.black_list_expiry_ms)):
            require(ms >= 1_000, name, f"{ms}ms", 'the least is "1s"')
        never = "would ban a node that never failed; write -1 to never ban, or 1 and more"
        require(self.black_list_after_fails, "black_list_after_fails", 0, never)
        return self


@dataclass(frozen=True, slots=True)
class SharedConfig:
    health: HealthPolicy = HealthPolicy()
    services: tuple[Service, ...] = ()
    floating: tuple[FloatingAddress, ...] = ()

    def canonical(self) -> Iterator[tuple[str, str]]:
        """(key, value) pairs, keys as an operator writes them. Released hashes depend on their order and spelling."""
        yield from _pairs("node_health", dict(sorted(texts(self.health).items())))
        for service in sorted(self.services, key=lambda service: service.name):
            found = dict.fromkeys(("addresses", "mode", "port", "protocols"), "") | texts(service)
            found.update(name="", addresses=found["addresses"] or "own", tunnel=service.tunnel * (service.mode == "l3"))
            yield from _pairs(f"service.{service.name}", found)
        for each in sorted(self.floating, key=lambda floating: floating.name):
            found = texts(each) | {"source": ",".join(each.source) or "none", "prefer": each.prefer or "any"}
            yield from _pairs(f"floating_address.{each.name}", found | {"announce": "route" * each.routed})

    @property
    def routed(self) -> tuple[str, ...]:
        """Public addresses that every load balancer announces to routers."""
        return tuple(address for each in self.floating if each.routed for address in each.public)

    def as_of(self, version: Version) -> "SharedConfig":
        """The part that this version of gale understands."""
        services = tuple(as_of(service, version) for service in self.services)
        return SharedConfig(as_of(self.health, version), services, self.floating if version >= FLOATING_SINCE else ())

    @property
    def bridged(self) -> tuple[str, ...]:
        """The names of the services of mode l2."""
        return tuple(service.name for service in self.services if service.mode == "l2")

    @property
    def floating_sources(self) -> tuple[str, ...]:
        """The private addresses that move between load balancers."""
        return tuple(address for each in self.floating for address in each.source)

    @property
    def hash(self) -> str:
        """16 hexadecimal digits."""
        text = json.dumps(list(self.canonical()), separators=(",", ":"))
        return hashlib.sha256(text.encode()).hexdigest()[:16]


def _pairs(table: str, found: dict[str, str]) -> Iterator[tuple[str, str]]:
    return ((f"{table}.{name}", text) for name, text in found.items() if text or name == "public")


def differences(ours: SharedConfig, theirs: SharedConfig, most: int = 3) -> str:
    """The first keys that differ, as "key: ours here, theirs there"; empty when nothing does."""
    mine, other = dict(ours.canonical()), dict(theirs.canonical())
    keys = sorted(key for key in mine.keys() | other.keys() if mine.get(key) != other.get(key))
    parts = [f"{key}: {mine.get(key, 'absent')} here, {other.get(key, 'absent')} there" for key in keys[:most]]
    return "; ".join(parts + ([f"and {len(keys) - most} more"] if len(keys) > most else []))
