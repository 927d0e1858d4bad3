"""Attaches the public side of the packet path to its interface, in XDP or in TC (gale/core/machine/hooks.py).

In TC, the XDP program still handles the first packets of each flow. It then runs on the far end of a veth pair, which
is called the detour (bpf/entry/public_tc.c).

The public interface always has a program while the hook changes. XDP runs before TC, so traffic moves over at the
moment when the XDP program is attached to it or detached from it.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from itertools import groupby

import structlog

from gale.core.machine.cards import Card, resets_link
from gale.core.machine.hooks import PAIR_MTU, choose_hook
from gale.dataplane.counters import verdicts
from gale.dataplane.hairpin.pair import DetourPair, is_far_end
from gale.dataplane.programs.program import HANDOVER_PROGRAM, PUBLIC_PROGRAM, PUBLIC_TC_PROGRAM, Program
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import attach, dumps
from gale.linux.netlink.cards import card_of
from gale.linux.netlink.client import NetlinkSocket

log = structlog.get_logger()

FILTERS = {"gale_far_handover": HANDOVER_PROGRAM, "gale_detour": PUBLIC_TC_PROGRAM}
"""This maps each kind of TC filter on the detour to its program."""


def present_mode(public: str) -> str | None:
    """Return how any gale-lb's programs forward on an interface: "native", "generic", "tc" or None."""
    return attach.xdp_mode(public, PUBLIC_PROGRAM) or ("tc" if attach.find_filters(public, PUBLIC_TC_PROGRAM) else None)


def public_interfaces() -> list[str]:
    """Return the interfaces of this network namespace on which any gale-lb's programs forward."""
    links, with_qdisc = dumps.interfaces(), {index for index, kind in dumps.qdiscs() if kind in ("clsact", "ingress")}
    in_tc = [links[index].name for index in with_qdisc & links.keys() if attach.filters_named(index, PUBLIC_TC_PROGRAM)]
    return [name for name in dict.fromkeys(attach.interfaces_with(PUBLIC_PROGRAM) + in_tc) if not is_far_end(name)]


