"""Keeps gale's filters in front of other people's TCX programs, and lists what it cannot get in front of."""

import time
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from gale.core.machine.filter_order import Obstacle, Reorderings
from gale.errors import GaleError
from gale.linux.bpf import tcx
from gale.linux.bpf.by_id import program_name
from gale.linux.bpf.syscall import program_info
from gale.linux.host.interfaces import IngressFilter
from gale.linux.netlink import attach, dumps
from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.dumps import Filter
from gale.linux.netlink.tc_hook import TCX, TcHook, is_gales

log = structlog.get_logger()

MOVES_MAX = 2
"""One check moves at most this many filters, because each move holds up the event loop for about 40 ms."""

_PROTOCOLS = (nl.ETH_P_ALL, 0x0800, 0x86DD, 0x0806, 0x8100, 0x88A8)
"""gale handles frames with these EtherTypes: IPv4, IPv6, ARP and VLAN tags."""


class OwnFilter(NamedTuple):
    """An OwnFilter is one of gale's attached filters. Its fields mean the same as those of IngressFilter."""

    interface: str
    name: str
    program_fd: int
    direction: str = "ingress"
    prefers_tcx: bool = True

    @classmethod
    def of(cls, own: IngressFilter) -> "OwnFilter":
        return cls(own.interface, own.name, own.program_fd, "ingress", own.prefers_tcx)

    @property
    def key(self) -> tuple[str, ...]:
        return self.interface, self.name, self.direction


class FilterOrder:
    """A FilterOrder watches the filters of one gale-lb or gale-node. A move puts a pin into `pin_folder`, if given."""

    def __init__(self, pin_folder: Path | None = None) -> None:
        self._pin_folder = pin_folder
        self._reorderings: dict[tuple[str, ...], Reorderings] = {}
        self._seen: dict[tuple[int, str], tcx.ProgramList] = {}
        self.is_moving = False
        """This is set if the last call of `restore` has moved filters, so that the next one should follow soon."""
        self.obstacles: tuple[Obstacle, ...] = ()

    def has_changed(self) -> bool:
        """Return whether any TCX list differs from what `restore` saw. This takes one system call for each."""
        return any(tcx.programs(*hook) != seen for hook, seen in self._seen.items())

    def restore(self, filters: Iterable[OwnFilter]) -> list[str]:
        """Move filters to the front, and return a line for each that was behind a foreign program.

        Raises OSError or HostError if the filters cannot be read.
        """
        # If they move in the order of their priorities, they keep that order at every moment.
        by_priority = sorted(filters, key=lambda own: attach.priority(own.name))
        with closing(NetlinkSocket()) as kernel:
            links = [dumps.interface(name, kernel) for name in {own.interface for own in by_priority}]
        indexes = {link.name: link.index for link in links if link}
        hooks = {own: (indexes[own.interface], own.direction) for own in by_priority if own.interface in indexes}
        self._seen = {hook: listed for hook in set(hooks.values()) if (listed := tcx.programs(*hook))}
        self._reorderings = {own.key: self._reorderings.get(own.key, Reorderings()) for own in hooks}
        self.is_moving = False
        repairs, obstacles, moves = list[str](), list[Obstacle](), 0
        for own, hook in hooks.items():
            entry, ahead = _find(own, TcHook(*hook))
            programs = [other for other in ahead if other.kind == TCX]
            if entry is None or not (ahead or (entry.kind != TCX and own.prefers_tcx)):
                continue
            if hook not in self._seen:
                obstacles += _hiding_filters(own.interface, ahead)
            elif moves == MOVES_MAX:
                return repairs
            elif self._may_overtake(own, programs) and self._move(own, TcHook(*hook), entry):
                moves, self.is_moving = moves + 1, True
                if programs:
                    kind = own.name.partition(":")[0]
                    repairs.append(f"{own.interface}: {_describe(programs[0])} ran before the filter {kind}")
            else:
                insists = bool(self._reorderings[own.key].yielded_to)
                obstacles += [Obstacle(own.interface, _describe(other), insists) for other in programs]
        self.obstacles = tuple(dict.fromkeys(obstacles))
        return repairs

    def _may_overtake(self, own: OwnFilter, programs: list[Filter]) -> bool:
        if not programs:
            return True
        history = self._reorderings[own.key].facing([other.program for other in programs], int(time.monotonic() * 1000))
        self._reorderings[own.key] = history
        return not history.yielded_to

    def _move(self, own: OwnFilter, hook: TcHook, entry: Filter) -> bool:
        """Move a filter, and return whether that has worked. After a failure, the filter may well still forward."""
        try:
            hook.move_to_front(entry, own.program_fd, self._pin_folder and self._pin_folder / str(entry.program))
        except (GaleError, OSError) as error:
            log.warning("cannot move a filter to the front", interface=own.interface, name=own.name, reason=str(error))
            return False
        return True


def _find(own: OwnFilter, hook: TcHook) -> tuple[Filter | None, list[Filter]]:
    """Return the kernel's entry for a filter, or None if it is missing, and the foreign entries that run before it."""
    running, program_id = hook.filters(), program_info(own.program_fd).id
    for position, entry in enumerate(running):
        if (entry.name, entry.program) == (own.name, program_id):
            return entry, [other for other in running[:position] if not is_gales(other)]
    return None, []


def obstacles_to(interface: str, index: int, last_filter: str) -> Iterator[Obstacle]:
    """Yield the filters that would hide packets from gale on an interface, up to the filter with the given name."""
    hook = TcHook(index)
    if not hook.has_tcx():
        ahead = (other for other in hook.filters() if other.priority < attach.priority(last_filter))
        yield from _hiding_filters(interface, (other for other in ahead if not is_gales(other)))


def _hiding_filters(interface: str, foreign: Iterable[Filter]) -> list[Obstacle]:
    """Choose the filters that may hide packets. One that only drops some would keep them from any other program too."""
    hiding = (other for other in foreign if other.may_accept and other.protocol in _PROTOCOLS)
    return list(dict.fromkeys(Obstacle(interface, _describe(other)) for other in hiding))


def _describe(other: Filter) -> str:
    """Name a foreign filter. Without CAP_SYS_ADMIN, the kernel reveals only the ID of a TCX program."""
    if other.kind != TCX:
        return f"the {other.kind} filter {f'{other.name!r} ' if other.name else ''}with priority {other.priority}"
    with suppress(OSError):  # It has been unloaded in the meantime.
        if name := program_name(other.program):
            return f"the TCX program {name!r} with ID {other.program}"
    return f"the TCX program with ID {other.program}"
