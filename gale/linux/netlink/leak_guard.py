"""Keeps the machine's own packets for a tunnel's networks off the default route.

A tunnel that goes down loses its routes and keeps its address. Open connections would then go on in clear.
"""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from pyroute2.netlink.exceptions import NetlinkError

from gale.linux.netlink.interfaces import has_ethernet, interface_index
from gale.linux.netlink.pyroute import ask

METRIC = 0x6761_6C65  # worse than any real route's; it also marks gale's
_MAIN, _UNREACHABLE = 254, 7


@contextmanager
def leak_guard(interface: str) -> Iterator[None]:
    """Put an unreachable route behind each route of this interface, if it is a tunnel."""
    if has_ethernet(interface):
        yield
        return
    index = interface_index(interface)

    def add(ipr: Any) -> None:
        for family in (socket.AF_INET, socket.AF_INET6):
            for route in list(ipr.route("dump", family=family, table=_MAIN, oif=index)):
                if route["dst_len"] and route.get_attr("RTA_DST") != "fe80::":
                    ipr.route("replace", **_guard_of(route))

    ask(add)
    try:
        yield
    finally:
        remove_leak_guard()


def remove_leak_guard() -> None:
    """Also that of a program that was killed."""

    def remove(ipr: Any) -> None:
        for family in (socket.AF_INET, socket.AF_INET6):
            for route in list(ipr.route("dump", family=family, table=_MAIN, priority=METRIC)):
                with suppress(NetlinkError):  # somebody else was first
                    ipr.route("del", **_guard_of(route))

    ask(remove)


def _guard_of(route: Any) -> dict[str, Any]:
    network = f"{route.get_attr('RTA_DST')}/{route['dst_len']}"
    return {"family": route["family"], "dst": network, "type": _UNREACHABLE, "priority": METRIC}
