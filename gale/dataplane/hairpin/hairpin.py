"""Keeps the hairpin of one start in place: its pair, its maps, one kernel setting, and the list of its filters."""

import socket
import struct
import threading
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path

from gale.dataplane.address import packed
from gale.dataplane.hairpin.pair import MTU, VethPair
from gale.dataplane.host.filters import LOOPBACK_QDISC
from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import HAIRPIN_PROGRAM, HANDOVER_PROGRAM, PRIVATE_PROGRAM, Program
from gale.dataplane.settings import PROTOCOLS, DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink import attach, dumps
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.interfaces import has_ethernet

Endpoint = tuple[str, int, str]  # address, port, protocol

FILTERS = {
    "gale_far_end": HAIRPIN_PROGRAM,
    "gale_far_handover": HANDOVER_PROGRAM,
    "gale_far_answers": PRIVATE_PROGRAM,
    HAIRPIN_PROGRAM: HAIRPIN_PROGRAM,
}
"""Name of a filter -> its program. All but the last are on the far end."""

_ACCEPT_LOCAL, _NOTE = Path("/proc/sys/net/ipv4/conf/lo/accept_local"), "accept_local"
# bpf/hairpin.h
_KEY, _ENTRANCE, _ENDPOINT = struct.Struct("=I"), struct.Struct("=IHH"), struct.Struct("=16sHH4x")
_BY_NUMBER = 1 << 31
_UNLISTED = 0x4000  # from here on, entrances are numbered by their interface's index


class Hairpin:
    def __init__(self, settings: DataplaneSettings, program: Program, pins: Pins) -> None:
        self._settings, self._program, self._pins = settings, program, pins
        self._pair = VethPair(settings.public_interface)
        self._needed = HAIRPIN_PROGRAM in program.fds
        self._lock = threading.Lock()  # programs are attached in one thread while another writes servers
        self.trouble = ""
        self.shared: Collection[str] = ()
        """Addresses at which a server of this machine has the port of a listener."""

    def put_on(self) -> list[str]:
        """Returns a line for a repair. A failure only sets `trouble`, because all other packets can do without."""
        if not self._needed or self._runs():
            self.trouble = ""
            return []
        try:
            if not int(_ACCEPT_LOCAL.read_text()):
                self._pins.note(_NOTE, "0")
                _ACCEPT_LOCAL.write_text("1")
            self._pair.run(self._program.public_fd)
        except (DataplaneError, OSError) as error:
            self.trouble = str(error)
            return []
        self.trouble = ""
        return [f"{self._pair.near}: the hairpin was not in place"]

    def in_place(self) -> bool:
        return not self._needed or (not self.trouble and self._runs())

    def settle(self) -> None:
        """Remove that of an earlier start, if this one has no service of l4."""
        if not self._needed:
            remove(self._settings.public_interface, self._pins)

    def _runs(self) -> bool:
        return self._pair.runs(self._program.public_fd) and bool(int(_ACCEPT_LOCAL.read_text()))

    def follow(self, to_nodes: Iterable[str]) -> list[tuple[str, str]]:
        """Write the interfaces to the maps as they are now, and return the name and interface of each filter.

        `to_nodes`: other interfaces than the private one that lead to nodes.
        """
        private, public = self._settings.private_interface, self._settings.public_interface
        listed = ("lo", private, public, *self._settings.more_public)  # numbered alike on all load balancers
        with closing(NetlinkSocket()) as kernel:
            links = {name: link for name in (*listed, *to_nodes) if (link := dumps.interface(name, kernel))}
        ends = self._pair.ends()
        if not self._needed or self.trouble or len(ends) < 2 or not {private, public} <= links.keys():
            return []
        entrances: dict[bytes, bytes] = {}
        for name, link in links.items():
            number = listed.index(name) if name in listed else _UNLISTED + link.index % _UNLISTED
            # On the private interface, the filter before has added the Ethernet header.
            entrance = _ENTRANCE.pack(link.index, number, name not in listed[:2] and not has_ethernet(name))
            entrances |= {_KEY.pack(link.index): entrance, _KEY.pack(_BY_NUMBER | number): entrance}
        mtu = min(MTU, links[private].mtu, links[public].mtu)
        self._write(near=ends[0].index, far=ends[1].index, private=links[private].index, mtu=mtu, pair_mtu=MTU)
        _fill(self._program.maps["entrances"], entrances)
        if not self._settings.floating:  # no holder answers there
            del links[public]
        far = [(name, self._pair.far) for name in FILTERS if name != HAIRPIN_PROGRAM]
        return far + [(HAIRPIN_PROGRAM, name) for name in (self._pair.near, *links)]

    def set_servers(self, servers: Collection[Endpoint], senders: Iterable[str], shared: Collection[str]) -> None:
        """`senders`: other load balancers, as the servers see them. `shared`: as the attribute."""
        keys = [_ENDPOINT.pack(packed(ip), socket.htons(port), PROTOCOLS[protocol]) for ip, port, protocol in servers]
        keys += [_ENDPOINT.pack(packed(ip), 0, 0) for ip in senders if shared]
        _fill(self._program.maps["endpoints"], dict.fromkeys(keys, b"\1"))
        self._write(shares_port=bool(shared))
        self.shared = shared

    def _write(self, **fields: int) -> None:
        with self._lock:
            leaf = self._program.maps["hairpin"][0]
            for name, value in fields.items():
                setattr(leaf, name, value)
            self._program.maps["hairpin"].update(0, leaf)


def remove(public: str, pins: Pins) -> None:
    """After its filters. The setting stays while another hairpin of this machine needs it."""
    VethPair(public).remove()
    if pins.noted(_NOTE) and not any(name.startswith(HAIRPIN_PROGRAM) for name in attach.filter_names("lo")):
        with suppress(OSError):
            if int(_ACCEPT_LOCAL.read_text()) == 1:  # Any other value is an operator's.
                _ACCEPT_LOCAL.write_text("0")
        pins.forget(_NOTE)


def hand_on(earlier: Pins, pins: Pins) -> None:
    """The hairpin of another public interface leaves lo as it was from now on."""
    for note in (_NOTE, LOOPBACK_QDISC):
        if text := earlier.noted(note):
            pins.note(note, text)


def _fill(table: BpfMap, wanted: Mapping[bytes, bytes]) -> None:
    present = dict(table.items())
    for key, value in wanted.items() - present.items():
        table.update(key, value)
    for key in present.keys() - wanted.keys():
        table.delete(key)
