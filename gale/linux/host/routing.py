"""Adds addresses to the loopback interface, unreachable routes and MTUs of local routes, in a way that can be
undone."""

import errno
import os
import socket
import struct
from contextlib import closing
from ipaddress import ip_address, ip_network
from typing import ClassVar, Self

from gale.errors import HostError
from gale.linux.host.plan import Key, Reverted, Stage
from gale.linux.host.reconcile import HostState, KernelChange
from gale.linux.host.sysctls import read_sysctl
from gale.linux.netlink.client import NetlinkReply, NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import IFADDRMSG, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, RTM_GETROUTE, attribute

LOOPBACK = "lo"

# linux/rtnetlink.h, if_addr.h
_NEWADDR, _DELADDR, _NEWROUTE, _DELROUTE = 20, 21, 24, 25
_IFA_ADDRESS, _IFA_LOCAL, _IFA_CACHEINFO, _IFA_F_NODAD = 1, 2, 6, 0x02
_DST, _OIF, _PRIORITY, _PREFSRC, _METRICS, _RTAX_MTU = 1, 4, 6, 7, 8, 2
_TABLE_MAIN, _TABLE_LOCAL = 254, 255
_PROTOCOL_ANY, _PROTOCOL_KERNEL, _PROTOCOL_STATIC = 0, 2, 4
_SCOPE_GLOBAL, _SCOPE_HOST, _SCOPE_ANY = 0, 254, 255
_TYPE_LOCAL, _TYPE_UNREACHABLE = 2, 7
_FIB_MATCH = 0x2000
_RTMSG = struct.Struct("=BBxxBBBBI")  # family, prefix length, table, protocol, scope, type, flags
_U32 = struct.Struct("=I")

_KERNELS_LOCAL_ROUTE = (_PROTOCOL_KERNEL, _SCOPE_HOST, _TYPE_LOCAL)
_DEPRECATED_FOREVER = struct.pack("=4I", 0, 0xFFFFFFFF, 0, 0)  # struct ifa_cacheinfo: preferred and valid lifetime
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


class LoopbackAddress(KernelChange, frozen=True, tag="Address"):
    """A LoopbackAddress is an address on the loopback interface that the machine never picks as a source address.

    Another machine may be answering for the same address, so replies to it would not come back here. An IPv4 address
    therefore gets host scope. IPv6 has no such scope, so there the address is added as deprecated. The tag and the
    field name are stored in the undo log of gale-node.
    """

    STAGE: ClassVar[Stage] = Stage.ADDRESSES

    address: str

    @property
    def key(self) -> Key:
        return ("address", self.address)

    def missing(self, host: HostState) -> Self | None:
        loopback = host.interfaces[LOOPBACK].index
        is_present = any(entry.interface == loopback and entry.address == self.address for entry in host.addresses)
        return None if is_present else self

    def apply(self) -> None:
        if ":" in self.address and read_sysctl(f"net/ipv6/conf/{LOOPBACK}/disable_ipv6") != 0:
            raise HostError(f"IPv6 is off on {LOOPBACK}: sysctl net.ipv6.conf.{LOOPBACK}.disable_ipv6=0")
        request = self._request(_NEWADDR, NLM_F_CREATE)
        _change(request, f"{LOOPBACK}: {self.address} cannot be added", already_done=errno.EEXIST)

    def revert(self) -> Reverted:
        request = self._request(_DELADDR)
        _change(request, f"{LOOPBACK}: {self.address} cannot be removed", already_done=errno.EADDRNOTAVAIL)
        return Reverted.DONE

    def _request(self, kind: int, flags: int = 0) -> NetlinkRequest:
        address = ip_address(self.address)
        index = socket.if_nametoindex(LOOPBACK)
        attributes = {_IFA_LOCAL: address.packed, _IFA_ADDRESS: address.packed}
        if address.version == 4:
            head = IFADDRMSG.pack(socket.AF_INET, 32, 0, _SCOPE_HOST, index)
        else:
            head = IFADDRMSG.pack(socket.AF_INET6, 128, _IFA_F_NODAD, _SCOPE_GLOBAL, index)
            attributes[_IFA_CACHEINFO] = _DEPRECATED_FOREVER
        return NetlinkRequest(kind, head, attributes, NLM_F_ACK | flags)


