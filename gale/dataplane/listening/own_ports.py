"""Divides the ports of the machine's own addresses between its connections and gale's services and flows.

If the kernel gave an outgoing connection the port of a service or of a flow, the packet path would take the replies
away. So gale reserves the services' ports in the kernel, and flows avoid the ports that the kernel hands out
(bpf/nat/snat_port.h). Where those are more than half of all ports, gale reserves the surplus for flows.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from pathlib import Path
from typing import Self

import structlog

from gale.core.config.ports import ranges
from gale.dataplane.encoding.address import canonical
from gale.dataplane.settings import Listener
from gale.errors import GaleError, HostError
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.container import writable_sysctl
from gale.linux.host.plan import Key, Reverted
from gale.linux.host.reconcile import BestEffort, HostState, KernelChange, Requirement
from gale.linux.netlink import dumps
from gale.linux.ports import ephemeral_ports, listening

log = structlog.get_logger()

RESERVED = Path("/proc/sys/net/ipv4/ip_local_reserved_ports")
LEFT_MIN = 1_000  # The kernel must keep this many ports, or the machine could not open connections.
FLOW_PORTS = range(1_024, 65_536)  # The first is PORT_LOW in bpf/nat/snat_port.h.
_KEY = ("reserved ports",)
_LOOPBACK = 1  # This is the index of the loopback interface.
_RANGES_SHOWN = 5


class ReservedPorts(KernelChange, frozen=True):
    """ReservedPorts are the ports that gale has added to ip_local_reserved_ports, beside those of the operator."""

    ports: frozenset[int]
    replaces: frozenset[int] = frozenset()
    """gale has reserved these ports until now."""
    lost: frozenset[int] = frozenset()
    """gale has reserved these ports before and still needs them, but someone has removed them from the sysctl."""

    @property
    def key(self) -> Key:
        return _KEY

    def missing(self, host: HostState) -> Self | None:
        return self if self.lost or self.ports != self.replaces else None

    def provisional(self, previous: Self | None) -> Self:
        return self if previous is None else type(self)(self.ports | previous.ports)

    def apply(self) -> None:
        _write_reserved((_reserved() - self.replaces) | self.ports)

    def revert(self) -> Reverted:
        _write_reserved(_reserved() - self.ports)
        return Reverted.DONE

    def describe_loss(self) -> str:
        return f"{RESERVED} lacked {_brief(self.lost)}"


def machine_ports() -> range:
    """Return the ports that flows leave to the machine's own connections."""
    ephemeral = ephemeral_ports()
    return range(max(ephemeral.start, FLOW_PORTS.start), ephemeral.stop)[-(len(FLOW_PORTS) // 2) :]


def write_machine_ports(maps: Mapping[str, BpfMap], ports: range) -> None:
    """Give the packet path the ports that new flows should avoid."""
    leaf = maps["uplink"][0]
    if (leaf.machine_ports.first, leaf.machine_ports.count) != (ports.start, len(ports)):
        leaf.machine_ports.first, leaf.machine_ports.count = ports.start, len(ports)
        maps["uplink"].update(0, leaf)


class MachinePorts:
    """MachinePorts keeps the packet path's copy of `machine_ports` up to date, and logs when flows need those too."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._maps = maps
        self._has_warned = False

    def renew(self) -> None:
        with suppress(OSError):  # Without a free file descriptor, the last range stays until the next call.
            write_machine_ports(self._maps, machine_ports())
        if self._maps["uplink"][0].ports_borrowed and not self._has_warned:
            self._has_warned = True
            log.warning(
                "flows to one node have used up their source ports, and now share those of this machine's own"
                " connections to it, which may fail: add nodes, or narrow net.ipv4.ip_local_port_range"
            )


def requirements(listeners: Collection[Listener], host: HostState) -> list[Requirement]:
    """Return the reservation that these listeners need, as far as it leaves the kernel enough ports."""
    recorded = host.recorded.get(_KEY)
    reserved_by_gale = recorded.ports if isinstance(recorded, ReservedPorts) else frozenset()
    present = _reserved()
    reserved_by_operator = present - reserved_by_gale
    ephemeral = ephemeral_ports()
    at_risk = _on_machine(listener for listener in listeners if listener.port in ephemeral)
    has_flows = any(listener.mode == "l4" for listener in listeners)
    for_flows = range(ephemeral.start, machine_ports().start) if has_flows else ()
    wanted = frozenset[int]()
    for ports in ([listener.port for listener in at_risk], for_flows):
        if ports and _leaves_enough(reserved_by_operator | wanted.union(ports)):
            wanted = wanted.union(ports) - reserved_by_operator
    if not wanted:
        return []

    def warn(error: GaleError) -> None:
        log.warning(
            "this machine's own connections may fail: reserve these ports", ports=_brief(wanted), reason=str(error)
        )

    return [BestEffort(ReservedPorts(wanted, reserved_by_gale, lost=(wanted & reserved_by_gale) - present), warn)]


def conflicts(listeners: Iterable[Listener]) -> Iterator[str]:
    """Yield a warning for each service with a port that a local program listens on, or that the kernel hands out."""
    sockets = listening()
    ephemeral = ephemeral_ports()
    taken = defaultdict[tuple[str, str], set[int]](set)
    handed_out = defaultdict[str, set[int]](set)
    bound = {port for _, port, _ in sockets}
    for listener in _on_machine(listeners):
        if listener.port in bound and not listener.bypass and sockets & _sockets_for(listener):
            taken[listener.service, listener.protocol].add(listener.port)
        if listener.port in ephemeral:
            handed_out[listener.service].add(listener.port)
    for (service, protocol), ports in taken.items():
        yield (
            f"service {service} takes port {_brief(ports)}/{protocol} from a program that listens on this machine"
            f" (ss -lnp --{protocol}): its new clients reach the nodes; if it needs them, give one of the two another"
            " port or address"
        )
    effect = "gale-lb reserves them in net.ipv4.ip_local_reserved_ports"
    if handed_out and not _leaves_enough(_reserved().union(*handed_out.values())):
        effect = "too few others are left to reserve them, so such connections may fail: widen or move that range"
    for service, ports in handed_out.items():
        yield (
            f"service {service} has port {_brief(ports)} of net.ipv4.ip_local_port_range, which is for this machine's"
            f" own connections: {effect}"
        )


def _sockets_for(listener: Listener) -> set[tuple[str, int, str]]:
    """Return the endpoints at which a local program would be listening for the same clients as this listener."""
    addresses = [canonical(listener.address), "::"]
    if ":" not in listener.address:
        addresses.append("0.0.0.0")
    return {(address, listener.port, listener.protocol) for address in addresses}


def _on_machine(listeners: Iterable[Listener]) -> list[Listener]:
    """Return the listeners whose address the machine uses for its own connections.

    That excludes floating addresses, which are on the loopback interface.
    """
    own = {entry.address for entry in dumps.addresses() if entry.interface != _LOOPBACK}
    listed = list(listeners)
    shared = {address for address in {listener.address for listener in listed} if canonical(address) in own}
    return [listener for listener in listed if listener.address in shared]


def _leaves_enough(reserved: Set[int]) -> bool:
    return len(set(ephemeral_ports()) - reserved) >= LEFT_MIN


def _reserved() -> frozenset[int]:
    with RESERVED.open("rb", buffering=0) as setting:  # The kernel only answers the first read.
        return parse_port_ranges(setting.read(1 << 18).decode().replace(",", " ").split())


def _write_reserved(ports: Set[int]) -> None:
    if ports == _reserved():
        return
    try:
        writable_sysctl(RESERVED).write_text(",".join(ranges(ports)) + "\n")
    except OSError as error:
        raise HostError(f"{RESERVED}: {error.strerror}") from error


def parse_port_ranges(texts: Iterable[str]) -> frozenset[int]:
    """Return the ports in texts such as "80" and "40000-40009"."""
    ports = set[int]()
    for text in texts:
        first, _, last = text.partition("-")
        ports.update(range(int(first), int(last or first) + 1))
    return frozenset(ports)


def _brief(ports: Iterable[int]) -> str:
    texts = ranges(ports)
    return ",".join(texts[:_RANGES_SHOWN]) + (",..." if texts[_RANGES_SHOWN:] else "")
