"""Keeps a WireGuard interface as gale needs it, and leaves those of others alone.

gale marks its interface with an alias, which `ip link` shows.
"""

import socket
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Interface

import structlog

from gale.core.wireguard.peers import PeerChanges, address6
from gale.errors import HostError
from gale.linux.netlink.tunnel import TunnelInterface, path_mtu, source_addresses
from gale.linux.netlink.wireguard import DeviceState, WireGuardDevice

log = structlog.get_logger()


class ManagedTunnel:
    """Methods raise HostError."""

    def __init__(self, interface: TunnelInterface, program: str, key: str, addresses: Collection[str]) -> None:
        """`key`: of the configuration, which names the interface. `addresses`: the IPv4 addresses that it may have."""
        self._interface = interface
        self._alias = f"made by {program}"
        self._key = key
        self._addresses = addresses
        self._mtu = 0
        self._outside = frozenset[str]()  # this machine's addresses in encrypted packets
        self._configured: object = None
        self.address6 = ""
        """Empty if IPv6 is off here."""

    @contextmanager
    def locked(self) -> Iterator[None]:
        """One program at a time may change the interface. The lock is an abstract Unix socket."""
        name = self._interface.name
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as lock:
            try:
                lock.bind(f"\0gale-tunnel:{name}")
            except OSError as error:
                raise HostError(
                    f"{self._key}: another program of gale uses {name}: stop it, or choose another name"
                ) from error
            yield

    def refusal(self) -> str:
        """Why the interface is not this program's to change; empty if it is, or if there is none."""
        link = self._interface.link()
        if link is None or link.alias == self._alias:
            return ""
        if link.kind in ("wireguard", "tun") and not link.alias.startswith("made by gale") and self._may_adopt():
            return ""
        return (
            f"{self._key}: {link.name} exists and was not {self._alias}, which would replace its key and peers: choose"
            " another name, or leave out the table for WireGuard to use the interface as it is"
        )

    def _may_adopt(self) -> bool:
        """Unused, as gale-wireguard@ makes it; or made by gale 0.3.0, which set no alias."""
        present = self._interface.addresses()
        if any(address6(address) in present for address in self._addresses):
            return True
        if present and (self._interface.has_ipv6() or not present <= set(self._addresses)):
            return False
        try:
            state = self._interface.open().read()
        except (HostError, OSError):
            return False
        if not present:
            return not state.private_key and not state.peers
        # Without IPv6, only its peers have gale's IPv6 addresses.
        allowed = {network.partition("/")[0] for each in state.peers.values() for network in each.peer.allowed}
        return all(address6(address) in allowed for address in allowed if ":" not in address)

    def open(self) -> WireGuardDevice:
        """Make the interface if it does not exist."""
        if refusal := self.refusal():
            raise HostError(refusal)
        try:
            device = self._interface.open()
        except OSError as error:
            raise HostError(f"{error.filename}: {error.strerror}") from error
        if (link := self._interface.link()) and link.alias != self._alias:
            self._interface.set_alias(self._alias)
        return device

    def configure(self, address: IPv4Interface, endpoints: Sequence[str]) -> None:
        """`endpoints`: the routes to them give the MTU."""
        mtu, outside = path_mtu(endpoints), source_addresses(endpoints)
        self.address6 = self._interface.configure(address, mtu)
        self._mtu, self._outside, self._configured = mtu, outside, self._observed(address)

    def repair(self, state: DeviceState, address: IPv4Interface, endpoints: Sequence[str]) -> None:
        """Restore addresses and routes, and follow the way out. On the same way, the MTU only shrinks."""
        outside = source_addresses(endpoints)
        if outside and self._outside - outside:
            reason = "this machine has another address"
            # wireguard-go would try to send from the earlier one for 15 seconds.
            self.open().change(PeerChanges(written=tuple(known.peer for known in state.peers.values())))
        elif self._observed(address) != self._configured:
            reason = "its addresses or routes had changed"
        elif path_mtu(endpoints) < self._mtu:
            reason = "the way out has a smaller MTU"
        else:
            self._outside |= outside
            return
        self.configure(address, endpoints)
        log.warning("WireGuard interface configured again", interface=self._interface.name, reason=reason)

    def _observed(self, address: IPv4Interface) -> object:
        """Its addresses, and those that the routes choose for packets to another member."""
        other = str(next((host for host in address.network.hosts() if host != address.ip), address.ip))
        return self._interface.addresses(), source_addresses([f"{other}:1", f"[{address6(other)}]:1"])

    def remove(self) -> None:
        with self.locked():
            if self.refusal():
                log.warning(f"the interface stays: it was not {self._alias}", interface=self._interface.name)
            else:
                self._interface.remove()
