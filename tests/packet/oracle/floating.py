"""Floating addresses in the model: who holds them, and what follows for packets without a flow."""

from dataclasses import dataclass, field
from enum import Enum, auto

HOLDER_MAC = bytes.fromhex("020000000909")


class LeaseState(Enum):
    HELD = auto()
    JUST_ARRIVED = auto()
    """Held, and flows of the holder before may be missing."""
    ELSEWHERE = auto()
    """At HOLDER_MAC."""
    NOWHERE = auto()


@dataclass
class Address:
    """`public`, `sources`: one for each IP version at most."""

    public: tuple[bytes, ...]
    sources: tuple[bytes, ...]
    state: LeaseState = LeaseState.HELD

    @property
    def held(self) -> bool:
        return self.state in (LeaseState.HELD, LeaseState.JUST_ARRIVED)


@dataclass
class Floating:
    addresses: list[Address] = field(default_factory=list)
    routed: bool = False
    """Routers lead clients to every load balancer, and only sources float."""
    opens_with: int = 0
    """Routed: the place of the address whose sources new flows get."""
    awaited: bool = False
    """Routed: flows of other load balancers may be missing."""
    claimed: bool = False
    """A frame may have announced a holder. The model does not learn from that, so the program has to forget it."""

    def of_service(self, service: bytes) -> Address | None:
        """The address that a new flow of this service depends on."""
        own = next((each for each in self.addresses if service in each.public), None)
        return self.addresses[self.opens_with] if own and self.routed else own

    def on_link(self, address: bytes, public: bool) -> Address | None:
        """The one that neighbours on this side ask for."""
        if public and self.routed:
            return None
        return next((each for each in self.addresses if address in (each.public if public else each.sources)), None)

    def without_flow(self, service: bytes, opens: bool, continues: bool) -> str:
        """The verdict on a client's packet; empty: as without floating addresses. `continues`: a TCP connection."""
        address = self.of_service(service)
        if address is None:
            return ""
        if self.routed and not opens:
            return "flow_awaited" if self.awaited else ""
        if address.held:
            return "derived" if continues and address.state is LeaseState.JUST_ARRIVED else ""
        return "to_holder" if address.state is LeaseState.ELSEWHERE and not self.routed else "not_held"

    def unexpected(self, source: bytes, port: int, syn: bool) -> str:
        """The verdict on a node's packet to this address. Only a holder that knows all flows may let it be reset."""
        address = self.on_link(source, public=False)
        if address is None or address.state is LeaseState.HELD:
            return "not_a_reply"
        if not address.held:
            return "not_held"
        return "not_a_reply" if syn and port < 1024 else "flow_awaited"  # checks of nodes come from low ports
