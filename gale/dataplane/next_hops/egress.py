"""Prepares network cards for frames from XDP, and says when TC must send them instead (gale/core/machine/cards.py).

Many drivers accept redirected frames only while they run an XDP program themselves, so gale attaches gale_pass
(bpf/entry/private_xdp.c). Most of them reset their link for their first program. Those cards get it only before
gale first forwards on this machine, and keep it until `gale-lb --detach`.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import structlog

from gale.core.machine.cards import needs_program, resets_link, why_through_tc
from gale.dataplane.programs.pins import Pins
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.by_id import PROGRAMS, find_pins
from gale.linux.bpf.syscall import pin
from gale.linux.netlink import attach, dumps
from gale.linux.netlink import constants as nl
from gale.linux.netlink.attach import PASS_PROGRAM
from gale.linux.netlink.cards import outgoing_card
from gale.linux.netlink.interfaces import EgressInterface

log = structlog.get_logger()

_TARGETS, _NEXT_TARGET = "targets", "next-target"
"""The passing programs are pinned in the first folder, beside the maps (programs/pins.py)."""

UNUSED_S = 60.0
"""A program stays on an interface for this long after its last node."""
LINK_BACK_S = 15.0
"""A start waits at most this long for a link that it has reset."""


class EgressTargets:
    """EgressTargets prepares the interfaces that lead to nodes for redirected frames."""

    def __init__(
        self,
        public: int = 0,
        pins: Pins | None = None,
        pass_program: int = -1,
        reread_link: Callable[[int], EgressInterface | None] = lambda _: None,
        why_always_handover: Callable[[], str] = str,
        may_reset: Callable[[str], bool] = lambda name: False,
    ) -> None:
        """`pins` belong to the public interface. Without them, the program with the descriptor `pass_program` is not
        attached anywhere.

        `reread_link` reads an interface from the kernel again. `why_always_handover` returns a reason while XDP must
        not redirect to any interface. `may_reset` says whether an interface's link may be reset now.
        """
        self._public = public
        self._pins = pins
        self._pass_program = pass_program
        self._reread_link = reread_link
        self._why_always_handover = why_always_handover
        self._may_reset = may_reset
        self._unused: dict[str, float] = {}  # interface -> since when it has led to no node
        self.without_program: dict[tuple[str, int], str] = {}
        """This says why an interface has refused the passing program at an MTU."""
        self.native = False
        """This is true if XDP runs in the driver of the public interface, or is about to."""
        self.refusing: Mapping[str, str] = {}
        """These interfaces have been seen to refuse frames from XDP. Each has a reason."""

    def why_handover(self, link: EgressInterface) -> str:
        """Return why packets for nodes must leave this interface through TC, or an empty string if XDP sends them."""
        key, card = (link.name, link.mtu), link.card
        wants_program = self.native and link.index != self._public and needs_program(card)
        is_untried = wants_program and key not in self.without_program
        if is_untried and self._pins and (not resets_link(card) or self._may_reset(link.name)):
            if refusal := attach_pass_program(self._pins, self._pass_program, link.name):
                self.without_program[key] = refusal
            link = self._reread_link(link.index) or link
        if not link.without_ethernet and (reason := self._why_always_handover()):
            return reason
        if wants_program and key in self.without_program:
            return f"{link.name} takes no frames from XDP: {self.without_program[key]}"
        return self.obstacle(link)

    def obstacle(self, link: EgressInterface) -> str:
        """Return why XDP cannot send through this interface as it is now, or an empty string if it can."""
        mode = "native" if self.native else "generic"
        return why_through_tc(link.card, mode, link.index == self._public) or self.refusing.get(link.name, "")

    def detach_unused(self, used: Collection[str], now: float | None = None) -> None:
        """Detach the programs from interfaces that have led to no node for a while, unless that resets the link."""
        now = time.monotonic() if now is None else now
        interfaces = programs(self._pins) if self._pins else ()
        self._unused = {name: self._unused.get(name, now) for name in interfaces if name not in used}
        for interface, since in list(self._unused.items()):
            card = outgoing_card(interface) if now - since >= UNUSED_S else None
            if card and self._pins and not resets_link(card):
                detach_pass_program(self._pins, interface)
                log.info("detached a program, because the interface no longer leads to any node", interface=interface)


def programs(pins: Pins) -> tuple[str, ...]:
    """Return the interfaces for which a passing program is pinned."""
    folder = _folder(pins)
    return tuple(sorted(_unescaped(entry.name) for entry in folder.iterdir())) if folder.is_dir() else ()


@contextmanager
def awaiting_links(names: Collection[str]) -> Iterator[None]:
    """Wait at the end until these interfaces have the carrier and the addresses that they had at the beginning.

    Network managers may remove addresses while there is no carrier.
    """

    def present() -> set[object]:
        links = (link for link in dumps.interfaces().values() if link.name in names)
        up = {link.index for link in links if link.flags & nl.IFF_LOWER_UP}
        return {*up, *(entry.address for entry in dumps.addresses() if entry.interface in up and entry.is_stable)}

    before = present()
    yield
    deadline_s = time.monotonic() + LINK_BACK_S
    while not before <= present() and time.monotonic() < deadline_s:
        time.sleep(0.1)


def attach_pass_program(pins: Pins, descriptor: int, interface: str) -> str:
    """Attach gale_pass to an interface, in place of any earlier one. Return why that has failed, or an empty string.

    Both programs are pinned meanwhile, because gale-lb recognises only pinned ones as its own.
    """
    name = _folder(pins) / _escaped(interface)
    staged = pins.folder / _NEXT_TARGET / PROGRAMS / name.name
    try:
        pins.create()
        for path in (name, staged):
            path.parent.mkdir(parents=True, exist_ok=True)
        staged.unlink(missing_ok=True)
        pin(descriptor, str(staged))
        attach.attach_xdp(interface, descriptor, PASS_PROGRAM, ["native"])
        staged.replace(name)
    except (DataplaneError, HostError, OSError) as error:
        staged.unlink(missing_ok=True)
        return str(error)
    log.info("attached a program that prepares the card for XDP", interface=interface)
    return ""


def detach_pass_program(pins: Pins, interface: str) -> None:
    """Detach the passing program from an interface, unless another gale-lb on this machine needs it."""
    pinned = _folder(pins) / _escaped(interface)
    namespace = pins.folder.name.rpartition("-")[2]
    others = find_pins(pins.folder.parent, f"*-{namespace}/{_TARGETS}/{PROGRAMS}/{pinned.name}")
    if all(other == pinned for other in others):
        with suppress(HostError):  # The interface is gone.
            attach.detach_xdp(interface, PASS_PROGRAM)
    pinned.unlink(missing_ok=True)


def _folder(pins: Pins) -> Path:
    return pins.folder / _TARGETS / PROGRAMS


def _escaped(interface: str) -> str:
    """Return the file name for an interface. The BPF file system allows no dots in names."""
    return interface.replace("%", "%25").replace(".", "%2e")


def _unescaped(name: str) -> str:
    return name.replace("%2e", ".").replace("%25", "%")
