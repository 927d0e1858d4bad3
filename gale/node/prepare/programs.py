"""Loads the programs of bpf/node/decap.c, fills their maps, and attaches them. They keep running if gale-node dies."""

import hashlib
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, Self

import msgspec

from gale.dataplane.address import packed
from gale.dataplane.programs.program import Program, load_source
from gale.linux.bpf.by_id import OWN, PROGRAMS, folder_name, program_name
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import BPF_DIRECTORY, verdicts
from gale.linux.bpf.syscall import pin, program_info
from gale.linux.host.plan import HostChange, Key, Reverted, Stage
from gale.linux.netlink import dumps
from gale.linux.netlink.attach import (
    EGRESS,
    INGRESS,
    attach_filter,
    attach_xdp,
    detach_xdp,
    has_clsact,
    remove_clsact,
    remove_filters,
)
from gale.linux.netlink.interfaces import has_ethernet, interfaces

_SOURCES = ("node/decap.c", "lib/address.h", "lib/csum.h")
_ANY = 1  # This value is used in maps where only the key matters.

DECAP, CLAMP = "gale_decap", "gale_clamp"
"""gale-node recognises its programs in the kernel by these names. DECAP unwraps tunnelled packets in XDP. CLAMP runs
in TC, and lowers the MSS that the node announces to clients so that their segments fit the tunnel."""
DECAP_TC = "gale_decap_tc"
"""This is the TC version of DECAP, for interfaces without Ethernet headers."""


class Contents(msgspec.Struct, frozen=True):
    """Contents describes the build of the programs and what their maps hold. It is stored in the undo log."""

    build: str
    load_balancers: tuple[str, ...] = ()
    own: tuple[str, ...] = ()
    """These are the node's addresses that tunnels may end at."""
    segments: tuple[tuple[str, int], ...] = ()
    """These are the service addresses of mode l3, each with its MSS."""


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
    if name == DECAP and not has_ethernet(interface):
        attach_filter(interface, program.fds[DECAP_TC], DECAP_TC)
        return "tc"
    if name == DECAP:
        pinned = _pin(program.fds[name], interface)
        mode = attach_xdp(interface, program.fds[name], name)
        _unpin(interface, but=pinned)
        return mode
    attach_filter(interface, program.fds[name], name, "egress")
    return "tc"


def detach(name: str, interface: str, clsact: bool) -> bool:
    """Detach a program, and return whether it was attached. If `clsact` is set, the qdisc is not gale's and stays."""
    if interface not in interfaces():
        _unpin(interface)
        return False
    if name == DECAP and has_ethernet(interface):
        was_attached = detach_xdp(interface, name)
        _unpin(interface)
        return was_attached
    where = (DECAP_TC, "ingress") if name == DECAP else (name, "egress")
    was_attached = remove_filters(interface, *where) > 0
    if not clsact and has_clsact(interface):
        remove_clsact(interface)
    return was_attached


def attached(among: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the interface and the name of each program of gale-node that is attached to one of these interfaces."""
    links = {link.name: link for link in dumps.interfaces().values()}
    for link in (links[name] for name in among if name in links):
        by_tc = any(entry.name == DECAP_TC for entry in dumps.filters(link.index, INGRESS))
        if by_tc or any(_name(number) == DECAP for number in link.xdp.values()):
            yield link.name, DECAP
        if any(entry.name == CLAMP for entry in dumps.filters(link.index, EGRESS)):
            yield link.name, CLAMP


def _name(number: int) -> str:
    """Return the name of the program with this ID, or an empty string if it is gone."""
    try:
        return program_name(number)
    except OSError:
        return ""


def _folder(interface: str) -> Path:
    """Return the folder for an interface's pins: /sys/fs/bpf/gale/node-<interface>-<namespace>/decap/programs."""
    return OWN / f"node-{folder_name(interface)}" / "decap" / PROGRAMS


def _pin(descriptor: int, interface: str) -> str:
    """Pin the program unless it is pinned already, and return the name of the pin.

    The pin lets a gale-node without CAP_SYS_ADMIN recognise the program (gale/linux/bpf/by_id.py).
    """
    name = f"{DECAP}-{program_info(descriptor).id}"
    if OWN.is_dir():
        _folder(interface).mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            pin(descriptor, str(_folder(interface) / name))
    return name


def _unpin(interface: str, but: str = "") -> None:
    """Unpin the programs of an interface, except for the pin named `but`, and delete the folders if they are empty."""
    folder = _folder(interface)
    if not folder.is_dir():
        return
    for entry in folder.iterdir():
        if entry.name != but:
            entry.unlink()
    if not but:
        for empty in (folder, folder.parent, folder.parent.parent):
            empty.rmdir()
