"""Keeps a WireGuard interface configured as gale needs it, and refuses to touch one that belongs to someone else.

gale marks its own interface with an alias, which `ip link` shows.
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
    """A ManagedTunnel is a WireGuard interface that one of gale's programs owns. Its methods raise HostError."""

    def __init__(self, interface: TunnelInterface, program: str, key: str, addresses: Collection[str]) -> None:
        """Describe the interface that `program` owns.

        `key` is the configuration key that names the interface, for use in errors. `addresses` are the IPv4 addresses
        that the interface may have.
        """
        self._interface = interface
        self._alias = f"made by {program}"
        self._key = key
        self._addresses = addresses
        self._mtu = 0
        self._outside = frozenset[str]()  # The encrypted packets are sent from these addresses.
        self._configured: object = None
        self.address6 = ""
        """This is the interface's IPv6 address. It is empty if IPv6 is off here."""

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other programs of gale from changing the interface. The lock is an abstract Unix socket."""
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
        """Return why this program must not change the interface. It is empty if it may, or if there is no interface."""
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
        """Return whether an interface without gale's alias may be taken over.

        That is the case if it is unused, as gale-wireguard@ creates it, or if it comes from gale 0.3.0, which set no
        alias.
        """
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
        # If IPv6 is off here, only the peers' allowed addresses show that gale has configured the interface.
        allowed = {network.partition("/")[0] for known in state.peers.values() for network in known.peer.allowed}
        return all(address6(address) in allowed for address in allowed if ":" not in address)

    def open(self) -> WireGuardDevice:
        """Return the device, after creating the interface if it does not exist."""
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
        """Give the interface its addresses, and an MTU that fits the routes to `endpoints`."""
        mtu = path_mtu(endpoints)
        outside = source_addresses(endpoints)
        self.address6 = self._interface.configure(address, mtu)
        self._mtu = mtu
        self._outside = outside
        self._configured = self._observed(address)

    def repair(self, state: DeviceState, address: IPv4Interface, endpoints: Sequence[str]) -> None:
        """Restore the addresses and routes, and follow changes of the path to the endpoints.

        As long as the path stays the same, the MTU is only ever lowered.
        """
        outside = source_addresses(endpoints)
        if outside and self._outside - outside:
            reason = "this machine has another address"
            # wireguard-go would keep trying to send from the previous address for 15 seconds.
            self.open().change(PeerChanges(written=tuple(known.peer for known in state.peers.values())))
        elif self._observed(address) != self._configured:
            reason = "its addresses or routes had changed"
        elif path_mtu(endpoints) < self._mtu:
            reason = "the path to its peers has a smaller MTU"
        else:
            self._outside |= outside
            return
        self.configure(address, endpoints)
        log.warning("WireGuard interface configured again", interface=self._interface.name, reason=reason)

    def _observed(self, address: IPv4Interface) -> object:
        """Return the interface's addresses, and the source addresses that the routes pick for another peer."""
        other = str(next((host for host in address.network.hosts() if host != address.ip), address.ip))
        return self._interface.addresses(), source_addresses([f"{other}:1", f"[{address6(other)}]:1"])

    def remove(self) -> None:
        """Delete the interface, unless it belongs to someone else."""
        with self.locked():
            if self.refusal():
                log.warning(f"the interface stays: it was not {self._alias}", interface=self._interface.name)
            else:
                self._interface.remove()
