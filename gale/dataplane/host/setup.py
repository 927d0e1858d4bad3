"""Lists what the BPF programs need from the machine, keeps that in place, and removes it again for `--detach`."""

import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import partial

import structlog

from gale.core.floating.routes import LIFETIME_MS
from gale.core.machine.cards import resets_link
from gale.core.machine.interface_checks import LARGE_RECEIVE_OFFLOAD
from gale.core.machine.reply_path import wants_program
from gale.dataplane.encoding.address import canonical
from gale.dataplane.hairpin.hairpin import ACCEPT_LOCAL, Hairpin
from gale.dataplane.hairpin.pair import MTU, DetourPair, VethPair
from gale.dataplane.host import arp
from gale.dataplane.host.filters import TcFilters, filter_kind, filter_name, is_tc_change
from gale.dataplane.host.public_hook import PublicHook
from gale.dataplane.host.records import PinnedUndoLog
from gale.dataplane.host.reply_hook import stop_replies
from gale.dataplane.host.transit import remove_transit
from gale.dataplane.listening import own_ports
from gale.dataplane.listening.own_ports import ReservedPorts
from gale.dataplane.next_hops import egress
from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import HAIRPIN_PROGRAM, PRIVATE_PROGRAM, PUBLIC_PROGRAM, PUBLIC_TC_PROGRAM, Program
from gale.dataplane.settings import DataplaneSettings
from gale.errors import GaleError
from gale.linux.host.interfaces import DisabledOffload, IngressFilter
from gale.linux.host.plan import HostChange, Key, UndoLog
from gale.linux.host.reconcile import BestEffort, HostState, Requirement, apply_missing, reconcile
from gale.linux.host.routing import LOOPBACK, LocalRouteMtu, LoopbackAddress
from gale.linux.host.sysctls import Sysctl
from gale.linux.netlink import attach, dumps, ethtool, offloads
from gale.linux.netlink.attach import PASS_PROGRAM
from gale.linux.netlink.cards import outgoing_card, qdiscs_of
from gale.linux.netlink.constants import IFA_F_PERMANENT
from gale.linux.netlink.interfaces import interface_index

log = structlog.get_logger()


