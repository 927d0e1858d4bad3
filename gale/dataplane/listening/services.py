"""Turns the cluster's services into this machine's listeners.

A service that is valid for the cluster may still be impossible here, for example because an interface lacks an address.
Such a service stays as it was on this machine, and the reason is reported. All other services change anyway.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import replace

from gale.core.config.networks import AccessList
from gale.core.config.service import in_ranges
from gale.core.config.shared_config import FloatingAddress, Service
from gale.core.forwarding.view import View
from gale.core.machine.interface_checks import LayeredInterface, why_floating_source_unsupported, why_l2_unsupported
from gale.dataplane.settings import (
    DataplaneSettings,
    Destinations,
    Listener,
    Splicing,
    features_for,
    required_features,
)
from gale.errors import DataplaneError, HostError
from gale.linux.netlink.interfaces import has_ethernet, interface_addresses


class ServiceResolver:
    """A ServiceResolver computes the settings that the data plane should have, and remembers what it had to refuse."""

    def __init__(self, private_interface: str) -> None:
        self._private = LayeredInterface(private_interface, ethernet=has_ethernet(private_interface))
        self.refusals: list[str] = []
        """These are the reasons why the last call has left services or floating addresses as they were."""
        self.missing_address: HostError | None = None
        """This is set if the machine has lost the address of a service that it serves."""
        # For each service: its definition, the public addresses, and the listeners that were made from these two.
        self._known: dict[str, tuple[Service, tuple[str, ...], list[Listener]]] = {}

    def resolve(self, running: DataplaneSettings, machine: DataplaneSettings, view: View) -> DataplaneSettings:
        """Return the settings of `machine` with the services and floating addresses of the view, as far as they are
        possible.

        `running` are the settings in force. They supply whatever has to stay as it was.
        """
        self.refusals = []
        self.missing_address = None
        known, self._known = self._known, {}
        try:
            empty = replace(machine, floating=self._floating(running, view.floating))
            wanted = dict[str, list[Listener] | None]()
            for service in view.services:
                name = service.name
                cached = known.get(name)
                try:
                    if cached is None or cached[:2] != (service, machine.public_addresses):
                        made = listeners([service], machine.public_addresses, running.public_interface)
                        cached = service, machine.public_addresses, list(made)
                    self._known[name] = cached
                    _, _, service_listeners = cached
                    wanted[name] = service_listeners
                    if service_listeners != running.by_service.get(name):
                        empty.require(service_listeners)
                        if service.mode == "l2" and (reason := why_l2_unsupported(self._private, [name])):
                            raise DataplaneError(reason)
                except (DataplaneError, HostError) as error:
                    wanted[name] = _unchanged_listeners(running, name, service.access)
                    self.refusals.append(str(error))
                    if isinstance(error, HostError) and name in running.by_service:
                        self.missing_address = error
            return replace(empty, listeners=merge_listeners(running.by_service, wanted, self.refusals))
        except DataplaneError as error:
            self.refusals.append(str(error))
            return replace(running, secret=machine.secret)

    def _floating(self, running: DataplaneSettings, wanted: tuple[FloatingAddress, ...]) -> tuple[FloatingAddress, ...]:
        """Return the wanted floating addresses, or the running ones if the change is impossible or makes no difference.

        The order of the addresses and their `prefer` mean nothing to the kernel.
        """
        if {replace(address, prefer="") for address in wanted} == running.floating_set:
            return running.floating
        try:
            require_unassigned(wanted, running.public_interface, running.private_interface)
            sources = [source for address in wanted for source in address.source]
            if reason := why_floating_source_unsupported(self._private, sources):
                raise HostError(reason)
        except (HostError, OSError) as error:
            self.refusals.append(str(error))
            return running.floating
        return wanted


def without_reload(running: DataplaneSettings, wanted: DataplaneSettings, loaded_for: Set[str]) -> DataplaneSettings:
    """Return the running settings with those changes of services that need no new programs. Raises DataplaneError.

    `loaded_for` has the features that the running programs were loaded with.
    """
    numbers = {**running.floating_numbers}
    for address, index in in_ranges(running.floating, (listener.key[0] for listener in wanted.listeners)).items():
        numbers[address] = running.number_and_source(address, index)
    changing_addresses = {address for address, _ in numbers.items() ^ wanted.floating_numbers.items()}

    served: dict[str, list[Listener] | None] = {}
    awaited = set[tuple[str, int, str]]()
    for name, new in wanted.by_service.items():
        has_features = required_features(new) <= loaded_for
        if has_features and changing_addresses.isdisjoint(listener.key[0] for listener in new):
            served[name] = new
        else:
            served[name] = _unchanged_listeners(running, name, new[0].access)
            awaited.update(listener.key for listener in new)
    # A service that leaves its port to one that has to wait must wait too, or nothing would serve that port.
    for name, old in running.by_service.items():
        if any(listener.key in awaited for listener in old):
            served[name] = _unchanged_listeners(running, name, wanted.by_service.get(name, old)[0].access)
    return replace(running, listeners=merge_listeners(running.by_service, served, []))


def _unchanged_listeners(running: DataplaneSettings, name: str, access: AccessList | None) -> list[Listener] | None:
    """Return the running listeners of a service whose change has to wait, or None if it has none.

    They get the new access list, because a change of that must never wait.
    """
    return [replace(listener, access=access) for listener in running.by_service.get(name, ())] or None


def merge_listeners(
    present: Mapping[str, Sequence[Listener]], wanted: Mapping[str, Sequence[Listener] | None], refusals: list[str]
) -> tuple[Listener, ...]:
    """Return the wanted listeners of all services. A service that is wanted as None keeps its current listeners.

    So does a service that asks for a destination that another service has, and a line is added to `refusals`. The
    cluster cannot find such a conflict, because only this machine knows the addresses of its interface.
    """
    chosen = {name: present.get(name, ()) if new is None else new for name, new in wanted.items()}
    changed = [name for name, new in chosen.items() if new != present.get(name, ())]
    while changed:
        taken = Destinations(listener for name in chosen.keys() - changed for listener in chosen[name])
        refused = set[str]()
        for name in changed:
            if conflict := next(filter(None, map(taken.conflict, chosen[name])), None):
                refusals.append(f"service {name}: {conflict} on this machine: choose another address or port")
                refused.add(name)
                chosen[name] = present.get(name, ())
            else:
                taken.add(chosen[name])
        if not refused:
            break
        # A refused service keeps its old listeners, which the other changes may now collide with.
        changed = [name for name in changed if name not in refused]
    return tuple(listener for service_listeners in chosen.values() for listener in service_listeners)


def _cookies(service: Service, protocol: str) -> Splicing:
    cookies = {"auto": Splicing.COOKIES_AUTO, "always": Splicing.COOKIES_ALWAYS}
    return cookies.get(service.syn_cookies, Splicing.NONE) if protocol == "tcp" else Splicing.NONE


def listeners(services: Iterable[Service], public_addresses: tuple[str, ...], interface: str) -> tuple[Listener, ...]:
    """Return a listener for each address, protocol and port of each service.

    A service without addresses of its own is served on `public_addresses`, the addresses of the public `interface`. It
    raises HostError if there are none.
    """
    result = tuple(
        Listener(
            service=service.name,
            address=address,
            port=port,
            protocol=protocol,
            target_port=target_port,
            mode=service.mode,
            access=service.access,
            tunnel=6 if service.tunnel == "ipv6" else 4,
            cookies=_cookies(service, protocol),
            limits=service.limits,
            **features_for(service, port),
        )
        for service in services
        for address in service.addresses or public_addresses
        for protocol in service.protocols
        for port, target_port in service.all_ports()
    )
    if missing := {service.name for service in services} - {listener.service for listener in result}:
        raise HostError(
            f"{interface} has no IPv4 address for service {', '.join(sorted(missing))}",
            remedy="give it one, or set public_interface.virtual_addresses",
        )
    return result


def require_unassigned(floating: Sequence[FloatingAddress], *interfaces: str) -> None:
    """Raise HostError if one of these interfaces has a floating address as its own, or has one of the ranges.

    A further address on the interface is allowed, because keepalived may still be moving it. The error is also raised
    if the interfaces differ, and an address is meant for both sides.
    """
    for address in (address for floating_address in floating for address in floating_address.own_sources):
        if len(set(interfaces)) > 1:
            raise HostError(
                f"floating_address: {address} is both public and source, which needs one interface for both sides:"
                f" choose an unused source in the network of {interfaces[-1]}"
            )
    wanted = [
        address for floating_address in floating for address in (*floating_address.public, *floating_address.source)
    ]
    for interface in dict.fromkeys(interfaces if floating else ()):
        present, present6 = interface_addresses(interface), interface_addresses(interface, 6)
        own = (*present[:1], *(present6 if set(present6) <= set(wanted) else ()))
        for address in in_ranges(floating, (*present, *present6)):
            raise HostError(
                f"floating_address: {interface} has {address}, which lies in `ranges`: leave it out of the ranges"
            )
        for address in wanted:
            if address in own:
                raise HostError(
                    f"floating_address: {interface} has {address} as its first or only address, which must not move"
                    f" to another machine: choose an unused one, or remove it from {interface}"
                )
