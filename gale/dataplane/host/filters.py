"""TC filters of mode l4, beside the one on the private interface.

- Answers: the private interface's program, on every other interface that leads to a node, such as a bridge.
- Resets: bpf/reset.c, on the public interface.
- Those of the hairpin (hairpin/).
"""

import socket
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import RESET_PROGRAM
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import attach

ANSWERS, RESETS = "gale_answers", RESET_PROGRAM
_NOTE = "tc_"  # "filter/interface" or "clsact/interface" that gale has added (pins.py)
_CLSACT = "clsact"
LOOPBACK_QDISC = f"{_NOTE}{_CLSACT}_{b'lo'.hex()}"

Places = Callable[[Iterable[str]], Iterable[tuple[str, str]]]  # interfaces to nodes -> kinds and interfaces


class ExtraFilters:
    """Those of one start. Methods raise DataplaneError or HostError."""

    def __init__(
        self, public: str, pins: Pins, programs: Mapping[str, int | None], more: Places = lambda _: ()
    ) -> None:
        """`programs`: kind of filter -> file descriptor. Without any, `settle` removes all filters."""
        self._public, self._pins = public, pins
        self._programs = {kind: descriptor for kind, descriptor in programs.items() if descriptor is not None}
        self._more = more
        self._to_nodes = frozenset[str]()
        self._handles: dict[tuple[str, str], int] = {}  # by kind and interface
        self._begun = False
        self._lock = threading.RLock()  # programs are attached in one thread while another writes nodes

    def expect_answers(self, interface: str) -> None:
        """A node is about to get packets through this interface."""
        if interface not in self._to_nodes:
            self._to_nodes |= {interface}
            if self._begun:
                with suppress(DataplaneError, HostError):  # attachment_monitor.py tries again, and tells
                    self.begin()

    def keep_answers(self, interfaces: Iterable[str]) -> None:
        """Only these interfaces still lead to nodes."""
        before, self._to_nodes = self._to_nodes, self._to_nodes.intersection(interfaces)
        if before != self._to_nodes:
            self.settle()

    def begin(self) -> list[str]:
        """Attach missing filters, before those of an earlier start. Returns a line for each."""
        with self._lock:
            self._begun = True
            missing = self.missing()
            for kind, interface in missing:
                if not attach.has_clsact(interface):
                    self._note(_CLSACT, interface)
                self._note(kind, interface)
                self._handles[kind, interface] = attach.add_filter(interface, self._programs[kind], self._name(kind))
        return [f"{interface}: the filter {kind} was not attached" for kind, interface in missing]

    def missing(self) -> list[tuple[str, str]]:
        return [
            (kind, interface)
            for kind, interface in self._wanted()
            if program_info(self._programs[kind]).id not in attach.filters(interface, self._name(kind))
        ]

    def end(self) -> None:
        """Remove this start's filters, because it has failed."""
        with self._lock:
            self._begun = False
            while self._handles:
                (kind, interface), handle = self._handles.popitem()
                attach.remove_filters(interface, self._name(kind), only=handle)

    def settle(self) -> None:
        """Remove the filters of earlier starts, and the qdiscs that came with them."""
        with self._lock:
            self._handles = {key: self._handles[key] for key in self._wanted() if key in self._handles}
            for note in sorted(self._pins.notes(_NOTE), key=lambda note: note.startswith(_CLSACT)):
                kind, _, interface = (self._pins.noted(_NOTE + note) or "").partition("/")
                if not _exists(interface) or self._remove(kind, interface):
                    self._pins.forget(_NOTE + note)

    def _remove(self, kind: str, interface: str) -> bool:
        """True if nothing of this kind stays there."""
        if kind == _CLSACT:
            attach.remove_clsact(interface)
            return not attach.has_clsact(interface)
        attach.remove_filters(interface, self._name(kind), but=self._handles.get((kind, interface)))
        return (kind, interface) not in self._handles

    def _wanted(self) -> list[tuple[str, str]]:
        places = [(RESETS, self._public), *((ANSWERS, interface) for interface in sorted(self._to_nodes))]
        places += self._more(sorted(self._to_nodes))
        return [(kind, interface) for kind, interface in places if kind in self._programs and _exists(interface)]

    def _name(self, kind: str) -> str:
        """Another gale-lb of this machine may reach its nodes by the same interface."""
        return f"{kind}:{self._public}" if kind != RESETS else kind

    def _note(self, kind: str, interface: str) -> None:
        self._pins.note(f"{_NOTE}{kind}_{interface.encode().hex()}", f"{kind}/{interface}")  # names may have no dots


def _exists(interface: str) -> bool:
    try:
        return bool(socket.if_nametoindex(interface))
    except OSError:
        return False
