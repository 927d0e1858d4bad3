"""Keeps services from clashing with the machine's own ports, where they are served on one of its own addresses.

If the kernel gave an outgoing connection the port of a service, the packet path would mistake the reply for a client's
packet. gale therefore reserves these ports in the kernel, which costs nothing per packet in any mode.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Set
from pathlib import Path
from typing import Self

import structlog

from gale.core.services.ports import ranges
from gale.dataplane.address import canonical
from gale.dataplane.settings import Listener
from gale.errors import GaleError, HostError
from gale.linux.host.plan import Key, Reverted
from gale.linux.host.reconcile import BestEffort, HostState, KernelChange, Requirement
from gale.linux.netlink import dumps
from gale.linux.ports import ephemeral_ports, listening

log = structlog.get_logger()

RESERVED = Path("/proc/sys/net/ipv4/ip_local_reserved_ports")
LEFT_MIN = 1_000  # The kernel must keep this many ports, or the machine could not open connections.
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


def requirements(listeners: Iterable[Listener], host: HostState) -> list[Requirement]:
    """Return the reservation that these listeners need. There is none if it would leave the kernel too few ports."""
    recorded = host.recorded.get(_KEY)
    reserved_by_gale = recorded.ports if isinstance(recorded, ReservedPorts) else frozenset()
    present = _reserved()
    reserved_by_operator = present - reserved_by_gale
    ephemeral = ephemeral_ports()
    at_risk = _on_machine(listener for listener in listeners if listener.port in ephemeral)
    wanted = frozenset(listener.port for listener in at_risk) - reserved_by_operator
    if not wanted or not _leaves_enough(reserved_by_operator | wanted):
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
        if listener.port in bound and sockets & _sockets_for(listener):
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
        RESERVED.write_text(",".join(ranges(ports)) + "\n")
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
