"""From the cluster's services to this machine's listeners. A service that the machine cannot serve stays as it was."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from gale.core.access.networks import AccessList
from gale.core.interface_checks import LayeredInterface, why_floating_source_unsupported, why_l2_unsupported
from gale.core.services.service import in_ranges
from gale.core.shared_config import FloatingAddress, Service
from gale.core.view import View
from gale.dataplane.settings import DataplaneSettings, Listener, ListenerOption, required_features
from gale.errors import DataplaneError, HostError
from gale.linux.netlink.interfaces import has_ethernet, interface_addresses


class ServiceResolver:
    def __init__(self, private_interface: str) -> None:
        self._private = LayeredInterface(private_interface, ethernet=has_ethernet(private_interface))
        self.refusals: list[str] = []
        """What the last call has left as it was, and why."""
        self.missing_address: HostError | None = None
        """The machine has lost the address of a service that it serves."""
        self._known: dict[str, tuple[Service, tuple[str, ...], list[Listener]]] = {}

    def resolve(self, running: DataplaneSettings, machine: DataplaneSettings, view: View) -> DataplaneSettings:
        """The settings of the machine with the services and floating addresses of the view."""
        self.refusals, self.missing_address = [], None
        known, self._known = self._known, {}
        try:
            empty = replace(machine, floating=self._floating(running, view.floating))
            wanted = dict[str, list[Listener] | None]()
            for service in view.services:
                name, found = service.name, known.get(service.name)
                try:
                    if found is None or found[:2] != (service, machine.public_addresses):
                        made = listeners([service], machine.public_addresses, running.public_interface)
                        found = service, machine.public_addresses, list(made)
                    self._known[name], wanted[name] = found, found[2]
                    if found[2] != running.by_service.get(name):
                        empty.require(found[2])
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
        """Their order and `prefer` mean nothing to the kernel."""
        if {replace(each, prefer="") for each in wanted} != {replace(each, prefer="") for each in running.floating}:
            try:
                require_unassigned(wanted, running.public_interface, running.private_interface)
                if reason := why_floating_source_unsupported(
                    self._private, [source for each in wanted for source in each.source]
                ):
                    raise HostError(reason)
                return wanted
            except (HostError, OSError) as error:
                self.refusals.append(str(error))
        return running.floating


def without_reload(running: DataplaneSettings, wanted: DataplaneSettings, loaded_for: set[str]) -> DataplaneSettings:
    """The running settings with those changes of services that need no other programs. Raises DataplaneError."""
    places = {**running.floating_numbers}
    for address, place in in_ranges(running.floating, (each.key[0] for each in wanted.listeners)).items():
        places[address] = running.number_and_source(address, place)
    moving = {address for address, _ in places.items() ^ wanted.floating_numbers.items()}
    fitting = {
        name: each if required_features(each) <= loaded_for and moving.isdisjoint(one.key[0] for one in each) else None
        for name, each in wanted.by_service.items()
    }
    # A service that goes may leave its port to one that has to wait.
    awaited = {one.key for name, each in wanted.by_service.items() if fitting[name] is None for one in each}
    staying = {name: None for name, each in running.by_service.items() if any(one.key in awaited for one in each)}
    lists = {name: each[0].access for name, each in {**running.by_service, **wanted.by_service}.items()}
    served = {
        name: each or _unchanged_listeners(running, name, lists[name]) for name, each in {**fitting, **staying}.items()
    }
    return replace(running, listeners=merge_listeners(running.by_service, served, []))


def _unchanged_listeners(running: DataplaneSettings, name: str, access: AccessList | None) -> list[Listener] | None:
    """A service whose change has to wait keeps its listeners. Its access list does not wait."""
    return [replace(each, access=access) for each in running.by_service.get(name, ())] or None


def merge_listeners(
    present: Mapping[str, Sequence[Listener]], wanted: Mapping[str, Sequence[Listener] | None], refusals: list[str]
) -> tuple[Listener, ...]:
    """The wanted listeners of each service; None keeps the present ones. So does a service that asks for another's
    destination, with a line in `refusals`: only this machine knows the addresses of its interface."""
    chosen = {name: present.get(name, ()) if each is None else each for name, each in wanted.items()}
    changed = [name for name, each in chosen.items() if each != present.get(name, ())]
    while changed:
        owners = {each.key: name for name in chosen.keys() - changed for each in chosen[name]}
        refused = set[str]()
        for name in changed:
            if taken := next((each for each in chosen[name] if each.key in owners), None):
                refusals.append(
                    f"service {name}: service {owners[taken.key]} has {taken.address}"
                    f" port {taken.port}/{taken.protocol} here: choose another address or port"
                )
                refused.add(name)
                chosen[name] = present.get(name, ())
            else:
                owners.update((each.key, name) for each in chosen[name])
        changed = [name for name in changed if name not in refused] if refused else []
    return tuple(listener for each in chosen.values() for listener in each)


def _options(service: Service, port: int) -> ListenerOption:
    return ListenerOption(
        ListenerOption.PROXY_PROTOCOL * service.proxy_protocol
        | ListenerOption.IN_RANGE * (port in service.ports_in_ranges)
        | ListenerOption.LEAST_CONNECTIONS * (service.balance == "least_connections")
    )


def listeners(services: Iterable[Service], public_addresses: tuple[str, ...], interface: str) -> tuple[Listener, ...]:
    """A listener for each address, protocol and port of each service. A service without addresses of its own is served
    on the addresses of the public `interface`."""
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
            affinity=service.affinity == "client",
            options=_options(service, port),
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
    """Raise HostError when one of these interfaces has a floating address. The kernel would always answer for it."""
    wanted = [address for each in floating for address in (*each.public, *each.source)]
    for interface in dict.fromkeys(interfaces if floating else ()):
        present = (*interface_addresses(interface), *interface_addresses(interface, 6))
        for address in in_ranges(floating, present):
            raise HostError(f"floating_address: {interface} has {address}, which lies in `ranges`: leave it out there")
        for address in wanted:
            if address in present:
                raise HostError(
                    f"floating_address: {interface} has {address}, and this machine would answer for it beside the load"
                    f" balancer that holds it: remove it from {interface}"
                )
