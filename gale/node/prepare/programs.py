"""Loads the programs of bpf/node/decap.c, fills their maps, and attaches them. They keep running if gale-node dies."""

import hashlib
import os
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_network
from pathlib import Path
from typing import ClassVar, Self

import msgspec

from gale.core.machine.cards import why_avoid_native
from gale.dataplane.encoding.address import packed
from gale.dataplane.host.filter_order import OwnFilter
from gale.dataplane.programs.program import Program, load_source
from gale.errors import HostError
from gale.linux.bpf.by_id import OWN, PROGRAMS, folder_name, program_by_id, program_name
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import BPF_DIRECTORY, verdicts
from gale.linux.bpf.syscall import pin, program_info
from gale.linux.host.plan import HostChange, Key, Reverted, Stage
from gale.linux.netlink import dumps
from gale.linux.netlink.attach import (
    NoEgressError,
    attach_filter,
    attach_xdp,
    detach_xdp,
    filters_named,
    find_filters,
    has_clsact,
    remove_clsact,
    remove_filters,
)
from gale.linux.netlink.cards import outgoing_card
from gale.linux.netlink.interfaces import has_ethernet, interface_index, interfaces
from gale.linux.netlink.tc_hook import TcHook

_SOURCES = ("node/decap.c", "lib/address.h", "lib/csum.h", "lib/verifier.h")
_ANY = 1  # This value is used in maps where only the key matters.

DECAP, CLAMP = "gale_decap", "gale_clamp"
"""gale-node recognises its programs in the kernel by these names. DECAP unwraps tunnelled packets in XDP. CLAMP runs
in TC, and lowers the MSS that the node announces to clients so that their segments fit the tunnel."""
DECAP_TC = "gale_decap_tc"
"""This is the TC version of DECAP, for interfaces without Ethernet headers."""
_FILTERS = {DECAP: (DECAP_TC, "ingress"), CLAMP: (CLAMP, "egress")}
"""This holds the name and the direction of the TC filter for each program."""


class Contents(msgspec.Struct, frozen=True):
    """Contents describes the build of the programs and what their maps hold. It is stored in the undo log."""

    build: str
    load_balancers: tuple[str, ...] = ()
    own: tuple[str, ...] = ()
    """These are the node's addresses that tunnels may end at."""
    segments: tuple[tuple[str, int], ...] = ()
    """These are the service addresses of mode l3, each with its MSS."""
    tunnel_sources: tuple[str, ...] = ()
    """Tunnels may come from these prefixes, as well as from `load_balancers`."""


def program_key(interface: str, program: str) -> Key:
    return ("program", interface, program)


class Attached(HostChange, frozen=True, tag=True):
    """Attached says that DECAP or CLAMP runs on an interface. Its name and its fields are stored in the undo log."""

    STAGE: ClassVar[Stage] = Stage.PROGRAMS

    interface: str
    program: str
    contents: Contents
    clsact: bool = False
    """This is set if the interface already had a clsact qdisc, which therefore stays when the program is detached."""

    @property
    def key(self) -> Key:
        return program_key(self.interface, self.program)

    def provisional(self, previous: Self | None) -> Self:
        """Leave out the contents, so that a gale-node that finds this record attaches the program again."""
        return previous or msgspec.structs.replace(self, contents=Contents(""))

    def revert(self) -> Reverted:
        return Reverted.DONE if detach(self.program, self.interface, self.clsact) else Reverted.NOTHING_TO_DO


def build() -> str:
    """Return a hash of the programs' source code. Attached programs with another hash are replaced."""
    text = b"".join((BPF_DIRECTORY / name).read_bytes() for name in _SOURCES)
    return hashlib.sha256(text).hexdigest()[:16]


def loaded(contents: Contents) -> Program:
    """Load the programs. Raises HostError if this machine cannot, and DataplaneError if the kernel refuses them."""
    program = load_source(source("node/decap.c"), [], {DECAP: "xdp", DECAP_TC: "tc", CLAMP: "tc"})
    _fill(program, "load_balancers", dict.fromkeys(contents.load_balancers, _ANY))
    _fill(program, "own_addresses", dict.fromkeys(contents.own, _ANY))
    _fill(program, "segments", dict(contents.segments))
    for prefix in map(ip_network, contents.tunnel_sources):
        key = struct.pack("=I", 128 - prefix.max_prefixlen + prefix.prefixlen) + packed(str(prefix.network_address))
        program.maps["tunnel_sources"].update(key, struct.pack("=I", _ANY))
    return program


def _fill(program: Program, name: str, entries: Mapping[str, int]) -> None:
    program.maps[name].update_many({packed(address): struct.pack("=I", value) for address, value in entries.items()})


