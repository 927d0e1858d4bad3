"""Keeps the kernel from ARP answers that would lead packets past gale's programs.

By default each interface answers for every address of the machine, with its own MAC address. So a second card on the
same switch, or the card below a macvlan, draws packets to where gale has no program. Floating addresses are on the
loopback interface of every load balancer, and only the packet path may answer for them (bpf/floating.c).

linux/Documentation/networking/ip-sysctl.rst has the settings. `restore` leaves them as they were.
"""

import errno
import socket
from collections.abc import Container, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

import structlog

from gale.dataplane.packets import announcements
from gale.dataplane.programs.pins import Pins
from gale.errors import HostError
from gale.linux.netlink import dumps
from gale.linux.netlink.interfaces import interface_addresses, interface_index

log = structlog.get_logger()

_NOTE = "setting_"
"""Notes (pins.py): settings as they were."""
_CONF = Path("/proc/sys/net/ipv4/conf")
_STRICT = {"arp_ignore": (1, 2, 8), "arp_announce": (2,)}
"""Values with which an interface answers for, and asks with, its own addresses only. gale sets the first."""
_ALL = "all"
"""The greater of this setting and an interface's own counts, also for interfaces that come later."""
_GLOBAL = 0
_ANNOUNCED_MAX = 3
"""Switches limit ARP frames. For further addresses, neighbours ask again when the wrong card stops answering."""


def restrict(public: str, private: str, floating: bool, pins: Pins) -> None:
    """`floating`: there are such addresses. Then it raises HostError if a setting cannot be written."""
    own, interfaces = interface_index(public), dumps.interfaces()
    names = {0: _ALL} | {index: each.name for index, each in interfaces.items()}
    if not floating and _has_loopback_addresses(interfaces):  # the public interface goes on answering for them
        del names[0], names[own]
    restore(pins, {f"{interface}/{name}" for interface in names.values() for name in _STRICT})
    try:
        changed = [_tighten(pins, index, interface, name) for index, interface in names.items() for name in _STRICT]
    except HostError as error:
        if floating:
            raise
        _warn(str(error))
        return
    if any(changed):
        for interface in {public, private}:
            _announce(interface)


def restore(pins: Pins, but: Container[str] = ()) -> None:
    """Put back the settings that gale has changed, unless an operator has changed them again since.

    `but`: interface/name of settings that are still needed.
    """
    for name in pins.notes(_NOTE):
        setting, _, before = (pins.noted(_NOTE + name) or "").rpartition("=")
        if setting in but:
            continue
        with suppress(OSError):  # the interface is gone
            path = _CONF / setting
            if int(path.read_text()) == _STRICT[path.name][0]:
                path.write_text(before)
        pins.forget(_NOTE + name)


def _has_loopback_addresses(interfaces: Mapping[int, dumps.Interface]) -> bool:
    unwired = {index for index, each in interfaces.items() if each.name == "lo" or each.kind == "dummy"}
    return any(each.interface in unwired and each.version == 4 and each.scope == _GLOBAL for each in dumps.addresses())


@cache
def _warn(reason: str) -> None:
    log.warning("other interfaces may answer ARP requests for gale's, and so take its packets", reason=reason)


def _announce(interface: str) -> None:
    """Neighbours may have learnt another interface's MAC address before."""
    with suppress(OSError), socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as out:
        out.bind((interface, 0))
        if mac := out.getsockname()[4]:
            for address in interface_addresses(interface)[:_ANNOUNCED_MAX]:
                out.send(announcements(mac, address)[0])


def _tighten(pins: Pins, index: int, interface: str, name: str) -> bool:
    """Whether the setting had to be changed."""
    path, value = _CONF / interface / name, _STRICT[name][0]
    try:
        before = int(path.read_text())
        if before in _STRICT[name] or max(before, int((_CONF / _ALL / name).read_text())) in _STRICT[name]:
            return False
        pins.note(f"{_NOTE}{name}_{index}", f"{interface}/{name}={before}")
        path.write_text(str(value))
    except FileNotFoundError:  # the interface is gone, or has no IPv4
        return False
    except OSError as error:
        service = f"add {_CONF} to ReadWritePaths of the systemd service"
        remedy = service if error.errno == errno.EROFS else "run as root"
        raise HostError(f"{path} cannot be set to {value}: {error.strerror}: {remedy}") from error
    return True