class HostSetup:
    """A HostSetup configures the machine for one set of programs. Its methods raise DataplaneError or HostError.

    The TC filters are reconciled separately, by `filters`, because they have to be changed in step with the XDP swap.
    """

    def __init__(self, settings: DataplaneSettings, program: Program, pins: Pins, hook: PublicHook) -> None:
        self.settings = settings
        self._floating = _floating_addresses(settings)
        self._hook = hook
        self._pins = pins
        self._pass_program = program.fds[PASS_PROGRAM]
        self._public = settings.public_interface
        self._private = settings.private_interface
        self._undo_log = PinnedUndoLog(pins, self._public, self._private)
        self.hairpin = Hairpin(settings, program, self._undo_log)
        self.filters = TcFilters(self._public, self._private, program, self.hairpin, hook, self._undo_log)

    def _requirements(self, host: HostState, is_attached: bool = True) -> list[Requirement]:
        """Return what the programs need. The floating addresses wait for them, or the kernel would refuse clients."""
        return [
            *arp.requirements(self._public, bool(self._floating), host),
            *_masquerading_source(self._public, self._floating, host),
            *self._listener_requirements(host),
            *(self._floating if is_attached else ()),
        ]

    def _listener_requirements(self, host: HostState) -> list[Requirement]:
        """Return the requirements that can change while these programs run."""
        return [*_local_route_mtus(self.settings, host), *own_ports.requirements(self.settings.listeners, host)]

    def prepare(self) -> None:
        """Add what the new programs need, but keep what the previous ones need, since those are still forwarding."""
        self._reconcile(keep=lambda change: True, is_attached=False)
        self._disable_large_receive_offload()

    def prepare_cards(self) -> dict[tuple[str, int], str]:
        """Make the changes that may reset a link, and wait until it is back. Return the refusals by name and MTU.

        gale-lb calls this before it joins Raft. Otherwise, the first commit would reset all load balancers' links.
        """
        cards = [card for name in (self._public, self._private) if (card := outgoing_card(name))]
        names = {self._public, self._private, *(nic.name for card in cards for nic in (card, *card.ports))}
        attach_pass_program = partial(egress.attach_pass_program, self._pins, self._pass_program)
        refusals = {}
        with egress.awaiting_links(names):
            self._disable_large_receive_offload()
            is_first = self._hook.prepare(attach_pass_program)
            for card in cards[1:] if is_first else ():
                is_wanted = wants_program(self.settings.hook, cards[0], card, qdiscs_of(cards[0]))
                is_needed = card.name != self._public and is_wanted and resets_link(card)
                if is_needed and (refusal := attach_pass_program(card.name)):
                    refusals[card.name, card.mtu] = refusal
        return refusals

    def _disable_large_receive_offload(self) -> None:
        for side in {self._public, self._private} if self.settings.has_l4 else {self._public}:
            # The kernel does the same for interfaces that it forwards from itself.
            links = offloads.read_interface_stack(side).values()
            self._disable(
                {link.name: [LARGE_RECEIVE_OFFLOAD] for link in links if LARGE_RECEIVE_OFFLOAD in link.features}
            )

    def reconcile(self) -> list[str]:
        """Add what is missing and revert what is no longer needed. Return a line for each repair."""
        return self._reconcile(keep=self._is_managed_elsewhere)

    def repair_routing(self) -> list[str]:
        """Work like `reconcile` if an address or a route is missing. This is cheaper while none is."""
        host = HostState(self._undo_log)
        required: list[Requirement] = [*self._floating, *_local_route_mtus(self.settings, host)]
        return self.reconcile() if any(requirement.missing(host) for requirement in required) else []

    def update_listeners(self) -> None:
        """Reconcile only what depends on the listeners, after `settings` has been replaced."""
        host = HostState(self._undo_log)
        reconcile(
            self._listener_requirements(host),
            host,
            keep=lambda change: not isinstance(change, LocalRouteMtu | ReservedPorts),
        )

    def _reconcile(self, keep: Callable[[HostChange], bool], is_attached: bool = True) -> list[str]:
        host = HostState(self._undo_log)
        applied = reconcile(self._requirements(host, is_attached), host, keep)
        if any(map(arp.is_arp_change, applied)):
            for interface in {self._public, self._private}:
                arp.announce(interface)
        repairs = []
        for change in applied:
            if isinstance(change, LoopbackAddress):
                is_listed = any(entry.address == change.address for entry in host.addresses)
                fault = "had no local route" if is_listed else "was not there"
                repairs.append(f"{LOOPBACK}: floating address {change.address} {fault}")
            elif isinstance(change, LocalRouteMtu) and host.recorded.get(change.key) == change:
                repairs.append(f"the local route for {change.address} had lost its MTU")
            elif isinstance(change, ReservedPorts) and change.lost:
                repairs.append(change.describe_loss())
        return repairs

    def _is_managed_elsewhere(self, change: HostChange) -> bool:
        """Return whether a change must stay although `_requirements` does not list it."""
        if change.key == ACCEPT_LOCAL.key:
            return self.hairpin.is_needed or _has_other_hairpin(self._public)
        if isinstance(change, DisabledOffload):
            return change.feature == LARGE_RECEIVE_OFFLOAD or not self._hook.in_tc
        return is_tc_change(change)

    def disable_receive_offloads(self) -> None:
        """Stop the NICs below the public interface from merging segments (GRO), until gale-lb is detached.

        Generic XDP on a VLAN, macvlan, bridge or bond interface sees packets after the NIC has merged them. They then
        exceed the MTU, and cannot be forwarded.
        """
        self._disable(offloads.merging_offloads_below(self._public))

    def _disable(self, offloads_by_interface: Mapping[str, Sequence[str]]) -> None:
        for interface, features in offloads_by_interface.items():
            required = [BestEffort(DisabledOffload(interface, feature), lambda error: None) for feature in features]
            apply_missing(required, HostState(self._undo_log))
            still_on = sorted(ethtool.features(interface).intersection(features))
            if turned_off := [feature for feature in features if feature not in still_on]:
                log.info(
                    "offloads that merge segments switched off",
                    interface=interface,
                    off=turned_off,
                )
            if still_on:
                log.warning(
                    "merged segments cannot be forwarded, and are dropped: switch merging off",
                    interface=interface,
                    public_interface=self._public,
                    command=f"ethtool -K {interface} {' '.join(f'{feature} off' for feature in still_on)}",
                )

    def absorb(self, previous_public: str) -> None:
        """Detach the programs that a previous configuration has left on another public interface.

        Changes that are still needed are not reverted. Their records move to this undo log instead.
        """
        pins = Pins(previous_public)
        previous_log = PinnedUndoLog(pins, previous_public)
        host = HostState(self._undo_log)
        needed = {requirement.key for requirement in (*self._requirements(host), *self.filters.requirements())}
        _remove_public_side(previous_public, previous_log, needed)
        private = outgoing_card(self._private)
        _remove_rest(previous_public, previous_log, pins, needed, private.name if private else "")
        for change in previous_log.read():
            self._undo_log.record(change.provisional(host.recorded.get(change.key)))
        pins.remove()
        self.reconcile()


def detach(public: str, private: str) -> None:
    """Remove gale's programs and maps, and revert all its changes to the machine.

    Raises HostError if one of the interfaces does not exist.
    """
    pins = Pins(public)
    undo_log = PinnedUndoLog(pins, public, private)
    _await_end_of_routes()
    _remove_public_side(public, undo_log)
    interface_index(private)
    _remove_rest(public, undo_log, pins)
    for card in filter(None, map(outgoing_card, (public, private))):  # The pins may be gone with their file system.
        egress.detach_pass_program(pins, card.name)
    pins.remove()


