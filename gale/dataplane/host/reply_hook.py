"""Switches the forwarding of the nodes' replies in XDP on and off, as the cards allow (bpf/entry/private_xdp.c).

The TC filter of the private interface stays attached and can forward every reply, so a failure here only costs speed.
"""

import os
import struct
from collections.abc import Mapping
from contextlib import closing, suppress
from enum import IntEnum

import structlog

from gale.core.machine.cards import Card, resets_link
from gale.core.machine.reply_path import why_replies_in_tc
from gale.dataplane.host.public_hook import PublicHook, present_mode
from gale.dataplane.links import PUBLIC_LINK
from gale.dataplane.next_hops.egress import attach_pass_program
from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import REPLIES_PROGRAM, Program
from gale.dataplane.settings import DataplaneSettings
from gale.errors import GaleError
from gale.linux.bpf.by_id import program_by_id
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import dumps
from gale.linux.netlink.attach import PASS_PROGRAM, xdp_program_id
from gale.linux.netlink.cards import outgoing_card
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.interfaces import interface_index

log = structlog.get_logger()

_NUMBER = struct.Struct("=I")


class ReplyCard(IntEnum):
    """This is enum reply_card of bpf/abi.h."""

    NONE, PUBLIC, OTHER = range(3)


def forward_replies(program: Program, card: ReplyCard, vlan: int = 0) -> None:
    """Make the programs forward the replies that arrive on this card, and in this VLAN unless that is 0."""
    program.maps["globals"].field("reply_vlan").cast("I")[0] = vlan
    program.maps["globals"].field("reply_card").cast("I")[0] = card


class ReplyHook:
    """A ReplyHook chooses the path of replies for one set of programs, from `attach` on."""

    def __init__(self, settings: DataplaneSettings, program: Program, pins: Pins, hook: PublicHook) -> None:
        self._settings = settings
        self._program = program
        self._pins = pins
        self._hook = hook
        self._jump = program.maps["reply_program"]
        self._is_attached = False
        self._refusals: dict[tuple[str, int], str] = {}  # A card has refused gale_pass at this MTU.
        self.refusing: Mapping[str, str] = {}
        """These interfaces have been seen to refuse frames from XDP. Each has a reason."""
        self.card = ""
        """XDP forwards the replies that arrive on the card with this name, if any."""
        self.description = ""
        """This says where replies are forwarded, and why. It is empty unless mode l4 runs in native XDP."""

    def attach(self) -> None:
        """Take the replies over from the previous programs. Raises DataplaneError."""
        self._is_attached = True
        self.update()
        self._set_jump()

    def withdraw(self) -> None:
        """Leave the replies to the previous programs after a failed swap."""
        self._is_attached = False
        self._jump.delete(0)

    def update(self) -> None:
        """Look at the cards again, and switch to TC or back if they have changed."""
        if not self._is_attached or REPLIES_PROGRAM not in self._program.fds:
            return
        before, self.card, self.description = self.description, "", ""
        try:
            self._choose()
        except (GaleError, OSError) as error:
            self.description = f"the nodes' replies pass through TC: {error}"
        if not self.card:
            forward_replies(self._program, ReplyCard.NONE)
        if self.description not in (before, ""):
            log.info(self.description)

    def _choose(self) -> None:
        settings = self._settings
        if self._hook.in_tc or present_mode(settings.public_interface) != "native":
            return
        public, private = map(outgoing_card, (settings.public_interface, settings.private_interface))
        with closing(NetlinkSocket()) as kernel:
            private_link = dumps.interface(settings.private_interface, kernel)
        if not (public and private and private_link):
            return
        index, is_one_card = interface_index(public.name), private.name == public.name
        qdiscs = dumps.qdiscs_of(index)
        obstacle = self.refusing.get(public.name) or why_replies_in_tc(settings.hook, public, private, qdiscs)
        if obstacle := obstacle or ("" if is_one_card else self._prepare(private)):
            self.description = f"the nodes' replies pass through TC: {obstacle}"
            return
        self._program.maps["links"].update(PUBLIC_LINK, _NUMBER.pack(index))
        forward_replies(self._program, ReplyCard.PUBLIC if is_one_card else ReplyCard.OTHER, private_link.vlan)
        if self._jump.lookup(0) is None:  # Other programs have failed to take over.
            self._set_jump()
        self.card, self.description = private.name, "the nodes' replies are forwarded in XDP"

    def _prepare(self, card: Card) -> str:
        """Give the private card a gale_pass that leads to these programs. Return why it has none, or else nothing."""
        if not card.program and resets_link(card):
            return f"{card.name} needs an XDP program, which would reset its link"
        key = card.name, card.mtu
        if not self._refusals.get(key) and not self._has_jump(card):
            self._refusals[key] = attach_pass_program(self._pins, self._program.fds[PASS_PROGRAM], card.name)
        return self._refusals.get(key, "")

    def _has_jump(self, card: Card) -> bool:
        with suppress(PermissionError):  # gale may open only its own programs.
            if number := xdp_program_id(card.name):
                descriptor = program_by_id(number)
                try:
                    return self._jump.id in program_info(descriptor).maps
                finally:
                    os.close(descriptor)
        return False

    def _set_jump(self) -> None:
        if REPLIES_PROGRAM in self._program.fds:
            self._jump.update(0, _NUMBER.pack(self._program.fds[REPLIES_PROGRAM]))
        else:
            self._jump.delete(0)
