"""Floating addresses on the loopback interface of every load balancer: the kernel then answers pings for them.

It must not answer ARP requests for them (arp.py).
"""

import errno
from collections.abc import Iterable
from typing import Any

from gale.dataplane.address import packed, unpacked, version
from gale.dataplane.programs.pins import Pins
from gale.dataplane.settings import DataplaneSettings
from gale.linux.netlink import dumps
from gale.linux.netlink.interfaces import interface_index
from gale.linux.netlink.pyroute import ask, ignoring_error

_LOOPBACK = "lo"
_NOTE = "lo_"
"""Notes (pins.py): addresses that gale has put on the interface."""
_SCOPE_HOST, _FOREVER = 254, 0xFFFFFFFF


def wanted(settings: DataplaneSettings) -> set[str]:
    """Nodes answer to sources in l4 only."""
    return {
        unpacked(packed(address))
        for each in settings.floating
        for address in (*(() if each.routed else each.public), *(each.source if settings.has_l4 else ()))
    }


def put_on(settings: DataplaneSettings, pins: Pins) -> tuple[str, ...]:
    """Add what is missing, remove what floats no more, and return a line for each address that was missing."""
    addresses = wanted(settings)
    if not addresses and not pins.notes(_NOTE):
        return ()
    missing = addresses - _present()
    for address in sorted(missing):
        pins.note(_NOTE + packed(address).hex(), _LOOPBACK)
        _change("add", address)
    _remove(pins, _noted(pins) - addresses)
    return tuple(f"{_LOOPBACK}: floating address {address} was not there" for address in sorted(missing))


def take_off(pins: Pins) -> None:
    _remove(pins, _noted(pins))


def _present() -> set[str]:
    index = interface_index(_LOOPBACK)
    return {entry.address for entry in dumps.addresses() if entry.interface == index}


def _noted(pins: Pins) -> set[str]:
    return {unpacked(bytes.fromhex(name)) for name in pins.notes(_NOTE)}


def _remove(pins: Pins, addresses: Iterable[str]) -> None:
    for address in addresses:
        _change("del", address)
        pins.forget(_NOTE + packed(address).hex())


def _change(how: str, address: str) -> None:
    """Neither version is to choose the address for connections of this machine: it may belong to another one."""
    index, six = interface_index(_LOOPBACK), version(address) == 6
    kept: dict[str, Any] = {"preferred_lft": 0, "valid_lft": _FOREVER} if six else {"scope": _SCOPE_HOST}
    details = {"index": index, "address": address, "prefixlen": 128 if six else 32, **(kept if how == "add" else {})}
    ignored = errno.EEXIST if how == "add" else errno.EADDRNOTAVAIL
    ask(lambda ipr: ignoring_error(ignored, lambda: ipr.addr(how, **details)))
