"""Stores the undo log of gale-lb as symbolic links in its folder of the BPF file system.

That file system cannot hold regular files, but it lasts exactly as long as the changes do: until the next reboot. Every
release reads and writes these records, so their names and texts must stay as they are. HEX stands for a name or an
address in hexadecimal, because file names there cannot contain dots.

| name                  | text                       | change                                             |
|-----------------------|----------------------------|----------------------------------------------------|
| setting_NAME_IFINDEX  | INTERFACE/NAME=BEFORE      | an ARP sysctl                                      |
| accept_local          | 0                          | accept_local of the loopback interface             |
| sysctl_HEX            | NAME=VALUE=BEFORE          | any other sysctl                                   |
| retrans_HEX           | BEFORE                     | retrans_time_ms; only neighbour_retrans.py uses it |
| lo_HEX                | lo                         | an address on the loopback interface               |
| local_mtu_HEX         | the MTU, or "gale"         | the MTU of a local route                           |
| reserved_RANGE        | gale                       | reserved local ports                               |
| merging               | INTERFACE=FEATURE,... ...  | all offloads that were turned off                  |
| filter, clsact        | INTERFACE                  | the filter on the private interface, and its qdisc |
| handover              | INTERFACE                  | the qdisc for the handover filter                  |
| tc_KIND_HEX           | KIND/INTERFACE             | any other filter, or a qdisc if KIND is "clsact"   |
"""

import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address

from gale.core.config.ports import ranges
from gale.dataplane.encoding.address import packed, unpacked
from gale.dataplane.hairpin.hairpin import ACCEPT_LOCAL
from gale.dataplane.host import arp
from gale.dataplane.host.filters import filter_kind, filter_name
from gale.dataplane.listening.own_ports import ReservedPorts, parse_port_ranges
from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import HANDOVER_PROGRAM, PRIVATE_PROGRAM
from gale.errors import HostError
from gale.linux.host.interfaces import ClsactQdisc, DisabledOffload, IngressFilter
from gale.linux.host.plan import HostChange
from gale.linux.host.routing import LOOPBACK, LocalRouteMtu, LoopbackAddress
from gale.linux.host.sysctls import SysctlChange
from gale.linux.netlink import attach

_QDISC_RECORDS = {PRIVATE_PROGRAM: "clsact", HANDOVER_PROGRAM: "handover"}
"""A qdisc that was added for one of these filters has a record with a fixed name."""


def attached_interfaces() -> list[tuple[str, str]]:
    """Return the public and the private interface of each gale-lb that has left programs in this network namespace."""
    names = [name for _, name in socket.if_nameindex()]
    found = {name: Pins(name).read_record("filter") for name in names if os.path.exists(Pins(name).folder)}
    return [(public, private if private in names else public) for public, private in found.items()]