def counted(program: Program) -> dict[tuple[str, str], int]:
    """Return the number of packets by verdict and action, summed over all interfaces."""
    totals = program.maps["decap_verdicts"].totals()
    return {
        (verdict.name, verdict.action.value): totals[index][0] for index, verdict in enumerate(verdicts("node/decap.c"))
    }


def attach(program: Program, name: str, interface: str) -> str:
    """Attach a program, and return the mode: "native" or "generic" for XDP, or "tc"."""
    if name == DECAP and has_ethernet(interface):
        pinned = _pin(program.fds[name], interface, name)
        card = outgoing_card(interface)
        # Every change of the services replaces the program, and on all nodes at once.
        modes = ["generic"] if card and why_avoid_native(card) else ["native", "generic"]
        mode = attach_xdp(interface, program.fds[name], name, modes)
    else:
        filter_name, direction = _FILTERS[name]
        pinned = _pin(program.fds[filter_name], interface, name)
        try:
            attach_filter(interface, program.fds[filter_name], filter_name, direction)
        except NoEgressError:
            _unpin(interface, name)
            raise
        TcHook(interface_index(interface), direction).remove_unlabelled()
        mode = "tc"
    _unpin(interface, name, but=pinned)
    return mode


def detach(name: str, interface: str, clsact: bool) -> bool:
    """Detach a program, and return whether it was attached. If `clsact` is set, the qdisc is not gale's and stays."""
    if interface not in interfaces():
        _unpin(interface, name)
        return False
    if name == DECAP and has_ethernet(interface):
        was_attached = detach_xdp(interface, name)
        _unpin(interface, name)
        return was_attached
    was_attached = remove_filters(interface, *_FILTERS[name]) > 0
    _unpin(interface, name)
    if not clsact and has_clsact(interface):
        remove_clsact(interface)
    return was_attached


def attached(among: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the interface and the name of each program of gale-node that is attached to one of these interfaces."""
    links = {link.name: link for link in dumps.interfaces().values()}
    for link in (links[name] for name in among if name in links):
        if _has_filter(link.index, DECAP) or any(_name(number) == DECAP for number in link.xdp.values()):
            yield link.name, DECAP
        if _has_filter(link.index, CLAMP):
            yield link.name, CLAMP


def _has_filter(index: int, name: str) -> bool:
    """Return whether a program's filter is attached, and is not a relay that an interrupted move has left behind."""
    filter_name, direction = _FILTERS[name]
    present = filters_named(index, filter_name, direction)
    return len(present) == 1 and (_name(present[0].program) == filter_name or not OWN.is_dir())


@contextmanager
def opened_filters(changes: Iterable[Attached]) -> Iterator[list[OwnFilter]]:
    """Open the programs of these changes that run in TC. A previous gale-node may have attached them."""
    with ExitStack() as stack:
        opened = []
        for change in changes:
            name, direction = _FILTERS[change.program]
            with suppress(HostError, PermissionError):  # The interface is gone, or the program has no pin.
                for entry in find_filters(change.interface, name, direction):
                    opened.append(OwnFilter(change.interface, name, program_by_id(entry.program), direction))
                    stack.callback(os.close, opened[-1].program_fd)
        yield opened


def _name(number: int) -> str:
    """Return the name of the program with this ID, or an empty string if it is gone."""
    try:
        return program_name(number)
    except OSError:
        return ""


def _folder(interface: str, program: str) -> Path:
    """Return the folder for a program's pins, such as /sys/fs/bpf/gale/node-<interface>-<namespace>/decap/programs."""
    return OWN / f"node-{folder_name(interface)}" / program.removeprefix("gale_") / PROGRAMS


def _pin(descriptor: int, interface: str, program: str) -> str:
    """Pin the program unless it is pinned already, and return the name of the pin.

    The pin lets a gale-node without CAP_SYS_ADMIN recognise the program (gale/linux/bpf/by_id.py).
    """
    name = f"{program}-{program_info(descriptor).id}"
    if OWN.is_dir():
        _folder(interface, program).mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            pin(descriptor, str(_folder(interface, program) / name))
    return name


def _unpin(interface: str, program: str, but: str = "") -> None:
    """Remove a program's pins for an interface, except for the one named `but`, and delete the empty folders."""
    folder = _folder(interface, program)
    if not folder.is_dir():
        return
    for entry in folder.iterdir():
        if entry.name != but:
            entry.unlink()
    for above in (folder, folder.parent, folder.parent.parent):
        if not any(above.iterdir()):
            above.rmdir()
