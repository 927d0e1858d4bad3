"""Keeps the machine's own packets for the networks behind a tunnel from taking the default route.

A tunnel that goes down loses its routes but keeps its address, so open connections would continue unencrypted. To
prevent that, each route of the tunnel is backed by an unreachable route with a worse metric. The metric identifies the
gale-lb that has added the route, so no other record is needed.
"""

import socket
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from gale.linux.host.plan import MemoryUndoLog
from gale.linux.host.reconcile import HostState, apply_missing, reconcile
from gale.linux.host.routing import UnreachableRoute
from gale.linux.netlink.interfaces import has_ethernet
from gale.linux.netlink.pyroute import ask

_SHARED_METRIC = 0x6761_6C65  # Up to version 0.4.0, every gale-lb used this one.
_MAIN_TABLE = 254


@contextmanager
def leak_guard(public: str, private: str) -> Iterator[Callable[[], list[str]]]:
    """Guard the routes of the private interface during the `with` block, if that interface is a tunnel.

    The block gets a function that restores missing guards, and returns a line for each.
    """
    if has_ethernet(private):
        yield list
        return
    networks = _networks_behind(private)
    undo_log = MemoryUndoLog(_own_guards(public))
    try:
        apply_missing([UnreachableRoute(network, _metric(public)) for network in networks], HostState(undo_log))
        _remove([UnreachableRoute(network, _SHARED_METRIC) for network in networks])
        guards = [route for route in undo_log.read() if isinstance(route, UnreachableRoute)]
        yield lambda: [f"the unreachable route for {route.network} was missing" for route in guards if route.restore()]
    finally:
        reconcile((), HostState(undo_log))


def remove_leak_guard(public: str, private: str) -> None:
    """Remove the guard routes that the gale-lb with these interfaces has left. Those of other processes stay."""
    shared = [UnreachableRoute(network, _SHARED_METRIC) for network in _networks_behind(private)]
    _remove(_own_guards(public) + shared)


def _remove(routes: list[UnreachableRoute]) -> None:
    reconcile((), HostState(MemoryUndoLog(routes)))


def _metric(public: str) -> int:
    """Return a metric that is worse than any real route's, and that identifies one gale-lb of this machine."""
    return _SHARED_METRIC + 1 + zlib.crc32(public.encode()) % (1 << 24)


def _own_guards(public: str) -> list[UnreachableRoute]:
    metric = _metric(public)
    return [UnreachableRoute(network, metric) for network in ask(lambda ipr: _networks(ipr, priority=metric))]


def _networks_behind(interface: str) -> list[str]:
    """Return the destinations of an interface's routes. An interface that is gone has none."""

    def query(ipr: Any) -> list[str]:
        return [network for index in ipr.link_lookup(ifname=interface) for network in _networks(ipr, oif=index)]

    return ask(query)


def _networks(ipr: Any, **match: int) -> list[str]:
    """Return the destinations of the matching routes in the main table, without default and link-local routes."""
    return [
        f"{route.get_attr('RTA_DST')}/{route['dst_len']}"
        for family in (socket.AF_INET, socket.AF_INET6)
        for route in ipr.route("dump", family=family, table=_MAIN_TABLE, **match)
        if route["dst_len"] and route.get_attr("RTA_DST") != "fe80::"
    ]
