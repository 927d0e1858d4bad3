"""Which ARP requests the kernel answers, where its answers would lead packets past gale's programs.

- Floating addresses: the packet path alone answers for them (bpf/floating.c).
- A macvlan: the card below it would answer for the macvlan's addresses as well, with its own MAC address. Clients and
  nodes would send to the card, where gale has no program. Some may have learnt that before, so they are told again.

`restore` leaves the settings as they were.
"""

import errno
import socket
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from gale.core.interfaces import Interfaces, cards_below
from gale.dataplane.packets import announcements
from gale.dataplane.programs.pins import Pins
from gale.errors import HostError
from gale.linux.netlink.interfaces import interface_addresses, interface_index
from gale.linux.netlink.offloads import look_at

_NOTE = "setting_"
"""Notes (pins.py): settings as they were."""
_CONF = Path("/proc/sys/net/ipv4/conf")
_OWN_ADDRESSES = {"arp_ignore": 1}
"""linux/Documentation/networking/ip-sysctl.rst: answer for an interface's own addresses only."""
_FLOATING = {**_OWN_ADDRESSES, "arp_announce": 2}
"""And ask with those only."""
_WITH_OWN_MAC = ("macvlan", "macvtap")


def restrict(public: str, private: str, floating: bool, pins: Pins) -> None:
    """`floating`: there are such addresses. Raises HostError if a setting cannot be written."""
    interfaces = look_at(public)
    below = {name: _cards_of_macvlan(interfaces, name) for name in (public, private)}
    wanted = {card: _OWN_ADDRESSES for cards in below.values() for card in cards}
    if floating:
        wanted |= dict.fromkeys((public, private), _FLOATING)
    for interface, settings in wanted.items():
        for name, value in settings.items():
            _raise(pins, interface, name, value)
    for interface in filter(below.get, below):
        _announce(interface)
    restore(pins, {f"{interface}/{name}" for interface, settings in wanted.items() for name in settings})


def restore(pins: Pins, but: Container[str] = ()) -> None:
    """`but`: interface/name of settings that are still needed."""
    for name in pins.notes(_NOTE):
        setting, _, before = (pins.noted(_NOTE + name) or "").partition("=")
        if setting in but:
            continue
        with suppress(OSError):  # the interface is gone
            (_CONF / setting).write_text(before)
        pins.forget(_NOTE + name)


def _cards_of_macvlan(interfaces: Interfaces, name: str) -> tuple[str, ...]:
    top = interfaces.get(name)
    return tuple(card.name for card in cards_below(top, interfaces)) if top and top.kind in _WITH_OWN_MAC else ()


def _announce(interface: str) -> None:
    """Tell the neighbours the MAC address of this interface. One that is down gets the next call."""
    with suppress(OSError), socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as out:
        out.bind((interface, 0))
        for address in interface_addresses(interface):
            for frame in announcements(out.getsockname()[4], address):
                out.send(frame)


def _raise(pins: Pins, interface: str, name: str, value: int) -> None:
    path = _CONF / interface / name
    before = int(path.read_text())
    if before >= value:
        return
    pins.note(f"{_NOTE}{name}_{interface_index(interface)}", f"{interface}/{name}={before}")
    try:
        path.write_text(str(value))
    except OSError as error:
        service = f"add {_CONF} to ReadWritePaths of the systemd service"
        remedy = service if error.errno == errno.EROFS else "run as root"
        raise HostError(f"{path} cannot be set to {value}: {error.strerror}: {remedy}") from error
