"""Model floating addresses: who holds each one, and what that means for packets without a flow."""

from dataclasses import dataclass, field
from enum import Enum, auto

HOLDER_MAC = bytes.fromhex("020000000909")


class LeaseState(Enum):
    """A LeaseState says where a floating address is, as seen from the modelled load balancer."""

    HELD = auto()
    JUST_ARRIVED = auto()
    """The address is held here, but flows of the previous holder may still be missing."""
    ELSEWHERE = auto()
    """The load balancer at HOLDER_MAC holds the address."""
    NOWHERE = auto()


@dataclass
class Address:
    """An Address is a floating address. `public` and `sources` each have at most one address per IP version."""

    public: tuple[bytes, ...]
    sources: tuple[bytes, ...]
    state: LeaseState = LeaseState.HELD

    @property
    def held(self) -> bool:
        return self.state in (LeaseState.HELD, LeaseState.JUST_ARRIVED)


@dataclass
class Floating:
    """A Floating is the state of all floating addresses."""

    addresses: list[Address] = field(default_factory=list)
    routed: bool = False
    """If this is true, routers spread clients over all load balancers, and only the SNAT addresses float."""
    opens_with: int = 0
    """When routed, new flows use the SNAT addresses of the floating address with this index."""
    awaited: bool = False
    """When routed, this says that flows of other load balancers may be missing."""
    claimed: bool = False
    """A frame may have announced a holder. The model does not learn from that, so the program has to forget it too."""

    def of_service(self, service: bytes) -> Address | None:
        """Return the floating address that a new flow to this service address depends on."""
        own = next((address for address in self.addresses if service in address.public), None)
        return self.addresses[self.opens_with] if own and self.routed else own

    def on_link(self, address: bytes, public: bool) -> Address | None:
        """Return the floating address that neighbours on this side resolve by this IP address."""
        if public and self.routed:
            return None
        return next(
            (
                floating_address
                for floating_address in self.addresses
                if address in (floating_address.public if public else floating_address.sources)
            ),
            None,
        )

    def without_flow(self, service: bytes, opens: bool, continues: bool) -> str:
        """Return the verdict for a client's packet that has no flow, or "" if floating addresses make no difference.

        `continues` is true for a segment in the middle of a TCP connection.
        """
        address = self.of_service(service)
        if address is None:
            return ""
        if self.routed and not opens:
            return "flow_awaited" if self.awaited or not address.held else ""
        if address.held:
            return "flow_awaited" if continues and address.state is LeaseState.JUST_ARRIVED else ""
        return "to_holder" if address.state is LeaseState.ELSEWHERE and not self.routed else "not_held"

    def unexpected(self, source: bytes, port: int, syn: bool) -> str:
        """Return the verdict for a node's packet to this SNAT address that matches no flow.

        Only a holder that knows all flows may pass it to the kernel, which replies with a reset.
        """
        address = self.on_link(source, public=False)
        if address is None or address.state is LeaseState.HELD:
            return "not_a_reply"
        if not address.held:
            return "not_held"
        return "not_a_reply" if syn and port < 1024 else "flow_awaited"  # Health checks come from low ports.
