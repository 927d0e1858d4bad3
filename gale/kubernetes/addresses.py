"""Assigns addresses from the pools to Services. gale's log holds the assignments, and each status has a copy."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from gale.core.config.keys import read_key, require, service_address
from gale.core.config.service import ip_version
from gale.kubernetes.config import AddressPool, KubernetesConfig
from gale.kubernetes.objects import Json, KubeService

POOL, ADDRESSES = "gale/pool", "gale/addresses"
# These annotations of MetalLB, kube-vip and Cilium mean the same as gale's. The first one that is present counts.
FOREIGN_ADDRESSES = (
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "kube-vip.io/loadbalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
)
FOREIGN_POOLS = ("metallb.io/address-pool", "metallb.universe.tf/address-pool")


def foreign_annotations(service: KubeService) -> Mapping[str, str]:
    """Return the annotations in which a Service asks another load balancer for an address or a pool."""
    annotations = service.metadata.annotations
    return {key: annotations[key] for key in (*FOREIGN_ADDRESSES, *FOREIGN_POOLS) if annotations.get(key)}


@dataclass(frozen=True)
class AddressRequest:
    """An AddressRequest has the addresses and the pool that a Service asks for, each with the key that asks."""

    key: str
    text: str
    pool_key: str
    pool: str | None

    @classmethod
    def of(cls, service: KubeService, foreign: bool = True) -> "AddressRequest":
        """Read a Service's request.

        With `foreign`, the annotations of other load balancers count too, unless gale's own annotation or
        loadBalancerIP is set.
        """
        annotations = service.metadata.annotations
        candidates = [(ADDRESSES, annotations.get(ADDRESSES, "")), ("loadBalancerIP", service.spec.load_balancer_ip)]
        foreign = foreign and not any(text for _, text in candidates)
        others = foreign_annotations(service) if foreign else {}
        candidates += [(key, others.get(key, "")) for key in FOREIGN_ADDRESSES]
        key, text = next(((key, text) for key, text in candidates if text), candidates[0])
        # A fixed address determines its pool, whatever that pool was called for another load balancer.
        pool_key = POOL if text or POOL in annotations else next((key for key in FOREIGN_POOLS if key in others), POOL)
        return cls(key, text, pool_key, annotations.get(pool_key))

    @property
    def addresses(self) -> list[str]:
        """Return the requested addresses. Raises ValueError if one is invalid."""
        return [read_key(self.key, service_address, word) for word in self.text.replace(",", " ").split()]

    def gives_up(self, address: str, pool: AddressPool | None) -> bool:
        """Return whether the Service asks for something else than this address of this pool."""
        try:
            others = [
                requested
                for requested in self.addresses
                if ip_version(requested) == ip_version(address) and requested != address
            ]
        except ValueError:
            return True
        return bool(others) or pool is None or self.pool not in (None, pool.name)


class Allocator:
    """The Allocator hands out addresses and ports during one translation.

    `foreign` has the addresses that others use. `last_used` says when a Service last had each address.
    """

    def __init__(self, config: KubernetesConfig, foreign: Iterable[str], last_used: Mapping[str, float]) -> None:
        self._config = config
        self._foreign = set(foreign)
        self._last_used = last_used
        self._avoided = set(self._foreign)
        self._namespaces: dict[str, str] = {}  # Each address belongs to one namespace.
        # Each address, port and protocol belongs to the Service with this path.
        self._ports: dict[tuple[str, int, str], str] = {}

    def hold(self, service: KubeService, request: AddressRequest, addresses: Iterable[str]) -> list[str]:
        """Reserve what a Service has or requests, before any address is chosen. Return the addresses it may keep."""
        with suppress(ValueError):
            self._avoided.update(request.addresses)
        namespace, pooled = service.metadata.namespace, filter(self._config.pool_of, addresses)
        return [address for address in pooled if self._namespaces.setdefault(address, namespace) == namespace]

    def take(self, service: KubeService, tables: list[Json]) -> None:
        """Reserve the ports of a Service's tables. Raises ValueError if another Service has one of them."""
        endpoints = [
            (address, table["port"], table["protocols"][0]) for table in tables for address in table["addresses"]
        ]
        for address, port, protocol in endpoints:
            if (other := self._ports.get((address, port, protocol), service.path)) != service.path:
                raise ValueError(f"Service {other} has {protocol} port {port} of {address}: use another port")
        self._ports.update(dict.fromkeys(endpoints, service.path))
        self._namespaces.update({address: service.metadata.namespace for address, _, _ in endpoints})

    def choose(self, service: KubeService, request: AddressRequest, held: list[str]) -> tuple[AddressPool, list[str]]:
        """Choose a pool, and an address for each IP family of a Service. Raises ValueError.

        The requested address is preferred, then the current one, and then the one that has been unused for longest.
        """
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
            candidates = (known.get(version) or self._free(pool, version) for version in versions)
            offers.append((pool, [address for address in candidates if address]))
        pool, addresses = max(offers, key=lambda offer: len(offer[1]))
        if len(addresses) < (len(versions) if service.spec.ip_family_policy == "RequireDualStack" else 1):
            missing_version = min({*versions} - {*map(ip_version, addresses)})
            raise ValueError(
                f"pool {pool.name} has no free IPv{missing_version} address: add a range to kubernetes.toml"
            )
        return pool, addresses

    def _free(self, pool: AddressPool, version: int) -> str:
        """Return a free address of the pool: one that was never used, or else the longest unused. It may be empty."""
        used_before = []
        for address in pool.addresses(version):
            if address not in self._namespaces and address not in self._avoided:
                if address not in self._last_used:
                    return address
                used_before.append(address)
        return min(used_before, key=self._last_used.__getitem__, default="")
