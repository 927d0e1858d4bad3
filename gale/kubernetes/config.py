"""Reads and validates kubernetes.toml, which names the cluster to follow and the pools of addresses."""

from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import combinations
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from gale.config.reading import read_toml
from gale.core.config import keys
from gale.core.config.address_ranges import address_range, bounds
from gale.core.config.keys import identifier, key, list_of, one_of, port_number, require, string, table
from gale.core.config.service import FloatingAddress, ip_version
from gale.errors import ConfigError

PROGRAM = "gale-kubernetes"


def is_url(text: str, *schemes: str) -> bool:
    """Return whether the text is a URL with one of these schemes, a host, and a valid port if it has one."""
    try:
        url = urlsplit(text)
        well_formed = url.scheme in schemes and (url.hostname or "").encode("idna") and url.port != 0
    except ValueError:
        return False
    return bool(well_formed) and text.isprintable() and " " not in text


@dataclass(frozen=True)
class AddressPool:
    """An AddressPool is one [[pool]]: ranges of addresses for Services. Each pool becomes one floating address."""

    name: str = key(identifier)
    """A Service can ask for the pool by this name."""
    ranges: tuple[str, ...] = key(list_of(address_range))
    """The pool's Services get their addresses from these ranges, addresses or networks."""
    source: tuple[str, ...] = key(list_of(keys.service_address), ())
    """In `l4`, nodes see these unused private addresses as the client. That mode requires one for each IP version."""
    mode: str = key(one_of("l4", "l2"), "l4")
    """The mode is `"l4"` or `"l2"`."""
    automatic: bool = key(keys.boolean, True)
    """With `true`, Services get addresses from this pool without asking for it."""

    def validated(self) -> "AddressPool":
        """Check the rules that involve several keys. Raises InvalidKeyError."""
        require(self.ranges, "ranges", [], 'write e.g. ["203.0.113.64-203.0.113.99"]')
        keys.from_table(FloatingAddress, self.floating_address)
        for version in {*map(ip_version, self.ranges)} - {*map(ip_version, self.source)}:
            rule = f"add an unused IPv{version} address of the private network, to which nodes answer in l4"
            require(self.mode != "l4", "source", self.source, rule)
        return self

    @property
    def floating_address(self) -> dict[str, Any]:
        return {"ranges": list(self.ranges), "source": list(self.source)}

    def __contains__(self, text: str) -> bool:
        address = ip_address(text)
        ends = map(bounds, self.ranges)
        return any(first.version == address.version and int(first) <= int(address) <= int(last) for first, last in ends)

    def addresses(self, version: int) -> Iterator[str]:
        """Yield the addresses of one IP version.

        The first and last address of a network are left out, because they may be a subnet's own and its broadcast
        address.
        """
        for text in self.ranges:
            first, last = bounds(text)
            count = int(last) - int(first) + 1
            ends = int("/" in text and count > 2)
            if first.version == version:
                yield from (str(first + offset) for offset in range(ends, count - ends))


@dataclass(frozen=True)
class MetricsPort:
    """MetricsPort is the table [web], which says where metrics and health probes are served."""

    address: str = key(lambda value: value if value in ("off", "loopback") else keys.ipv4_address(value), "loopback")
    """gale-kubernetes serves its health and metrics here. Write `"loopback"`, `"off"` or an IPv4 address."""
    port: int = key(port_number, 5558)
    """It serves them at this port."""
    names: tuple[str, ...] = key(list_of(string), ())
    """HTTP requests may also use these host names."""


@dataclass(frozen=True)
class KubernetesConfig:
    """KubernetesConfig is the whole of kubernetes.toml."""

    name: str = key(identifier, "k8s")
    """This names the Kubernetes cluster, in up to 20 characters. Its entries in gale have the owner `kubernetes/NAME`.
    """
    kubeconfig: str = key(string, "/etc/gale/kubeconfig")
    """This file has the credentials. It is read again every minute.

    It may use a token, a `tokenFile`, a client certificate, or an `exec` plugin that needs no terminal.
    """
    servers: tuple[str, ...] = key(list_of(string), ())
    """These URLs of API servers are tried in turn.

    Default: the server in the kubeconfig.
    """
    load_balancer_class: str = key(string, "")
    """gale serves the Services that have this `loadBalancerClass`.

    Default: it serves the Services without a class.
    """
    ip_mode: str = key(one_of("VIP", "Proxy"), "VIP")
    """This is the `ipMode` in the status of `l4` Services. Use `"Proxy"` if kube-proxy runs in IPVS mode."""
    health_port: int = key(port_number, 10256)
    """This is the port of kube-proxy's `/healthz`."""
    socket: str = key(string, "/run/gale/lb.sock")
    """This must be the same path as `api.socket` in `lb.toml`."""
    pools: tuple[AddressPool, ...] = key(list_of(table(AddressPool), 64), (), name="pool")
    web: MetricsPort = key(table(MetricsPort), MetricsPort())

    def validated(self) -> "KubernetesConfig":
        """Check the rules that involve several keys or pools. Raises InvalidKeyError."""
        require(
            len(self.name) <= 20,
            "name",
            self.name,
            "use at most 20 characters, because each service's name begins with it",
        )
        require(self.pools, "pool", None, "missing: write a [[pool]] with name, ranges and source")
        for server in self.servers:
            require(
                "@" not in server, "servers", None, "write no password into a URL: the kubeconfig has the credentials"
            )
            require(is_url(server, "https"), "servers", server, 'write e.g. "https://192.168.1.21:6443"')
        for pair in combinations(self.pools, 2):
            for pool, other in (pair, pair[::-1]):
                require(pool.name != other.name, "pool.name", pool.name, "is defined twice")
                for address in (*pool.source, *(str(bounds(text)[0]) for text in pool.ranges)):
                    free = address not in other and address not in other.source
                    require(free, f"pool {pool.name}", None, f"pool {other.name} has {address} too: each needs its own")
        return self

    @property
    def owner(self) -> str:
        return f"kubernetes/{self.name}"

    def pool_of(self, address: str) -> AddressPool | None:
        return next((pool for pool in self.pools if address in pool), None)


def load_kubernetes(path: Path) -> KubernetesConfig:
    """Read kubernetes.toml. Raises ConfigError."""
    try:
        return keys.from_table(KubernetesConfig, read_toml(path))
    except keys.InvalidKeyError as error:
        raise ConfigError(f"{path}: {error}") from None
