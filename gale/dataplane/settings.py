"""The settings of the data plane of one load balancer. Listeners change in place; the rest needs new programs."""

import socket
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import IntFlag
from functools import cached_property

from gale.core.access.networks import AccessList
from gale.core.services.service import in_ranges
from gale.core.services.validation import LISTENERS_MAX, ROUTED_LISTENERS_MAX
from gale.core.shared_config import FloatingAddress
from gale.dataplane.address import canonical, version
from gale.errors import DataplaneError

FLOWS_MAX = 1 << 24
"""Eight gigabytes of flow tables."""

ROUTED = 255
"""As in bpf/abi.h: in the place of a number, of addresses that every load balancer has."""

PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
MODES = {"l2": 2, "l3": 3, "l4": 4}
"""enum mode of bpf/abi.h."""


class ListenerOption(IntFlag):
    """As in bpf/abi.h."""

    NONE = 0
    PROXY_PROTOCOL = 1
    LEAST_CONNECTIONS = 2
    IN_RANGE = 128


@dataclass(frozen=True, slots=True)
class Listener:
    """An address, port and protocol that clients connect to. A service may have several."""

    service: str
    """Name of the service."""
    address: str
    """IPv4 or IPv6."""
    port: int
    protocol: str
    """ "tcp" or "udp"."""
    target_port: int
    """The port on the nodes: l4."""
    mode: str = "l4"
    """ "l2": the node gets the frame. "l3": the node gets the packet in a tunnel. "l4": addresses are translated."""
    tunnel: int = 4
    """IP version of the tunnel's outer header, 4 or 6: l3."""
    affinity: bool = False
    """The client's address alone picks the node."""
    options: ListenerOption = ListenerOption.NONE
    access: AccessList | None = None

    @property
    def key(self) -> tuple[str, int, str]:
        return canonical(self.address), self.port, self.protocol


def required_features(listeners: Collection[Listener]) -> set[str]:
    """What the programs must be loaded for: modes, and "IPv6"."""
    return {each.mode for each in listeners} | {"IPv6" for each in listeners if ":" in each.address}


