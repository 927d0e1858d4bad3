"""Keeps the machine's own packets for a tunnel's networks off the default route.

A tunnel that goes down loses its routes and keeps its address. Open connections would then go on in clear.
"""

import socket
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from pyroute2.netlink.exceptions import NetlinkError

from gale.linux.netlink.interfaces import has_ethernet
from gale.linux.netlink.pyroute import ask

_SHARED_METRIC = 0x6761_6C65  # Up to version 0.4.0, every gale-lb used this one.
_MAIN, _UNREACHABLE = 254, 7


@contextmanager
def leak_guard(public: str, private: str) -> Iterator[None]:
    """Put an unreachable route behind each route of the private interface, if it is a tunnel."""
    if has_ethernet(private):
        yield
        return

    def add(ipr: Any) -> None:
        for route in _routes_of(ipr, private):
            ipr.route("replace", **_guard_of(route, _metric(public)))
            _delete(ipr, route, _SHARED_METRIC)

    ask(add)
    try:
        yield
    finally:
        remove_leak_guard(public, private)


def remove_leak_guard(public: str, private: str) -> None:
    """Remove the routes of the gale-lb with these interfaces, even if it was killed. Those of others stay."""

    def remove(ipr: Any) -> None:
        for route in _dump(ipr, priority=_metric(public)):
            _delete(ipr, route, _metric(public))
        for route in _routes_of(ipr, private):
            _delete(ipr, route, _SHARED_METRIC)

    ask(remove)


def _metric(public: str) -> int:
    """Return a metric that is worse than any real route's, and that identifies one gale-lb of this machine."""
    return _SHARED_METRIC + 1 + zlib.crc32(public.encode()) % (1 << 24)


def _dump(ipr: Any, **match: int) -> list[Any]:
    families = socket.AF_INET, socket.AF_INET6
    return [route for family in families for route in ipr.route("dump", family=family, table=_MAIN, **match)]


def _routes_of(ipr: Any, interface: str) -> list[Any]:
    """Return an interface's routes, without default and link-local ones. An interface that is gone has none."""
    routes = [route for index in ipr.link_lookup(ifname=interface) for route in _dump(ipr, oif=index)]
    return [route for route in routes if route["dst_len"] and route.get_attr("RTA_DST") != "fe80::"]


def _delete(ipr: Any, route: Any, metric: int) -> None:
    with suppress(NetlinkError):  # There is no such route.
        ipr.route("del", **_guard_of(route, metric))


def _guard_of(route: Any, metric: int) -> dict[str, Any]:
    network = f"{route.get_attr('RTA_DST')}/{route['dst_len']}"
    return {"family": route["family"], "dst": network, "type": _UNREACHABLE, "priority": metric}
