"""Holds the state of each floating address on this load balancer. address_keeper.py changes it."""

import asyncio
from dataclasses import dataclass, field

from gale.contracts import Clock
from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.address_state import AddressState, Logged, Role
from gale.core.state.floating_tables import successors


@dataclass(slots=True)
class LocalAddress:
    """A LocalAddress is a floating address with its state on this load balancer."""

    number: int  # its position in the data plane's list
    address: FloatingAddress
    state: AddressState = field(default_factory=AddressState)
    logged: Logged = field(default_factory=Logged)  # as of the last step
    flushing: asyncio.Task[None] | None = None  # This sends the last flow updates before a move.


class LocalAddresses:
    """LocalAddresses lists the floating addresses in the order that the data plane uses."""

    def __init__(self, addresses: tuple[FloatingAddress, ...], clock: Clock) -> None:
        self._clock = clock
        self.all: list[LocalAddress] = []
        self.set_addresses(addresses)

    def set_addresses(self, addresses: tuple[FloatingAddress, ...]) -> None:
        """Switch to a new list of addresses. Those that stay keep their state."""
        pairs = successors(tuple(local.address for local in self.all), addresses)
        kept, self.all = {new: self.all[old] for old, new in pairs.items()}, []
        for number, address in enumerate(addresses):
            local = kept.get(number) or LocalAddress(number, address)
            local.number, local.address = number, address
            self.all.append(local)

    def names(self, *roles: Role) -> list[str]:
        return [local.address.name for local in self.all if local.state.role in roles]

    def leases(self) -> dict[str, int]:
        """Return the remaining milliseconds of each address that this load balancer answers for."""
        now_ms = self._clock.monotonic_ms()
        remaining = ((local.address.name, local.state.until_ms - now_ms) for local in self.all)
        return {name: remaining_ms for name, remaining_ms in remaining if remaining_ms > 0}
