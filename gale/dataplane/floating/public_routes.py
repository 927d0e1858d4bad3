"""Puts public addresses on the loopback interface, so that a routing daemon such as BIRD or FRR announces them.

The addresses have a short lifetime and are renewed continuously. The kernel therefore removes them when gale-lb hangs
or dies, and they need no entry in the undo log.
"""

import errno
import os
import struct
from collections.abc import Collection, Iterable

from gale.core.floating.routes import LIFETIME_MS
from gale.dataplane.encoding.address import packed, version
from gale.errors import DataplaneError
from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.interfaces import interface_index
from gale.linux.netlink.messages import IFADDRMSG

LIFETIME_S = LIFETIME_MS // 1_000
"""The kernel counts lifetimes in whole seconds. Callers must renew the addresses twice a second."""

_LOOPBACK = "lo"
_CACHEINFO = struct.Struct("=4I")
"""It holds the preferred and the valid lifetime in seconds, and two timestamps that the kernel fills in."""
_AF_INET, _AF_INET6 = 2, 10


class PublicRoutes:
    """PublicRoutes offers the public addresses of all floating addresses with `announce = "route"`."""

    def __init__(self, addresses: Iterable[str]) -> None:
        self._addresses = tuple(addresses)
        self._loopback = interface_index(_LOOPBACK)
        self._kernel = NetlinkSocket()

    def close(self) -> None:
        """Stop renewing. The addresses stay until their lifetime ends, since new programs may take over before that."""
        self._kernel.close()

    def announce(self, announced: Collection[str], withdrawn: Collection[str]) -> None:
        """Renew some addresses and remove others. Raises DataplaneError.

        An address that only the next programs will serve is left out.
        """
        changes = [(nl.RTM_NEWADDR, address) for address in self._addresses if address in announced]
        changes += ((nl.RTM_DELADDR, address) for address in withdrawn)
        replies = self._kernel.ask_all([self._request(*change) for change in changes]) if changes else []
        for (kind, address), reply in zip(changes, replies, strict=True):
            if reply.error not in (0, errno.EADDRNOTAVAIL if kind == nl.RTM_DELADDR else 0):
                verb = "set" if kind == nl.RTM_NEWADDR else "removed"
                raise DataplaneError(f"{_LOOPBACK}: {address} cannot be {verb}: {os.strerror(reply.error)}")

    def _request(self, kind: int, address: str) -> NetlinkRequest:
        is_ipv6 = version(address) == 6
        value = packed(address)[0 if is_ipv6 else 12 :]
        head = IFADDRMSG.pack(
            _AF_INET6 if is_ipv6 else _AF_INET, 8 * len(value), 0, nl.RT_SCOPE_UNIVERSE, self._loopback
        )
        # An IPv6 address gets no preferred lifetime, so the machine does not pick it for its own connections.
        lifetime = _CACHEINFO.pack(0 if is_ipv6 else LIFETIME_S, LIFETIME_S, 0, 0)
        attributes = {nl.IFA_LOCAL: value, nl.IFA_ADDRESS: value, nl.IFA_CACHEINFO: lifetime}
        flags = nl.NLM_F_ACK | (nl.NLM_F_CREATE | nl.NLM_F_REPLACE if kind == nl.RTM_NEWADDR else 0)
        return NetlinkRequest(kind, head, attributes, flags)