@dataclass(frozen=True)
class DataplaneSettings:
    """DataplaneSettings describe this machine and what it serves, as far as the BPF programs need to know.

    The cluster has validated its services and floating addresses already (gale/core/services/validation.py). The
    constructor only checks what depends on this machine, and raises DataplaneError. For example, a service without
    addresses of its own gets a listener for each address of the public interface, and these may be too many.
    """

    public_interface: str
    """Where clients' packets arrive, and answers leave."""
    private_interface: str
    """Where nodes' packets arrive. May be the same interface."""
    source_address: str
    """This load balancer's own IPv4 address. In l4, nodes see it as the client's."""
    source_address6: str | None
    """The same for IPv6; None if it has none."""
    listeners: tuple[Listener, ...]
    slots: int
    """The most of one service: a power of two."""
    flows: int = 1 << 18
    """The most flows of l4 at a time: a power of two. Then the least valuable ones make room."""
    learning_s: float = 60.0
    """For this long after a slot moves (l2, l3), packets of unknown TCP connections go to its previous owner."""
    floating: tuple[FloatingAddress, ...] = ()
    """A place here is the number that `serve_address` takes."""
    arp_per_second: int | None = None  # None: the default budget, which first announcements may exceed
    """The most announcements and probes of floating addresses on each interface."""
    secret: bytes = field(default=b"", repr=False)
    """Equal on all load balancers. By it they choose the same places and port for a flow whose floating address moves,
    and nobody else can foresee them. If empty, this load balancer has random numbers of its own."""
    more_public: tuple[str, ...] = ()
    """Other interfaces by which clients of l4 come, through the hairpin."""
    public_addresses: tuple[str, ...] = field(default=(), compare=False)
    """The IPv4 addresses of the public interface, for services without their own."""

    def __post_init__(self) -> None:
        if len(self.listeners) > self.last_listener:
            condition = 'with announce = "route" ' if self._is_routed else ""
            raise DataplaneError(
                f"{len(self.listeners)} listeners: {condition}at most {self.last_listener} are possible"
            )
        self.require(self.listeners)
        self._require_distinct()
        for name, number, most in (("slots", self.slots, 1 << 16), ("flows", self.flows, FLOWS_MAX)):
            if not 1 <= number <= most or number & (number - 1):
                raise DataplaneError(f"{number} {name}: must be a power of two, at most {most}")

    def require(self, listeners: Iterable[Listener]) -> None:
        """Raise DataplaneError for a listener of mode l4 for which this machine has no source address."""
        translated = {listener.address: listener for listener in listeners if listener.mode == "l4"}
        for listener in translated.values():
            self._require_source(listener)

    def _require_source(self, listener: Listener) -> None:
        # The floating addresses here lag behind the cluster's if this machine has refused a change of them.
        if self._sources.get(canonical(listener.address)) == "":
            raise DataplaneError(
                f"service {listener.service}: floating address {listener.address} in mode l4 needs a source address of"
                " the same IP version, for nodes to answer to: give it one, or use l2 or l3"
            )
        if version(listener.address) == 6 and not self.source_address6:
            raise DataplaneError(
                f"service {listener.service}: {listener.address} in mode l4 needs an IPv6 address on"
                f" {self.private_interface}, for nodes to answer to: give it one, or use l2 or l3"
            )

    @cached_property
    def _sources(self) -> Mapping[str, str]:
        """Floating address -> what nodes of l4 see; empty if there is nothing of its IP version."""
        if not self._is_routed:
            return {address: source for address, (_, source) in self.floating_numbers.items()}
        sources = {version(source): source for each in self.floating for source in each.source}
        return {canonical(public): sources.get(version(public), "") for each in self.floating for public in each.public}

    def _require_distinct(self) -> None:
        where = Counter((listener.address, listener.port, listener.protocol) for listener in self.listeners)
        for (address, port, protocol), times in where.items():
            if times > 1:
                raise DataplaneError(
                    f"{address} port {port}/{protocol} is listened to {times} times: a destination has one service"
                )

    @property
    def _is_routed(self) -> bool:
        return any(address.routed for address in self.floating)

    @cached_property
    def ranged(self) -> Mapping[str, int]:
        """The listeners' addresses that lie in ranges, in ascending order -> the place of their floating address."""
        return in_ranges(self.floating, (canonical(each.address) for each in self.listeners))

    @cached_property
    def floating_numbers(self) -> Mapping[str, tuple[int, str]]:
        """Public address -> number of its floating address in the packet path, from 1 on, and the source of the same IP
        version; without one that is empty. ROUTED: its flows have the sources of all floating addresses."""
        if self._is_routed:
            return {canonical(address): (ROUTED, "") for each in self.floating for address in each.public}
        public = {canonical(address): place for place, each in enumerate(self.floating) for address in each.public}
        return {address: self.number_and_source(address, place) for address, place in {**public, **self.ranged}.items()}

    def number_and_source(self, address: str, place: int) -> tuple[int, str]:
        """A value of `floating_numbers`."""
        sources = [source for source in self.floating[place].source if (":" in source) == (":" in address)]
        return place + 1, canonical(sources[0]) if sources else ""

    @cached_property
    def by_service(self) -> Mapping[str, list[Listener]]:
        found: dict[str, list[Listener]] = {}
        for listener in self.listeners:
            found.setdefault(listener.service, []).append(listener)
        return found

    @property
    def services(self) -> tuple[str, ...]:
        return tuple(self.by_service)

    @property
    def last_listener(self) -> int:
        """The greatest number that a listener can have."""
        return ROUTED_LISTENERS_MAX if self._is_routed else LISTENERS_MAX

    def has_same_programs(self, other: "DataplaneSettings") -> bool:
        """Whether nothing differs but listeners and the secret."""
        return replace(self, listeners=(), secret=b"") == replace(other, listeners=(), secret=b"")

    @property
    def has_l4(self) -> bool:
        """Whether some service is of mode l4, so that answers come back through this machine."""
        return any(listener.mode == "l4" for listener in self.listeners)