class UnreachableRoute(KernelChange, frozen=True):
    """An UnreachableRoute makes the kernel refuse packets for a network, unless a route with a lower metric exists."""

    network: str
    metric: int

    @property
    def key(self) -> Key:
        return ("route", self.network, str(self.metric))

    def missing(self, host: HostState) -> Self | None:
        """Rely on the undo log, because reading the routing table of a router takes long."""
        return None if self.key in host.recorded else self

    def apply(self) -> None:
        request = self._request(_NEWROUTE, _PROTOCOL_STATIC, _SCOPE_GLOBAL, NLM_F_CREATE | NLM_F_REPLACE)
        _change(request, f"the unreachable route for {self.network} cannot be added")

    def revert(self) -> Reverted:
        request = self._request(_DELROUTE, _PROTOCOL_ANY, _SCOPE_ANY)
        _change(request, f"the unreachable route for {self.network} cannot be removed", already_done=errno.ESRCH)
        return Reverted.DONE

    def _request(self, kind: int, protocol: int, scope: int, flags: int = 0) -> NetlinkRequest:
        network = ip_network(self.network)
        family = _FAMILIES[network.version]
        head = _RTMSG.pack(family, network.prefixlen, _TABLE_MAIN, protocol, scope, _TYPE_UNREACHABLE, 0)
        attributes = {_DST: network.network_address.packed, _PRIORITY: _U32.pack(self.metric)}
        return NetlinkRequest(kind, head, attributes, NLM_F_ACK | flags)


class LocalRouteMtu(KernelChange, frozen=True):
    """A LocalRouteMtu sets an MTU on the route that the kernel keeps for one of the machine's own IPv4 addresses.

    The route remains the kernel's, so it disappears with its address. A route that an operator has replaced, or has
    given other metrics, is left alone. `mtu` is 0 in a record of a release that did not store the value.
    """

    address: str
    mtu: int

    @property
    def key(self) -> Key:
        return ("local route", self.address)

    def missing(self, host: HostState) -> Self | None:
        route = self._find_route()
        if route is None or route.attributes.get(_METRICS) == self._metrics:
            return None
        previous = host.recorded.get(self.key)
        is_own = isinstance(previous, LocalRouteMtu) and previous._has_set(route)
        return self if is_own or not route.attributes.get(_METRICS) else None

    def apply(self) -> None:
        if route := self._find_route():
            _set_metrics(route, self._metrics)

    def revert(self) -> Reverted:
        route = self._find_route()
        if route is None or not self._has_set(route):
            return Reverted.NOTHING_TO_DO
        _set_metrics(route, b"")
        return Reverted.DONE

    @property
    def _metrics(self) -> bytes:
        return attribute(_RTAX_MTU, _U32.pack(self.mtu))

    def _has_set(self, route: NetlinkReply) -> bool:
        """Return whether the metrics of the route come from this change."""
        metrics = route.attributes.get(_METRICS)
        return metrics == self._metrics if self.mtu else bool(metrics)

    def _find_route(self) -> NetlinkReply | None:
        """Return the route to the address, if it is the kernel's own local route."""
        head = _RTMSG.pack(socket.AF_INET, 32, 0, 0, 0, 0, _FIB_MATCH)
        route = _send(NetlinkRequest(RTM_GETROUTE, head, {_DST: socket.inet_aton(self.address)}))
        if route.error or _RTMSG.unpack(route.head)[3:6] != _KERNELS_LOCAL_ROUTE:
            return None
        return route


def _set_metrics(route: NetlinkReply, metrics: bytes) -> None:
    head = _RTMSG.pack(socket.AF_INET, 32, _TABLE_LOCAL, *_KERNELS_LOCAL_ROUTE, 0)
    current = {kind: value for kind, value in route.attributes.items() if kind in (_DST, _OIF, _PREFSRC, _METRICS)}
    reply = _send(NetlinkRequest(_NEWROUTE, head, {**current, _METRICS: metrics}, NLM_F_ACK | NLM_F_REPLACE))
    if reply.error == errno.EEXIST:  # The kernel added its own route again when the link came up, so there are two.
        reply = _send(NetlinkRequest(_DELROUTE, head, current, NLM_F_ACK))
    if reply.error:
        raise HostError(os.strerror(reply.error))


def _change(request: NetlinkRequest, failure: str, already_done: int = 0) -> None:
    """Send a request, and raise HostError with the text `failure` for any error number but `already_done`."""
    code = _send(request).error
    if code not in (0, already_done):
        raise HostError(f"{failure}: {os.strerror(code)}") from OSError(code, os.strerror(code))


def _send(request: NetlinkRequest) -> NetlinkReply:
    with closing(NetlinkSocket()) as kernel:
        return kernel.ask(request)[0]
