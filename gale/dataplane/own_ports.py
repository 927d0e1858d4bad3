"""Ports that services share with the machine, where they are served on one of its own addresses.

The packet path would take the answer to the machine's own connection for a client's packet, if the kernel gave that
connection a service's port. So gale reserves these ports. That costs packets nothing, in any mode.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Set
from pathlib import Path

import structlog

from gale.core.services.ports import ranges
from gale.dataplane.address import canonical
from gale.dataplane.programs.pins import Pins
from gale.dataplane.settings import Listener
from gale.linux.netlink import dumps
from gale.linux.ports import ephemeral_ports, listening

log = structlog.get_logger()

RESERVED = Path("/proc/sys/net/ipv4/ip_local_reserved_ports")
LEFT_MIN = 1_000  # ports that the kernel keeps; without any, the machine could open no connection
_NOTE = "reserved_"  # and a range that gale has added (pins.py)
_LOOPBACK = 1  # its index
_RANGES_SHOWN = 5


def reserve(listeners: Iterable[Listener], pins: Pins) -> tuple[str, ...]:
    """Reserve these listeners' ports in the place of earlier ones, beside the operator's. Returns repairs."""
    present, noted = _reserved(), _ports(pins.notes(_NOTE))
    foreign, ephemeral = present - noted, ephemeral_ports()
    wanted = {each.port for each in _on_machine(each for each in listeners if each.port in ephemeral)} - foreign
    if wanted and not _leaves_enough(foreign | wanted):
        wanted = set()
    notes = ranges(wanted)
    try:
        for text in notes:
            pins.note(_NOTE + text, "gale")
        if foreign | wanted != present:
            RESERVED.write_text(",".join(ranges(foreign | wanted)) + "\n")
    except OSError as error:
        reason = f"{RESERVED}: {error.strerror}"
        log.warning("this machine's own connections may fail: reserve these ports", ports=_brief(wanted), reason=reason)
        return ()
    for text in set(pins.notes(_NOTE)).difference(notes):
        pins.forget(_NOTE + text)
    lost = (wanted & noted) - present
    return (f"{RESERVED} lacked {_brief(lost)}",) if lost else ()


def conflicts(listeners: Iterable[Listener]) -> Iterator[str]:
    """A line for each service whose ports a program listens on, or the kernel hands out."""
    sockets, ephemeral = listening(), ephemeral_ports()
    taken, handed_out = defaultdict[tuple[str, str], set[int]](set), defaultdict[str, set[int]](set)
    bound = {port for _, port, _ in sockets}
    for each in _on_machine(listeners):
        if each.port in bound and sockets & _sockets_for(each):
            taken[each.service, each.protocol].add(each.port)
        if each.port in ephemeral:
            handed_out[each.service].add(each.port)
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
    """Where a program may be bound that has the listener's clients."""
    addresses = (canonical(listener.address), "::", *(() if ":" in listener.address else ("0.0.0.0",)))
    return {(address, listener.port, listener.protocol) for address in addresses}


def _on_machine(listeners: Iterable[Listener]) -> list[Listener]:
    """Floating addresses are on the loopback interface: the machine does not connect from them."""
    own = {each.address for each in dumps.addresses() if each.interface != _LOOPBACK}
    listed = list(listeners)
    shared = {address for address in {each.address for each in listed} if canonical(address) in own}
    return [each for each in listed if each.address in shared]


def _leaves_enough(reserved: Set[int]) -> bool:
    return len(set(ephemeral_ports()) - reserved) >= LEFT_MIN


def _reserved() -> set[int]:
    with RESERVED.open("rb", buffering=0) as setting:  # the kernel answers the first read only
        return _ports(setting.read(1 << 18).decode().replace(",", " ").split())


def _ports(texts: Iterable[str]) -> set[int]:
    ends = (text.split("-") for text in texts)
    return {port for each in ends for port in range(int(each[0]), int(each[-1]) + 1)}


def _brief(ports: Iterable[int]) -> str:
    texts = ranges(ports)
    return ",".join(texts[:_RANGES_SHOWN]) + (",..." if texts[_RANGES_SHOWN:] else "")
