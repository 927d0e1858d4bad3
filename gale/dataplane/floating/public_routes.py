"""Public addresses on the loopback interface, for a routing daemon such as BIRD or FRR to announce.

They have a short lifetime and are renewed all the time. So the kernel removes them when gale-lb stands still or is
dead.
"""

import errno
import os
import struct
from collections.abc import Iterable

from gale.dataplane.address import packed, version
from gale.errors import DataplaneError
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.interfaces import interface_index
from gale.linux.netlink.messages import IFADDRMSG, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE

LIFETIME_S = 2
"""The kernel counts in seconds. Addresses are to be renewed twice a second."""

_LOOPBACK = "lo"
_RTM_NEWADDR, _RTM_DELADDR = 20, 21
_IFA_ADDRESS, _IFA_LOCAL, _IFA_CACHEINFO = 1, 2, 6
_CACHEINFO = struct.Struct("=4I")
"""Preferred and valid lifetime in seconds, and two times that the kernel fills in."""
_AF_INET, _AF_INET6 = 2, 10
_GLOBAL = 0


class PublicRoutes:
    def __init__(self, addresses: Iterable[str]) -> None:
        self._addresses = tuple(addresses)
        self._loopback = interface_index(_LOOPBACK)
        self._kernel = NetlinkSocket()
        self._announced = False

    def close(self) -> None:
        """The addresses stay for the rest of their lifetime: a new start may come before that."""
        self._kernel.close()

    def announce(self, on: bool) -> None:
        """Renew the addresses, or remove them. Raises DataplaneError."""
        if not (on or self._announced):
            return
        kind, ignored = (_RTM_NEWADDR, 0) if on else (_RTM_DELADDR, errno.EADDRNOTAVAIL)
        answers = self._kernel.ask_all([self._request(kind, address) for address in self._addresses])
        self._announced = on
        for address, answer in zip(self._addresses, answers, strict=True):
            if answer.error not in (0, ignored):
                reason = os.strerror(answer.error)
                raise DataplaneError(f"{_LOOPBACK}: {address} cannot be {'set' if on else 'removed'}: {reason}")

    def _request(self, kind: int, address: str) -> NetlinkRequest:
        six = version(address) == 6
        value = packed(address)[0 if six else 12 :]
        head = IFADDRMSG.pack(_AF_INET6 if six else _AF_INET, 8 * len(value), 0, _GLOBAL, self._loopback)
        # IPv6: this machine does not choose an address whose preferred lifetime is over for its own connections.
        lifetime = _CACHEINFO.pack(0 if six else LIFETIME_S, LIFETIME_S, 0, 0)
        attributes = {_IFA_LOCAL: value, _IFA_ADDRESS: value, _IFA_CACHEINFO: lifetime}
        flags = NLM_F_ACK | (NLM_F_CREATE | NLM_F_REPLACE if kind == _RTM_NEWADDR else 0)
        return NetlinkRequest(kind, head, attributes, flags)