def _await_end_of_routes() -> None:
    """Wait until the routed addresses of a gale-lb that was just killed have expired on the loopback interface.

    Routers send clients here for as long as they exist, and without the programs the kernel would reset those clients.
    They are not removed, because an address with a lifetime may also belong to another program, which renews it.
    """
    loopback = interface_index(LOOPBACK)
    deadline_s = time.monotonic() + LIFETIME_MS / 1_000 + 2  # The kernel's timers may be more than a second late.
    while time.monotonic() < deadline_s and any(
        entry.interface == loopback and not entry.flags & IFA_F_PERMANENT for entry in dumps.addresses()
    ):
        time.sleep(0.1)


def _remove_public_side(public: str, undo_log: UndoLog, needed: Container[Key] = ()) -> None:
    """Remove the public side's program. XDP goes last, after everything that it does not need in order to forward."""

    def outlasts_xdp(change: HostChange) -> bool:
        is_private_filter = isinstance(change, IngressFilter) and change.name == PRIVATE_PROGRAM
        return is_private_filter or isinstance(change, DisabledOffload) or change.key == ACCEPT_LOCAL.key

    remove_transit(public)
    stop_replies(Pins(public))
    # Without the program, this machine's own programs would answer the clients of services at a floating address.
    reconcile((), HostState(undo_log), lambda change: change.key in needed or not isinstance(change, LoopbackAddress))
    attach.remove_filters(public, PUBLIC_TC_PROGRAM)  # It would keep its qdisc from being removed.
    reconcile((), HostState(undo_log), keep=lambda change: change.key in needed or outlasts_xdp(change))
    VethPair(public).remove()
    DetourPair(public).remove()
    attach.detach_xdp(public, PUBLIC_PROGRAM)


def _remove_rest(public: str, undo_log: UndoLog, pins: Pins, needed: Container[Key] = (), used_card: str = "") -> None:
    """Revert the remaining changes, and detach the passing programs from all cards but the one that stays in use."""

    def keep(change: HostChange) -> bool:
        return change.key in needed or (change.key == ACCEPT_LOCAL.key and _has_other_hairpin(public))

    reconcile((), HostState(undo_log), keep)
    for interface in set(egress.programs(pins)) - {used_card}:
        egress.detach_pass_program(pins, interface)


def _has_other_hairpin(public: str) -> bool:
    """Return whether another gale-lb on this machine has a hairpin, and therefore needs ACCEPT_LOCAL."""
    own_name = filter_name(HAIRPIN_PROGRAM, public)
    return any(filter_kind(name) == HAIRPIN_PROGRAM and name != own_name for name in attach.filter_names(LOOPBACK))


def _floating_addresses(settings: DataplaneSettings) -> list[LoopbackAddress]:
    """Return the floating addresses that go on the loopback interface, so that the kernel answers pings for them.

    Routed addresses are added by public_routes.py instead. Nodes only send to source addresses in mode l4.
    """
    addresses = set[str]()
    for floating in settings.floating:
        if not floating.routed:
            addresses.update(floating.public)
        if settings.has_l4:
            addresses.update(floating.source)
    # IPv4 comes first, so that it is restored even if someone has turned IPv6 off.
    ordered = sorted(set(map(canonical, addresses)), key=lambda address: (":" in address, address))
    return [LoopbackAddress(address) for address in ordered]


def _masquerading_source(public: str, floating: Sequence[LoopbackAddress], host: HostState) -> Iterator[Requirement]:
    """Keep the kernel from masquerading the clients of an IPv6 floating address as that same address.

    For other destinations it prefers the outgoing interface's own global address anyway, if there is one.
    """
    link = host.interfaces.get(public) if any(":" in entry.address for entry in floating) else None
    if link and any(own.interface == link.index and own.version == 6 and not own.scope for own in host.addresses):
        yield BestEffort(Sysctl(f"net/ipv6/conf/{public}/use_oif_addrs_only", 1), lambda error: None)


def _local_route_mtus(settings: DataplaneSettings, host: HostState) -> Iterator[Requirement]:
    """Make the kernel fragment datagrams for the machine's own IPv4 addresses, if a UDP service runs in mode l4.

    The hairpin may send such datagrams on over a real link. For addresses on the loopback interface, the kernel learns
    that link's MTU from ICMP. For addresses on a NIC it does not, so their local routes get an MTU.
    """
    if not any(listener.protocol == "udp" and listener.mode == "l4" for listener in settings.listeners):
        return
    sides = (settings.public_interface, settings.private_interface)
    mtu = min([MTU, *(host.interfaces[name].mtu for name in sides if name in host.interfaces)])
    for address in (settings.source_address, *settings.public_addresses[:1]):
        yield BestEffort(LocalRouteMtu(address, mtu), partial(_warn_about_mtu, address))


def _warn_about_mtu(address: str, error: GaleError) -> None:
    """Only log the failure, because it affects nothing but large datagrams from local programs."""
    log.warning("cannot set the MTU of a local route", address=address, reason=str(error))
