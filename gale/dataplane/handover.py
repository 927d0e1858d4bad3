"""The TC filter that sends frames to nodes where XDP cannot redirect them (bpf/handover.c).

XDP marks such a frame and passes it to the kernel, and the filter on the public interface sends it on.
"""

from contextlib import suppress

from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import HANDOVER_PROGRAM
from gale.errors import HostError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import attach

_CLSACT = "handover"
"""The note (pins.py) of the interface whose clsact qdisc gale has added for this filter."""


class Handover:
    """The filter of one start. It is only attached while a node needs it."""

    def __init__(self, interface: str, descriptor: int, pins: Pins) -> None:
        self._interface = interface
        self._descriptor = descriptor
        self._pins = pins
        self._handle: int | None = None

    @property
    def attached(self) -> bool:
        return self._handle is not None

    def begin(self) -> None:
        """Attach the filter, before frames are marked. Raises DataplaneError or HostError."""
        if self._handle is None:
            if not attach.has_clsact(self._interface):
                self._pins.note(_CLSACT, self._interface)
            self._handle = attach.add_filter(self._interface, self._descriptor, HANDOVER_PROGRAM)

    def end(self) -> None:
        """Remove this start's filter."""
        if self._handle is not None:
            attach.remove_filters(self._interface, HANDOVER_PROGRAM, only=self._handle)
            self._handle = None

    def settle(self) -> None:
        """Remove the filters of earlier starts, and the qdisc if it is not needed."""
        attach.remove_filters(self._interface, HANDOVER_PROGRAM, but=self._handle)
        if self._handle is None:
            _take_clsact(self._pins, self._interface)

    def in_place(self) -> bool:
        """The filter is attached, or not needed. That of the next start may be there, too."""
        if self._handle is None:
            return True
        return program_info(self._descriptor).id in attach.filters(self._interface, HANDOVER_PROGRAM)

    def verify(self) -> list[str]:
        """Attach the filter again if somebody has removed it. Returns a line for the repair."""
        if self.in_place():
            return []
        self._handle = None
        self.begin()
        return [f"{self._interface}: the filter for the handover to TC was not attached"]


def remove(pins: Pins, interface: str) -> None:
    """Remove the filter and its qdisc from the interface."""
    with suppress(HostError):  # the interface is gone
        attach.remove_filters(interface, HANDOVER_PROGRAM)
    _take_clsact(pins, interface)


def _take_clsact(pins: Pins, interface: str) -> None:
    """Remove the qdisc that gale has added, unless it has another filter. Then the note stays, too."""
    if pins.noted(_CLSACT) != interface:
        return
    with suppress(HostError):
        attach.remove_clsact(interface)
        if attach.has_clsact(interface):
            return
    pins.forget(_CLSACT)
