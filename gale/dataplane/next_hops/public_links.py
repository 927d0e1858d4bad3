"""Knows the interfaces of the public side with their addresses and gateways, and so where a neighbour can be found."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface

from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps
from gale.linux.netlink.messages import Neighbour

ROUTERS_PER_VERSION = 2


@dataclass(frozen=True, slots=True)
class PublicLink:
    """A PublicLink is an interface on which clients may arrive."""

    interface: dumps.Interface
    addresses: tuple[IPv4Interface | IPv6Interface, ...]

    @property
    def is_up(self) -> bool:
        return bool(self.interface.flags & nl.IFF_LOWER_UP)

    def address_beside(self, neighbour: str) -> str:
        """Return this link's address in the neighbour's subnet, or an empty string if it has none."""
        wanted = ip_address(neighbour)
        return next((str(own.ip) for own in self.addresses if wanted in own.network), "")

    def source_for(self, neighbour: str) -> str:
        """Return the best of this link's addresses for a packet to a neighbour, or an empty string if it has none."""
        of_version = (str(own.ip) for own in self.addresses if own.version == ip_address(neighbour).version)
        return self.address_beside(neighbour) or next(of_version, "")


class PublicLinks:
    """PublicLinks reads from the kernel only when it is asked after a change. Methods raise OSError or HostError."""

    def __init__(self, public: int, gateways: Callable[[], Sequence[Neighbour]]) -> None:
        self._public = public
        self._gateways = gateways
        self._links: dict[int, PublicLink] | None = None
        self._own_addresses = set[str]()

    def forget(self) -> None:
        """Note that an interface or an address has changed."""
        self._links = None

    def routers(self) -> list[str]:
        """Return the first few gateways of each IP version. Those of default routes come first."""
        links = self._current()
        routers: list[str] = []
        room = {4: ROUTERS_PER_VERSION, 16: ROUTERS_PER_VERSION}
        for index, gateway in self._gateways():
            if index in links and room[len(gateway)]:
                router = str(ip_address(gateway))
                if router not in routers and router not in self._own_addresses:
                    routers.append(router)
                    room[len(gateway)] -= 1
        return routers

    def is_down(self) -> bool:
        return not any(link.is_up for link in self._current().values())

    def links_to(self, neighbour: str) -> list[PublicLink]:
        """Return the links that a neighbour may be on. Those are all of them, unless a route or a subnet tells."""
        links, wanted = self._current(), ip_address(neighbour).packed
        by_route = [links[index] for index, gateway in self._gateways() if gateway == wanted and index in links]
        return by_route or [link for link in links.values() if link.address_beside(neighbour)] or list(links.values())

    def leads_to(self, interface: str, address: str) -> bool:
        """Return whether an interface has a carrier, and an address in the subnet of this one."""
        links = (link for link in self._all().values() if link.interface.name == interface)
        return any(link.is_up and link.address_beside(address) for link in links)

    def _current(self) -> dict[int, PublicLink]:
        """Return the first public interface and its VLANs."""
        return {
            index: link
            for index, link in self._all().items()
            if index == self._public or (link.interface.below == self._public and link.interface.kind == "vlan")
        }

    def _all(self) -> dict[int, PublicLink]:
        if self._links is None:
            addresses = dumps.addresses()
            # A link-local address of another interface may be a router's here.
            self._own_addresses = {
                own.address for own in addresses if own.interface == self._public or not own.address.startswith("fe80:")
            }
            self._links = {
                index: PublicLink(
                    interface,
                    tuple(
                        ip_interface((own.address, own.prefix))
                        for own in addresses
                        if own.interface == index and own.is_stable
                    ),
                )
                for index, interface in dumps.interfaces().items()
            }
        return self._links
