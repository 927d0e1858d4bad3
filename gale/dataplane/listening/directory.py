"""Defines the table of listeners that the packet path reads.

A listener is an address, a port and a protocol that clients connect to. The table is called the directory, after its
BPF map. Flow entries refer to a listener by its number in that table, which listeners.py chooses.

Services with server names share a destination. Each has a named listener, which is in no hash chain, and which the name
selects (server_names.py). The listener in the chain is called their dispatcher. It belongs to the service without
names, or is a placeholder if there is none.
"""

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cached_property
from hashlib import blake2b

from gale.dataplane.encoding.address import packed
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.settings import SPLICE, Listener, ListenerFeatures, ListenerOption, Splicing
from gale.linux.bpf import jiffies

NO_LISTENER = 0
NO_SERVICE = 0xFFFF
"""This is the service number of a listener that no longer belongs to any service."""
STAMP_LAG_S = 2
"""With an `idle_timeout`, a flow's last packet may be this much newer than its timestamp, because each of its two
entries is refreshed only once a second."""


def service_tag(name: str) -> int:
    """Return the number that stands for a service's name in the map. It has 64 bits, and is never 0."""
    return int.from_bytes(blake2b(name.encode(), digest_size=8).digest()) or 1


def idle_jiffies(idle_timeout_s: int) -> int:
    """Return the age that a flow's timestamp must have to prove that this `idle_timeout` has passed, or 0 for none."""
    return jiffies.ticks(idle_timeout_s + STAMP_LAG_S) if idle_timeout_s else 0


Key = tuple[str, int, str]
"""A Key identifies a listener by its address, port and protocol."""


@dataclass(frozen=True, slots=True)
class ListenerEntry(ListenerFeatures):
    """A ListenerEntry is one listener as the packet path sees it."""

    address: str
    port: int
    protocol: str
    mode: str
    target_port: int
    tunnel: int
    """In mode l3, this is the IP version of the outer header."""
    _: KW_ONLY
    previous: int = NO_LISTENER
    """This is the number that the listener had before its last incompatible change (`is_compatible_with`). Older
    connections use that entry.
    """
    served: bool = True
    """A served listener gets new flows. The packet path finds it in its hash chain, or by a server name."""
    service: int = NO_SERVICE
    """This is the number of its service."""
    changed: int = 0
    """This is when it replaced the previous entry, in jiffies. bpf/lookup/previous_listener.c uses it to tell old
    connections from new ones.
    """
    source: str = ""
    """In mode l4, nodes see this address as the client's. If it is empty, they see the load balancer's own address."""
    floating: int = 0
    """This is the number of its floating address, or 0 if the address does not float."""
    access: int = 0
    """This is the digest of its access list, or 0 if it has none."""
    splicing: Splicing = Splicing.NONE

    @property
    def key(self) -> Key:
        return (self.address, self.port, self.protocol)

    @property
    def named(self) -> bool:
        """Return whether its flows were chosen by a server name. That never changes while it has any."""
        return bool(self.splicing) and Splicing.NAMED in self.splicing

    @property
    def chained(self) -> bool:
        return self.served and not self.named

    @property
    def is_placeholder(self) -> bool:
        """Return whether it only reads names, at a destination where every service has some. It has no flows."""
        return self.served and self.service == NO_SERVICE and not self.target_port

    def is_compatible_with(self, other: "ListenerEntry") -> bool:
        """Return whether the flows of this entry can continue with the other one.

        The mode must be the same. In l4, so must the target port, the source address and the kind of PROXY header.
        In l2 and l3, so must the affinity, because the slot is computed again for each packet.
        """
        if self.mode == "l4":
            if self.is_placeholder:
                return other.mode == "l4"
            if (self.options ^ other.options) & (ListenerOption.PROXY_PROTOCOL | ListenerOption.PROXY_TEXT):
                return False
            return (other.mode, other.target_port, other.source) == ("l4", self.target_port, self.source)
        return (other.mode, other.affinity) == (self.mode, self.affinity)


