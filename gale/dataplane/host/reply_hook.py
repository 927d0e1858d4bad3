"""Switches the forwarding of the nodes' replies in XDP on and off, as the cards allow (bpf/entry/private_xdp.c).

The TC filter of the private interface stays attached and can forward every reply, so a failure here only costs speed.
"""

import struct
import threading
from collections.abc import Mapping
from contextlib import closing
from enum import IntEnum
from functools import partial

import structlog

from gale.core.machine.cards import Card, resets_link
from gale.core.machine.reply_path import why_replies_in_tc
from gale.dataplane.host.public_hook import PublicHook, present_mode
from gale.dataplane.next_hops.egress import attach_pass_program
from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import REPLIES_PROGRAM, Program
from gale.dataplane.settings import DataplaneSettings
from gale.errors import GaleError
from gale.linux.bpf.by_id import program_info_by_id
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import dumps
from gale.linux.netlink.attach import PASS_PROGRAM, xdp_program_id
from gale.linux.netlink.cards import outgoing_card, qdiscs_of
from gale.linux.netlink.client import NetlinkSocket

log = structlog.get_logger()

_NUMBER = struct.Struct("=I")


class ReplyCard(IntEnum):
    """This is enum reply_card of bpf/abi.h."""

    NONE, PUBLIC, OTHER = range(3)


def forward_replies(program: Program, card: ReplyCard, vlan: int = 0) -> None:
    """Make the programs forward the replies that arrive on this card, and in this VLAN unless that is 0."""
    program.maps["globals"].field("reply_vlan").cast("I")[0] = vlan
    program.maps["globals"].field("reply_card").cast("I")[0] = card


def stop_replies(pins: Pins) -> None:
    """Leave the replies to TC, whichever programs forward them. The public card may then lose its XDP program."""
    if (running := pins.find()) and "reply_program" in running.maps:
        running.maps["reply_program"].delete(0)


class ReplyHook:
    """A ReplyHook chooses the path of replies for one set of programs, from `attach` on."""

    def __init__(self, settings: DataplaneSettings, program: Program, pins: Pins, hook: PublicHook) -> None:
        self._settings = settings
        self._program = program
        self._pins = pins
        self._hook = hook
        self._program_array = program.maps["reply_program"]
        self._is_attached = False
        self._has_replaced_program = False
        self._lock = threading.Lock()  # One thread attaches the programs while the event loop reports refusals.
        self.without_program: dict[tuple[str, int], str] = {}
        """This says why a card has refused gale_pass at an MTU."""
        self.refusing: Mapping[str, str] = {}
        """These interfaces have been seen to refuse frames from XDP. Each has a reason."""
        self.card = ""
        """XDP forwards the replies that arrive on the card with this name, if any."""
        self.description = ""
        """This says where replies are forwarded, and why. It is empty unless mode l4 runs in native XDP."""

    def attach(self) -> None:
        """Take the replies over from other programs, unless these ones have them. Raises DataplaneError."""
        self._is_attached = True
        self.update()
        descriptor = self._program.fds.get(REPLIES_PROGRAM)
        if descriptor is None:
            self._program_array.delete(0)
        elif self._program_array.lookup(0) != _NUMBER.pack(program_info(descriptor).id):
            self._program_array.update(0, _NUMBER.pack(descriptor))

    def withdraw(self) -> None:
        """Leave the replies to the previous programs after a failed swap."""
        self._is_attached = False
        self._program_array.delete(0)

    def update(self) -> None:
        """Look at the cards again, and switch to TC or back if they have changed."""
        if not self._is_attached or REPLIES_PROGRAM not in self._program.fds:
            return
        with self._lock:
            try:
                card, obstacle = self._switch_to_xdp()
            except (GaleError, OSError) as error:
                card, obstacle = "", str(error)
            if not card:
                forward_replies(self._program, ReplyCard.NONE)
            path = "are forwarded in XDP" if card else f"pass through TC: {obstacle}"
            description = f"the nodes' replies {path}" if card or obstacle else ""
            if description not in (self.description, ""):
                log.info(description)
            self.card, self.description = card, description

    def _switch_to_xdp(self) -> tuple[str, str]:
        """Switch XDP on if the cards allow it. Return the card on which replies then arrive, or else the obstacle."""
        settings = self._settings
        if self._hook.in_tc or present_mode(settings.public_interface) != "native":
            return "", ""
        public, private = map(outgoing_card, (settings.public_interface, settings.private_interface))
        with closing(NetlinkSocket()) as kernel:
            private_link = dumps.interface(settings.private_interface, kernel)
        if not (public and private and private_link):
            return "", ""
        is_one_card = private.name == public.name
        refusal = self.refusing.get(public.name) or self.refusing.get(private.name)
        obstacle = refusal or why_replies_in_tc(settings.hook, public, private, qdiscs_of(public))
        if obstacle := obstacle or ("" if is_one_card else self._prepare(private)):
            return "", obstacle
        forward_replies(self._program, ReplyCard.PUBLIC if is_one_card else ReplyCard.OTHER, private_link.vlan)
        return private.name, ""

    def _prepare(self, card: Card) -> str:
        """Give the private card a gale_pass that leads to these programs. Return why it has none, or else nothing."""
        attach = partial(attach_pass_program, self._pins, self._program.fds[PASS_PROGRAM], card.name)
        if self._runs_own_pass_program(card):
            return ""
        if card.program:
            if self._has_replaced_program:  # Another gale-lb may use the card, and the two would take turns for ever.
                return f"{card.name} has got another XDP program"
            refusal = attach()
            self._has_replaced_program = not refusal
            return refusal
        if (card.name, card.mtu) in self.without_program:
            return self.without_program[card.name, card.mtu]
        if resets_link(card):
            return f"{card.name} needs an XDP program, which would reset its link"
        if refusal := attach():
            self.without_program[card.name, card.mtu] = refusal
        return refusal

    def _runs_own_pass_program(self, card: Card) -> bool:
        """Return whether the card's XDP program jumps through the program array that these programs use."""
        number = xdp_program_id(card.name)
        info = program_info_by_id(number) if number else None
        return info is not None and self._program_array.id in info.maps
