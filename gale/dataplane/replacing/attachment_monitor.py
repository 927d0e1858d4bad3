"""Checks that gale's programs stay attached while gale-lb runs, and attaches them again if someone removes them.

A check runs whenever the kernel reports a change of interfaces, qdiscs or addresses, and otherwise every ten seconds.
The kernel does not report changes of TCX, so each poll reads those lists (gale/dataplane/host/filter_order.py).
Programs that belong to someone else are never replaced.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from gale.dataplane.host.container_filters import ContainerFilters
from gale.dataplane.host.filter_order import FilterOrder
from gale.dataplane.programs.program import PRIVATE_PROGRAM
from gale.dataplane.replacing.takeover import HotRestart
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps
from gale.linux.netlink.attach import filters_named
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.events import ChangeAlarm

POLL_S = 10.0
PAUSE_S = 1.0
"""After a repair or an error, the next check waits this long, so gale does not race with whatever removes programs."""


@dataclass(frozen=True, slots=True)
class MonitorResult:
    """A MonitorResult is the outcome of one check."""

    error: DataplaneError | None = None
    """This says why clients get no reply. It is None if they do."""
    attached: Mapping[str, str] = field(default_factory=dict)
    """This says for each interface how gale's programs are attached to it."""
    repairs: tuple[str, ...] = ()
    """There is one line for each repair that the check has made."""
    interface_recreated: bool = False
    """This is set if an interface was deleted and created again under the same name."""


class AttachmentMonitor:
    """An AttachmentMonitor watches one set of programs from the moment that they are attached."""

    def __init__(self, start: HotRestart, settings: DataplaneSettings) -> None:
        self._start = start
        self._public = settings.public_interface
        self._private = settings.private_interface
        self._kernel = NetlinkSocket()
        self._alarm = ChangeAlarm()
        self.checked_s = float("-inf")
        self._unreported_repairs: tuple[str, ...] = ()
        self.order = FilterOrder(start.pins.relays)
        self.containers = ContainerFilters(start.filters, start.hairpin, start.pins.relays)
        self.last_result = MonitorResult()

    def close(self) -> None:
        self._kernel.close()
        self._alarm.close()

    def poll(self) -> tuple[str, ...]:
        """Check the interfaces if something may have changed, and return a line for each repair.

        Raises DataplaneError as long as there is a problem that gale cannot repair.
        """
        if self._is_due():
            self.last_result = self._check()
            self.checked_s = time.monotonic()
            self._unreported_repairs += self.last_result.repairs
            self.containers.request_check()
        if self.last_result.error:
            raise self.last_result.error.with_traceback(None)
        self._unreported_repairs += tuple(self.containers.advance())
        repairs, self._unreported_repairs = self._unreported_repairs, ()
        return repairs

    def _is_due(self) -> bool:
        elapsed_s = time.monotonic() - self.checked_s
        if self.order.is_moving and not self.last_result.error:
            return True
        if self.last_result.error or self.last_result.repairs:
            return elapsed_s >= PAUSE_S
        return elapsed_s >= POLL_S or self._alarm.has_changed() or self.order.has_changed()

    def _check(self) -> MonitorResult:
        interface_recreated = self._was_interface_recreated()
        repairs: tuple[str, ...] = ()
        failure = None
        try:
            self._start.filters.follow_containers()
            if not self._is_intact(self._attached_programs()):
                repairs = tuple(self._start.repair_attachment())
            repairs += tuple(self._start.hairpin.update_servers())
            repairs += tuple(self.order.restore(self._start.filters.in_use()))
        except (DataplaneError, HostError, OSError) as error:
            failure = DataplaneError(str(error))
        with suppress(DataplaneError):  # TC forwards the replies meanwhile, and the next check tries again.
            self._start.replies.attach()
        modes = _attachment_modes(self._attached_programs())
        return MonitorResult(failure or self._link_error(), modes, repairs, interface_recreated)

    def _was_interface_recreated(self) -> bool:
        links = [dumps.interface(name, self._kernel) for name in (self._public, self._private)]
        return all(links) and [link.index for link in links if link] != list(self._start.indexes)

    def _is_intact(self, attached: list[tuple[str, str]]) -> bool:
        expected_programs = 1 if self._start.program.private_fd is None else 2
        has_filters = self._start.hairpin.is_attached() and self._start.filters.are_attached()
        return len(attached) == expected_programs and has_filters and self._start.is_pinned()

    def _attached_programs(self) -> list[tuple[str, str]]:
        """Return the interface and the mode of the public program and of the private filter, if they are attached."""
        program = self._start.program
        public = dumps.interface(self._public, self._kernel)
        private = public if self._private == self._public else dumps.interface(self._private, self._kernel)
        attached = []
        if public and (mode := self._start.hook.attached_mode(public)):
            attached.append((self._public, mode))
        if private and program.private_fd is not None:
            ids = [entry.program for entry in filters_named(private.index, PRIVATE_PROGRAM)]
            if ids == [program_info(program.private_fd).id]:
                attached.append((self._private, "tc"))
        return attached

    def _link_error(self) -> DataplaneError | None:
        """Return the error that describes an interface which carries no packets, or None if there is none."""
        names = [self._public] if self._start.program.private_fd is None else [self._public, self._private]
        for name in dict.fromkeys(names):
            link = dumps.interface(name, self._kernel)
            if link is None:
                return DataplaneError(f"there is no interface {name}")
            if not link.flags & nl.IFF_UP:
                return DataplaneError(f"{name} is down", remedy=f"ip link set {name} up")
            if not link.flags & nl.IFF_LOWER_UP:
                return DataplaneError(f"{name} has no carrier", remedy="check its link, or the interface below it")
        return None


def _attachment_modes(attached: list[tuple[str, str]]) -> dict[str, str]:
    modes: dict[str, list[str]] = {}
    for interface, mode in attached:
        modes.setdefault(interface, []).append(mode)
    return {interface: ", ".join(dict.fromkeys(names)) for interface, names in modes.items()}
