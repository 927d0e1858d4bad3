"""Assigns the pools' addresses to Services. gale's log has the assignments, and each Service's status a copy."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from gale.core.services.keys import read_key, require, service_address
from gale.core.services.service import ip_version
from gale.kubernetes.config import AddressPool, KubernetesConfig
from gale.kubernetes.objects import Json, KubeService

POOL, ADDRESSES = "gale/pool", "gale/addresses"
# The annotations of MetalLB, kube-vip and Cilium that mean the same as gale's. The first one present counts.
FOREIGN_ADDRESSES = (
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "kube-vip.io/loadbalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
)
FOREIGN_POOLS = ("metallb.io/address-pool", "metallb.universe.tf/address-pool")


def foreign_annotations(service: KubeService) -> Mapping[str, str]:
    annotations = service.metadata.annotations
    return {key: annotations[key] for key in (*FOREIGN_ADDRESSES, *FOREIGN_POOLS) if annotations.get(key)}


@dataclass(frozen=True)
class AddressRequest:
    """These are the addresses and the pool that a Service asks for, each with the key that says so."""

    key: str
    text: str
    pool_key: str
    pool: str | None

    @classmethod
    def of(cls, service: KubeService, foreign: bool = True) -> "AddressRequest":
        """`foreign`: the annotations of other load balancers count, where gale's own and loadBalancerIP are absent."""
        annotations = service.metadata.annotations
        places = [(ADDRESSES, annotations.get(ADDRESSES, "")), ("loadBalancerIP", service.spec.load_balancer_ip)]
        foreign = foreign and not any(text for _, text in places)
        others = foreign_annotations(service) if foreign else {}
        places += [(key, others.get(key, "")) for key in FOREIGN_ADDRESSES]
        key, text = next((place for place in places if place[1]), places[0])
        # A fixed address selects its pool, whatever another load balancer has called that.
        pool_key = POOL if text or POOL in annotations else next((key for key in FOREIGN_POOLS if key in others), POOL)
        return cls(key, text, pool_key, annotations.get(pool_key))

    @property
    def addresses(self) -> list[str]:
        """Raises ValueError."""
        return [read_key(self.key, service_address, word) for word in self.text.replace(",", " ").split()]

    def gives_up(self, address: str, pool: AddressPool | None) -> bool:
        """Return whether the Service asks for something else than this address of this pool."""
        try:
            others = [each for each in self.addresses if ip_version(each) == ip_version(address) and each != address]
        except ValueError:
            return True
        return bool(others) or pool is None or self.pool not in (None, pool.name)


class Allocator:
    """`foreign`: addresses that others use. `last_used`: address -> when a Service last had it."""

    def __init__(self, config: KubernetesConfig, foreign: Iterable[str], last_used: Mapping[str, float]) -> None:
        self._config, self._foreign, self._last_used = config, set(foreign), last_used
        self._avoided = set(self._foreign)
        self._namespaces: dict[str, str] = {}  # by address
        self._ports: dict[tuple[str, int, str], str] = {}  # -> the Service's path

    def hold(self, service: KubeService, request: AddressRequest, addresses: Iterable[str]) -> list[str]:
        """Reserve what a Service has or requests, before any address is chosen. Returns those that it may keep."""
        with suppress(ValueError):
            self._avoided.update(request.addresses)
        namespace, pooled = service.metadata.namespace, filter(self._config.pool_of, addresses)
        return [each for each in pooled if self._namespaces.setdefault(each, namespace) == namespace]

    def take(self, service: KubeService, tables: list[Json]) -> None:
        """Raises ValueError if another Service has one of these ports."""
        places = [(address, each["port"], each["protocols"][0]) for each in tables for address in each["addresses"]]
        for address, port, protocol in places:
            if (other := self._ports.get((address, port, protocol), service.path)) != service.path:
                raise ValueError(f"Service {other} has {protocol} port {port} of {address}: use another port")
        self._ports.update(dict.fromkeys(places, service.path))
        self._namespaces.update({address: service.metadata.namespace for address, _, _ in places})

    def choose(self, service: KubeService, request: AddressRequest, held: list[str]) -> tuple[AddressPool, list[str]]:
        """For each family the requested address, else the present one, else the longest unused. Raises ValueError."""
        namespace, name = service.metadata.namespace, request.pool
        versions, requested = [int(family[-1]) for family in service.spec.ip_families], request.addresses
        pools = [pool for pool in self._config.pools if name in (None, pool.name)]
        names = ", ".join(pool.name for pool in self._config.pools)
        require(pools, request.pool_key, name, f"no such pool: there are {names}")
        fits = len({*map(ip_version, requested)} & {*versions}) == len(requested)
        require(fits, "requested address", requested, f"write one for each of {', '.join(service.spec.ip_families)}")
        for address in requested:
            ranges = ", ".join(text for pool in pools for text in pool.ranges)
            pools = [pool for pool in pools if address in pool]
            require(pools, "requested address", address, f"use one of {ranges}")
            free = address not in self._foreign and self._namespaces.get(address, namespace) == namespace
            require(free or address in held, "requested address", address, "is in use outside this namespace")
        present = [pool for pool in pools if any(address in pool for address in held)]
        pools = present or [pool for pool in pools if pool.automatic or name or requested]
        require(pools, POOL, None, "missing: no pool is automatic")
        offers = []
        for pool in pools:
            known = {ip_version(address): address for address in (*held, *requested) if address in pool}
            offers.append((pool, [found for each in versions if (found := known.get(each) or self._free(pool, each))]))
        pool, addresses = max(offers, key=lambda offer: len(offer[1]))
        if len(addresses) < (len(versions) if service.spec.ip_family_policy == "RequireDualStack" else 1):
            lacking = min({*versions} - {*map(ip_version, addresses)})
            raise ValueError(f"pool {pool.name} has no free IPv{lacking} address: add a range to kubernetes.toml")
        return pool, addresses

    def _free(self, pool: AddressPool, version: int) -> str:
        used_before = []
        for address in pool.addresses(version):
            if address not in self._namespaces and address not in self._avoided:
                if address not in self._last_used:
                    return address
                used_before.append(address)
        return min(used_before, key=self._last_used.__getitem__, default="")