class PublicHook:
    """A PublicHook attaches one set of programs to the public interface. It raises DataplaneError or HostError."""

    def __init__(self, settings: DataplaneSettings, program: Program) -> None:
        self._public = settings.public_interface
        self._program = program
        self._pair = DetourPair(self._public)
        self._written_ends: list[int] = []
        self.previous = present_mode(self._public)
        """This says how the previous programs are attached, or is None if there are none."""
        self._setting = settings.hook
        self._mode: str | None = None
        self.lacks_headroom = self.previous == "tc" and verdicts(program.maps)["no_headroom"] > 0
        """The card refuses to change a frame's length. The counter outlives gale-lb, so a restart stays in TC."""
        self._choose()

    def _card(self) -> Card:
        return replace(card_of(_link(self._public)), lacks_headroom=self.lacks_headroom)

    @property
    def must_leave_xdp(self) -> bool:
        """Return whether new programs are needed, which will choose TC."""
        return self.lacks_headroom and self._setting == "auto" and not self._choice.prefers_tc

    def _choose(self) -> None:
        self._choice = choose_hook(self._setting, self._card(), self.previous, may_reset=False)
        self.in_tc = self._choice.prefers_tc
        self._reason = self._choice.reason

    def prepare(self, attach_pass_program: Callable[[str], str]) -> bool:
        """Let the card reset its link for native XDP now. Return whether these programs are the first to run there."""
        card = self._card()
        if self.previous in ("native", "generic") or choose_hook(self._setting, card).prefers_tc:
            return False
        refusal = attach_pass_program(card.name) if resets_link(card) and not card.program else ""
        self._choose()
        if refusal and self.in_tc:
            self._reason = refusal
        return not refusal

    def inherit(self, running: "PublicHook") -> None:
        """Keep the reason why the programs of the same process use TC, which may be a driver's refusal."""
        if running.lacks_headroom:
            self.lacks_headroom = True
            self._choose()
        if self.in_tc and running.in_tc:
            self._reason = running._reason

    @property
    def is_first_start(self) -> bool:
        """Return whether no programs of gale forward on this machine yet."""
        return self.previous is None and self._mode is None

    @property
    def expects_native(self) -> bool:
        """Return whether the programs will run in the driver, unless it refuses them."""
        return self.previous == "native" or (self.previous != "generic" and not self.in_tc)

    @property
    def reason(self) -> str:
        """Tell operators why the programs use their hook."""
        refusal = f"; the driver of {self._public} refused native XDP" if self._mode == "generic" else ""
        return self._reason + refusal

    def why_handover(self) -> str:
        """Return why XDP has to leave all sending to TC, or an empty string if it may redirect frames itself."""
        if self.in_tc or (self._mode is None and self.previous == "tc"):
            return "gale receives client packets in TC"
        # A driver may still refuse XDP. Handing over works in every hook, whereas redirects would be lost in TC.
        is_open = self.is_first_start and "tc" in self._choice.modes
        return "gale may have to receive client packets in TC" if is_open else ""

    def swap(self, attach_filters: Callable[[], None]) -> str:
        """Move the traffic to these programs, and return the mode: "native", "generic" or "tc".

        `attach_filters` has to attach the filters of `update_interfaces`, and the qdisc of the public interface.
        """
        attempts = [tuple(modes) for _, modes in groupby(self._choice.modes, key=lambda mode: mode == "tc")]
        for modes in attempts[:-1]:
            try:
                return self._attach(modes, attach_filters)
            except attach.RefusedError as error:
                if self.in_tc and self.previous == "tc":
                    raise  # The previous programs work, so the fault is not this hook's.
                self._reason = str(error)
                log.warning("trying another hook", reason=self._reason)
        return self._attach(attempts[-1], attach_filters)

    def _attach(self, modes: tuple[str, ...], attach_filters: Callable[[], None]) -> str:
        self.in_tc = modes == ("tc",)
        if self.in_tc:
            try:
                self._attach_in_tc(attach_filters)
            except (DataplaneError, OSError) as error:
                raise attach.RefusedError(f"{self._public}: gale cannot forward in TC: {error}") from error
            attach.detach_xdp(self._public, PUBLIC_PROGRAM)
            mode = "tc"
        else:
            mode = attach.attach_xdp(self._public, self._program.public_fd, PUBLIC_PROGRAM, modes)
            attach.remove_filters(self._public, PUBLIC_TC_PROGRAM)
        self._mode = mode
        return mode

    def _attach_in_tc(self, attach_filters: Callable[[], None]) -> None:
        """Build the detour first and attach the public filter last, so that no frame is sent to a missing part."""
        self._pair.create()
        attach_filters()
        self._pair.run(self._program.public_fd)
        attach.replace_filter(self._public, self._program.fds[PUBLIC_TC_PROGRAM], PUBLIC_TC_PROGRAM)

    def attached_mode(self, public: dumps.Interface) -> str | None:
        """Return the mode in which these programs forward on the public interface now, or None if they do not."""
        if not self.in_tc:
            own = program_info(self._program.public_fd).id
            return next((mode for mode, number in public.xdp.items() if number == own), None)
        own = program_info(self._program.fds[PUBLIC_TC_PROGRAM]).id
        has_filter = [entry.program for entry in attach.filters_named(public.index, PUBLIC_TC_PROGRAM)] == [own]
        return "tc" if has_filter and self._pair.runs(self._program.public_fd) else None

    def repair(self, attach_filters: Callable[[], None]) -> list[str]:
        """Attach the programs again in the same hook if someone has removed them, and return a line if so."""
        if self.attached_mode(_link(self._public)):
            return []
        if self.in_tc:
            self._attach_in_tc(attach_filters)
            return [f"{self._public}: gale's TC program or its veth pair {self._pair.near} was not in place"]
        self._mode = attach.attach_xdp(self._public, self._program.public_fd, PUBLIC_PROGRAM)
        return [f"{self._public}: gale's XDP program was not attached"]

    def update_interfaces(self) -> list[tuple[str, str]]:
        """Write the ends of the detour to the maps, and return the kind and interface of each filter that it needs."""
        ends = [end.index for end in self._pair.ends()] if self.in_tc else []
        if len(ends) < 2:
            return []
        if ends != self._written_ends:
            table = self._program.maps["detour"]
            table.update(0, table.Leaf(near=ends[0], mtu=PAIR_MTU))
            self._written_ends = ends
        return [*((kind, self._pair.far) for kind in FILTERS), ("gale_detour", self._pair.near)]

    def remove_if_unused(self) -> None:
        """Remove the detour of the previous programs if these ones need none."""
        if not self.in_tc:
            self._pair.remove()


def _link(name: str) -> dumps.Interface:
    with closing(NetlinkSocket()) as kernel:
        link = dumps.interface(name, kernel)
    if link is None:
        raise HostError(f"there is no interface {name!r} on this machine")
    return link