class PinnedUndoLog:
    """A PinnedUndoLog is the undo log of the gale-lb with these interfaces.

    The handover filter never has a record, and a released gale-lb may have been killed before it recorded the filter
    on the private interface. These two count as recorded whenever they are attached.
    """

    def __init__(self, pins: Pins, public: str, private: str = "") -> None:
        self._pins = pins
        self._public = public
        self._private = private

    def read(self) -> Iterator[HostChange]:
        reserved = []
        for name, text in self._pins.records().items():
            if name.startswith("reserved_"):
                reserved.append(name.removeprefix("reserved_"))
            else:
                yield from self._decode(name, text)
        if reserved:
            yield ReservedPorts(parse_port_ranges(reserved))
        for interface, name in ((self._public, HANDOVER_PROGRAM), (self._private, PRIVATE_PROGRAM)):
            with suppress(HostError):  # There is no such interface.
                if attach.find_filters(interface, name):
                    yield IngressFilter(interface, name)

    def record(self, change: HostChange) -> None:
        match change:
            case ReservedPorts():
                self._write_ports(change.ports)
            case DisabledOffload():
                self._write_offloads([*self._read_offloads(), change])
            case IngressFilter(name=name) if name == HANDOVER_PROGRAM:
                pass
            case _:
                name, text = _encode(change)
                self._move_aside(name, text)
                self._pins.write_record(name, text)

    def forget(self, change: HostChange) -> None:
        match change:
            case ReservedPorts():
                self._write_ports(())
            case DisabledOffload():
                self._write_offloads(offload for offload in self._read_offloads() if offload != change)
            case LoopbackAddress() | LocalRouteMtu():
                self._pins.delete_record(_encode(change)[0])
            case _:  # These can be recorded under several names.
                for name, text in self._candidates(change).items():
                    if any(recorded.key == change.key for recorded in self._decode(name, text)):
                        self._pins.delete_record(name)

    def _candidates(self, change: HostChange) -> dict[str, str]:
        """Return the records that may be about a change. There can be hundreds for TC, so those are not all read."""
        if not isinstance(change, IngressFilter | ClsactQdisc):
            return self._pins.records()
        kind = filter_kind(change.name) if isinstance(change, IngressFilter) else "clsact"
        names = ("filter", *_QDISC_RECORDS.values(), _tc_record(kind, change.interface)[0])
        return {name: text for name in names if (text := self._pins.read_record(name)) is not None}

    def _decode(self, name: str, text: str) -> list[HostChange]:
        """Return the changes that one record stands for. A record that this release does not know stands for none."""
        match name.split("_"):
            case ["setting", *_]:
                setting, _, before = text.rpartition("=")
                return [SysctlChange(arp.CONF + setting, arp.STRICT_VALUES[setting.rpartition("/")[2]][0], int(before))]
            case ["accept", "local"]:
                return [SysctlChange(ACCEPT_LOCAL.name, ACCEPT_LOCAL.value, int(text))]
            case ["sysctl", _]:
                sysctl, value, before = text.rsplit("=", 2)
                return [SysctlChange(sysctl, int(value), int(before))]
            case ["lo", address]:
                return [LoopbackAddress(unpacked(bytes.fromhex(address)))]
            case ["local", "mtu", address]:
                return [LocalRouteMtu(str(ip_address(bytes.fromhex(address))), int(text) if text.isdigit() else 0)]
            case ["merging"]:
                return list(_parse_offloads(text))
            case ["filter"]:
                return [IngressFilter(text, PRIVATE_PROGRAM)]
            case ["clsact"]:
                return [ClsactQdisc(text, PRIVATE_PROGRAM)]
            case ["handover"]:
                return [ClsactQdisc(text, HANDOVER_PROGRAM)]
            case ["tc", "clsact", _]:
                return [ClsactQdisc(text.partition("/")[2])]
            case ["tc", *_]:
                kind, _, interface = text.partition("/")
                return [IngressFilter(interface, filter_name(kind, self._public))]
        return []

    def _move_aside(self, name: str, text: str) -> None:
        """Move a record with a fixed name aside if it is about another interface, which still has to be cleaned up."""
        if name not in ("filter", *_QDISC_RECORDS.values()):
            return
        interface = self._pins.read_record(name)
        if interface not in (None, text):
            kind = PRIVATE_PROGRAM if name == "filter" else "clsact"
            self._pins.write_record(*_tc_record(kind, str(interface)))

    def _write_ports(self, ports: Iterable[int]) -> None:
        """Add the new records before removing the old ones, so that no port is unrecorded at any moment."""
        wanted = {f"reserved_{port_range}" for port_range in ranges(ports)}
        present = {name for name in self._pins.records() if name.startswith("reserved_")}
        for name in wanted - present:
            self._pins.write_record(name, "gale")
        for name in present - wanted:
            self._pins.delete_record(name)

    def _read_offloads(self) -> Iterator[DisabledOffload]:
        return _parse_offloads(self._pins.read_record("merging") or "")

    def _write_offloads(self, offloads: Iterable[DisabledOffload]) -> None:
        features: dict[str, list[str]] = {}
        for offload in dict.fromkeys(offloads):
            features.setdefault(offload.interface, []).append(offload.feature)
        if features:
            entries = (f"{interface}={','.join(names)}" for interface, names in features.items())
            self._pins.write_record("merging", " ".join(entries))
        else:
            self._pins.delete_record("merging")


def _encode(change: HostChange) -> tuple[str, str]:
    """Return the name and the text of the record for a change."""
    match change:
        case SysctlChange():
            return _sysctl_record(change)
        case LoopbackAddress():
            return f"lo_{packed(change.address).hex()}", LOOPBACK
        case LocalRouteMtu():
            return f"local_mtu_{ip_address(change.address).packed.hex()}", str(change.mtu)
        case ClsactQdisc() if change.added_for in _QDISC_RECORDS:
            return _QDISC_RECORDS[change.added_for], change.interface
        case ClsactQdisc():
            return _tc_record("clsact", change.interface)
        case IngressFilter() if change.name == PRIVATE_PROGRAM:
            return "filter", change.interface
        case IngressFilter():
            return _tc_record(filter_kind(change.name), change.interface)
    raise TypeError(f"gale-lb has no record for {change!r}")


def _sysctl_record(change: SysctlChange) -> tuple[str, str]:
    if change.name == ACCEPT_LOCAL.name:
        return "accept_local", str(change.before)
    interface, _, setting = change.name.removeprefix(arp.CONF).partition("/")
    if setting in arp.STRICT_VALUES:
        with suppress(OSError):  # The interface is gone, so it has no index for the name of the record.
            index = 0 if interface == arp.ALL_INTERFACES else socket.if_nametoindex(interface)
            return f"setting_{setting}_{index}", f"{interface}/{setting}={change.before}"
    return f"sysctl_{change.name.encode().hex()}", f"{change.name}={change.value}={change.before}"


def _tc_record(kind: str, interface: str) -> tuple[str, str]:
    return f"tc_{kind}_{interface.encode().hex()}", f"{kind}/{interface}"


def _parse_offloads(text: str) -> Iterator[DisabledOffload]:
    for entry in text.split():
        interface, _, features = entry.partition("=")
        for feature in features.split(","):
            yield DisabledOffload(interface, feature)
