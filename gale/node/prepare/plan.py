"""Plans the changes to the machine: from the requirements, earlier changes and the machine's state. Pure functions."""

from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from gale.node.prepare.requirements import Host, Needs

DECAP, CLAMP = "gale_decap", "gale_clamp"
"""Names of the programs in bpf/decap.c. By them gale-node recognises its programs in the kernel."""


class Contents(msgspec.Struct, frozen=True):
    """The build of the BPF programs, and the contents of their maps."""

    build: str
    load_balancers: tuple[str, ...] = ()
    own: tuple[str, ...] = ()
    segments: tuple[tuple[str, int], ...] = ()


class Setting(msgspec.Struct, frozen=True, tag=True):
    """A sysctl, as a path below /proc/sys."""

    name: str
    value: int
    before: int


class LoopbackAddress(msgspec.Struct, frozen=True, tag="Address"):  # the tag is its name in undo logs
    """A service's address on loopback."""

    address: str


class Attached(msgspec.Struct, frozen=True, tag=True):
    """A program on an interface."""

    interface: str
    program: str
    """DECAP, which runs in XDP, or CLAMP, which runs in TC."""
    contents: Contents
    clsact: bool = False
    """The interface had a clsact qdisc before."""


HostChange = Setting | LoopbackAddress | Attached


def key(change: HostChange) -> tuple[str, ...]:
    """Identifies the thing that is changed. There is at most one change of each."""
    match change:
        case Setting():
            return ("setting", change.name)
        case LoopbackAddress():
            return ("address", change.address)
        case Attached():
            return ("program", change.interface, change.program)


def begun(change: HostChange) -> HostChange:
    """The note of a change before it is made. It suffices to revert the change, but does not count as made."""
    return msgspec.structs.replace(change, contents=Contents("")) if isinstance(change, Attached) else change


def keys(needed: Needs) -> frozenset[tuple[str, ...]]:
    """The keys of everything that these needs require, whether gale-node has changed it or not."""
    return frozenset(
        [
            *(("setting", name) for name in needed.settings),
            *(("address", address) for address in needed.addresses),
            *(("program", interface, DECAP) for interface in needed.tunnels),
            *(("program", interface, CLAMP) for interface in needed.exits),
        ]
    )


@dataclass(frozen=True, slots=True)
class Plan:
    back: tuple[HostChange, ...] = ()
    """To revert first, in order."""
    make: tuple[HostChange, ...] = ()
    """To make then, in order."""
    again: frozenset[tuple[str, ...]] = frozenset()
    """Keys of changes that were made before, and that somebody has reverted."""


def plan(needed: Needs, done: Iterable[HostChange], host: Host, build: str, all_configs_received: bool) -> Plan:
    """Reverts only what gale-node has changed itself, and only when all load balancers were heard: one that is away may
    still need it."""
    before = {key(change): change for change in done}
    contents = _contents(needed, before.values(), build, all_configs_received)
    # Addresses come last: without the settings, the machine would announce them on the network.
    wanted: list[HostChange] = [
        *(Setting(name, value, _original(name, before, host)) for name, value in needed.settings.items()),
        *(Attached(i, DECAP, contents, _had_clsact(i, DECAP, before, host)) for i in sorted(needed.tunnels)),
        *(Attached(i, CLAMP, contents, _had_clsact(i, CLAMP, before, host)) for i in sorted(needed.exits)),
        *(LoopbackAddress(address) for address in sorted(needed.addresses)),
    ]
    make = tuple(change for change in wanted if not _holds(change, before, host))
    required = keys(needed)
    unneeded = tuple(change for change in before.values() if all_configs_received and key(change) not in required)
    again = frozenset(key(change) for change in make if _is_missing(change, before, host))
    return Plan(undoing(unneeded), make, again)


def undoing(changes: Iterable[HostChange]) -> tuple[HostChange, ...]:
    """The order in which changes are reverted: addresses, programs, settings."""
    order = ("address", "program", "setting")
    return tuple(sorted(changes, key=lambda change: order.index(key(change)[0])))


def _holds(change: HostChange, before: dict[tuple[str, ...], HostChange], host: Host) -> bool:
    match change:
        case Setting():
            return host.fits(change.name, change.value)
        case LoopbackAddress():
            return change.address in host.addresses
        case Attached():
            same = before.get(key(change)) == change
            return same and (change.interface, change.program) in host.programs


def _is_missing(change: HostChange, before: dict[tuple[str, ...], HostChange], host: Host) -> bool:
    if isinstance(change, Attached):
        return key(change) in before and (change.interface, change.program) not in host.programs
    return key(change) in before


def _original(name: str, before: dict[tuple[str, ...], HostChange], host: Host) -> int:
    """The value of a setting before gale-node changed it."""
    change = before.get(("setting", name))
    return change.before if isinstance(change, Setting) else host.settings.get(name, 0)


def _had_clsact(interface: str, program: str, before: dict[tuple[str, ...], HostChange], host: Host) -> bool:
    change = before.get(("program", interface, program))
    return change.clsact if isinstance(change, Attached) else interface in host.clsact


def _contents(needed: Needs, before: Iterable[HostChange], build: str, all_configs_received: bool) -> Contents:
    """The contents of the programs' maps. Until all load balancers are heard, earlier contents stay.

    The kernel of a load balancer goes on forwarding while its gale-lb is away.
    """
    earlier = [change.contents for change in before if isinstance(change, Attached)] if not all_configs_received else []
    segments = {address: size for contents in earlier for address, size in contents.segments}
    return Contents(
        build,
        tuple(sorted(needed.load_balancers.union(*(contents.load_balancers for contents in earlier)))),
        tuple(sorted(needed.own.union(*(contents.own for contents in earlier)))),
        tuple(sorted((segments | dict(needed.segments)).items())),
    )