@dataclass(frozen=True)
class Directory:
    """A Directory holds all listeners by number, including those that only old connections still use."""

    entries: Mapping[int, ListenerEntry]
    reclaimed: frozenset[int] = field(default_factory=frozenset)
    """These numbers are reused although flows still refer to them. Those flows must be removed before the directory is
    used.
    """
    services: tuple[str, ...] = field(default=(), compare=False)
    """These are the services' names by number, with an empty name where a number is free. The map itself has no names.
    """
    tags: Mapping[int, int] = field(default_factory=dict, compare=False)
    """In a directory that was read from the map, this has the number of each service by its `service_tag`."""

    def service_of(self, entry: ListenerEntry) -> str:
        """Return the name of a listener's service, or an empty string if it no longer belongs to any."""
        return self.services[entry.service] if entry.service < len(self.services) else ""

    def previous_dsr_listeners(self) -> tuple[Listener, ...]:
        """Return the previous l2 and l3 listeners that still have connections. Nodes must keep their addresses."""
        return tuple(
            Listener(service, *entry.key, entry.target_port, entry.mode, entry.tunnel)
            for entry in self.entries.values()
            if not entry.served and entry.mode != "l4" and (service := self.service_of(entry))
        )

    def node_requirements(self) -> frozenset[tuple[str, str]]:
        """Return what nodes must prepare for l2 and l3: (address, "address") for each VIP, and (address, "l3") for a
        tunnel.
        """
        requirements = set[tuple[str, str]]()
        for entry in self.entries.values():
            if entry.service != NO_SERVICE and entry.mode != "l4":
                requirements.add((entry.address, "address"))
                if entry.mode == "l3":
                    requirements.add((entry.address, "l3"))
        return frozenset(requirements)

    def awaits_nodes(self, old: "Directory", prepared: Iterable[Listener]) -> bool:
        """Tell whether a listener that has clients changes to a mode for which nodes must prepare first.

        Nodes are ready for the listeners of `old`, and for those in `prepared`.
        """
        changed = Directory({number: entry for number, entry in self.entries.items() if entry.previous})
        requirements = changed.node_requirements()
        for listener in prepared:
            requirements -= {(listener.key[0], "address"), (listener.key[0], listener.mode)}
        return bool(requirements) and not requirements <= old.node_requirements()

    @cached_property
    def dsr_services(self) -> frozenset[str]:
        """Return the services that are in mode l2 or l3, or were when some of their open connections began."""
        return frozenset(self.service_of(entry) for entry in self.entries.values() if entry.mode != "l4")

    @cached_property
    def least_connections_services(self) -> Mapping[str, int]:
        """Return the number of each service with least_connections, by name."""
        return {
            self.service_of(entry): entry.service
            for entry in self.entries.values()
            if entry.served and entry.options and ListenerOption.LEAST_CONNECTIONS in entry.options
        }

    @cached_property
    def retry_listeners(self) -> Mapping[tuple[str, int, int], int]:
        """Return the number of a listener for each service, target port and IP version whose members can be ejected."""
        return {
            (self.service_of(entry), entry.target_port, 6 if ":" in entry.address else 4): number
            for number, entry in self.entries.items()
            if entry.served and (entry.mode, entry.protocol) == ("l4", "tcp")
            if ListenerOption.IN_RANGE not in entry.options and not entry.is_placeholder
        }

    @cached_property
    def dsr_tcp_listeners(self) -> Mapping[bytes, tuple[str, int]]:
        """Return the service and the number of the floating address for each TCP listener of l2 and l3.

        The keys are the listener's address and port as bytes, in network order.
        """
        return {
            packed(entry.address) + entry.port.to_bytes(2): (service, entry.floating)
            for entry in self.entries.values()
            if entry.mode != "l4" and entry.protocol == "tcp" and (service := self.service_of(entry))
        }

    @cached_property
    def numbers(self) -> Mapping[str, int]:
        """Return the number of each service, by name."""
        return {name: number for number, name in enumerate(self.services) if name}

    @cached_property
    def named(self) -> Sequence[int]:
        """Return the numbers of the named listeners whose services exist, including those that are not served."""
        return [number for number, entry in self.entries.items() if entry.named and entry.service != NO_SERVICE]

    @cached_property
    def dispatchers(self) -> Mapping[Key, int]:
        """Return the number of the listener that reads the server names at each destination that has one."""
        return {
            entry.key: number
            for number, entry in self.entries.items()
            if entry.splicing and entry.served and Splicing.READS_NAMES in entry.splicing
        }

    @cached_property
    def features(self) -> frozenset[str]:
        """Return what the programs must be loaded with for the flows of all entries: their modes and other features."""
        return self.modes | {SPLICE for entry in self.entries.values() if entry.splicing}

    @cached_property
    def access_digests(self) -> Mapping[int, int]:
        """Return the digest of each listener's access list, by number. That of a removed service does not count."""
        return {
            number: entry.access
            for number, entry in self.entries.items()
            if entry.access and (entry.served or entry.service != NO_SERVICE)
        }

    @cached_property
    def idle_timeouts_s(self) -> Mapping[int, int]:
        """Return the `idle_timeout` of each listener that has one, by number."""
        return {number: entry.idle_timeout_s for number, entry in self.entries.items() if entry.idle_timeout_s}

    def previous_dsr_numbers(self) -> dict[int, int]:
        """Return the listeners that were in mode l2 or l3 before they changed, each with its number from then."""
        return {
            number: entry.previous
            for number, entry in self.entries.items()
            if entry.previous and self.entries[entry.previous].mode != "l4"
        }

    def without_unused_previous(self, needed: Collection[int], now: int, learning: int) -> "Directory | None":
        """Return the directory without the previous l2 and l3 listeners that no connection needs, or None if there are
        none.

        `needed` has the numbers that connections still use. A previous listener also stays for `learning` jiffies after
        the change.
        """
        unneeded = {
            number: previous
            for number, previous in self.previous_dsr_numbers().items()
            if previous not in needed and age(self.entries[number].changed, now) >= learning
        }
        return self.without(set(unneeded.values())) if unneeded else None

    def without(self, unserved: Container[int]) -> "Directory":
        """Return the directory without these listeners, which must not be served, and without references to them."""
        entries = {
            number: replace(entry, previous=NO_LISTENER, changed=0) if entry.previous in unserved else entry
            for number, entry in self.entries.items()
            if number not in unserved
        }
        return replace(self, entries=entries)

    def with_dispatchers(self) -> "Directory":
        """Return the directory in which exactly those listeners read server names that share their destination.

        The packet path finds the flows of named listeners only through such a dispatcher. So it goes on reading names
        until a service that has lost its names has also lost those flows.
        """
        lists: dict[Key, set[int]] = {}
        for number in self.named:
            lists.setdefault(self.entries[number].key, set()).add(self.entries[number].access)
        if not lists and not self.dispatchers:
            return self
        changed, named = {}, (self.entries[number] for number in self.named)
        active = {entry.key for entry in named if entry.served and not entry.bypass}
        for number, entry in self.entries.items():
            if (entry.key in lists or entry.splicing) and entry.chained and entry.mode == "l4":
                shared = lists.get(entry.key, set())
                splicing, access = entry.splicing & ~(Splicing.READS_NAMES | Splicing.OWN_LIST), entry.access
                if entry.is_placeholder:
                    access = min(shared) if len(shared) == 1 else 0
                if shared:
                    # A list that all services have also keeps their denied clients from getting a handshake.
                    splicing |= Splicing.READS_NAMES | (Splicing.NONE if shared == {access} else Splicing.OWN_LIST)
                bypass = entry.key not in active if entry.is_placeholder else entry.bypass
                if (splicing, access, bypass) != (entry.splicing, entry.access, entry.bypass):
                    changed[number] = replace(entry, splicing=splicing, access=access, bypass=bypass)
        return replace(self, entries={**self.entries, **changed}) if changed else self

    @cached_property
    def modes(self) -> frozenset[str]:
        """Return the modes of all entries. Those that are not served count too, because their flows continue."""
        return frozenset(entry.mode for entry in self.entries.values())
