"""Checks that gale's programs are attached while gale-lb runs, and attaches them again.

`ChangeAlarm` tells when the kernel reports a change of interfaces, qdiscs or addresses. Without one there is a check
every few seconds. Programs of others are never replaced.
"""

import errno
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from gale.dataplane.programs.program import PRIVATE_PROGRAM
from gale.dataplane.replacing.takeover import HotRestart
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import dumps
from gale.linux.netlink.attach import INGRESS
from gale.linux.netlink.client import NETLINK_ROUTE, NetlinkSocket

POLL_S = 3.0
PAUSE_S = 1.0
"""Between checks after a repair or a problem. If something keeps removing the programs, gale does not race with it."""

# linux/rtnetlink.h, if.h
_GROUPS = (1, 4, 5, 9)
"""Links, qdiscs with their filters, IPv4 addresses, IPv6 addresses."""
_ADD_MEMBERSHIP, _SOL_NETLINK = 1, 270
_UP, _LOWER_UP = 1 << 0, 1 << 16
_PART_MAX = 1 << 16
_PARTS_MOST = 1000


class ChangeAlarm:
    """Listens for any change to interfaces of this network namespace."""

    def __init__(self) -> None:
        self._kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, NETLINK_ROUTE)
        self._kernel.setblocking(False)
        self._kernel.bind((0, 0))
        for group in _GROUPS:
            self._kernel.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)

    def close(self) -> None:
        self._kernel.close()

    def rang(self) -> bool:
        """Whether something has changed since the last call."""
        rang = False
        for _ in range(_PARTS_MOST):
            try:
                self._kernel.recv(_PART_MAX)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # there was more than the socket holds
                    raise
            rang = True
        return rang


@dataclass(frozen=True, slots=True)
class MonitorResult:
    """The result of the last check."""

    trouble: DataplaneError | None = None
    """Why clients get no answer, or None if they do."""
    attached: Mapping[str, str] = field(default_factory=dict)
    """Interface -> how gale's programs are attached to it."""
    mended: tuple[str, ...] = ()
    """A line for each repair."""
    interface_recreated: bool = False
    """An interface was deleted and created again under the same name."""


class AttachmentMonitor:
    """The checks for the programs of one start, once they are attached."""

    def __init__(self, start: HotRestart, settings: DataplaneSettings) -> None:
        self._start = start
        self._public, self._private = settings.public_interface, settings.private_interface
        self._kernel = NetlinkSocket()
        self._alarm = ChangeAlarm()
        self._looked_s = float("-inf")
        self._unsaid: tuple[str, ...] = ()
        self.check_count = 0
        self.last_result = MonitorResult()

    def close(self) -> None:
        self._kernel.close()
        self._alarm.close()

    def look(self) -> tuple[str, ...]:
        """Check the interfaces if something may have changed, and return a line for each repair.

        Raises DataplaneError as long as there is a problem that gale cannot repair.
        """
        since_s = time.monotonic() - self._looked_s
        amiss = bool(self.last_result.trouble or self.last_result.mended)
        if since_s >= (PAUSE_S if amiss else POLL_S) or (not amiss and self._alarm.rang()):
            self.last_result, self._looked_s = self._look(), time.monotonic()
            self.check_count += 1
            self._unsaid += self.last_result.mended
        if self.last_result.trouble:
            raise self.last_result.trouble.with_traceback(None)
        mended, self._unsaid = self._unsaid, ()
        return mended

    def _look(self) -> MonitorResult:
        mended: tuple[str, ...] = ()
        interface_recreated, trouble = self._made_anew(), None
        try:
            if not self._in_place():
                mended = tuple(self._start.repair_attachment())
        except (DataplaneError, HostError, OSError) as error:
            trouble = DataplaneError(str(error))
        return MonitorResult(trouble or self._hindrance(), self._attached(), mended, interface_recreated)

    def _made_anew(self) -> bool:
        links = [dumps.interface(name, self._kernel) for name in (self._public, self._private)]
        return all(links) and [link.index for link in links if link] != list(self._start.indexes)

    def _in_place(self) -> bool:
        programs = 1 if self._start.program.private_fd is None else 2
        filters = self._start.hairpin.is_attached() and self._start.filters.are_attached()
        return len(self._programs()) == programs and filters and self._start.is_pinned()

    def _programs(self) -> list[tuple[str, str]]:
        """Interface and mode of each program of this start that is attached."""
        attached, program = [], self._start.program
        public, private = (dumps.interface(name, self._kernel) for name in (self._public, self._private))
        if public:
            own = program_info(program.public_fd).id
            attached += [(self._public, mode) for mode, number in public.xdp.items() if number == own]
        if private and program.private_fd is not None:
            filters = [
                entry.program for entry in dumps.filters(private.index, INGRESS) if entry.name == PRIVATE_PROGRAM
            ]
            if filters == [program_info(program.private_fd).id]:
                attached.append((self._private, "tc"))
        return attached

    def _attached(self) -> dict[str, str]:
        modes: dict[str, str] = {}
        for interface, mode in self._programs():
            modes[interface] = f"{modes[interface]}, {mode}" if interface in modes else mode
        return modes

    def _hindrance(self) -> DataplaneError | None:
        """Return the error that describes an interface which carries no packets, or None if there is none."""
        for name in (self._public, *([] if self._start.program.private_fd is None else [self._private])):
            link = dumps.interface(name, self._kernel)
            if link is None:
                return DataplaneError(f"there is no interface {name}")
            if not link.flags & _UP:
                return DataplaneError(f"{name} is down", remedy=f"ip link set {name} up")
            if not link.flags & _LOWER_UP:
                return DataplaneError(f"{name} has no carrier", remedy="look at its cable, or at what it stands on")
        return None
