"""Declares the TC filters that one set of programs needs, and keeps them attached.

- The private interface has the filter that translates the nodes' replies in mode l4. The same program also runs on
  every other interface that leads to a node, such as a bridge.
- The public interface has the filter of bpf/entry/reset.c in mode l4. It also has the handover filter
  (bpf/output/handover.c) as soon as a node needs it: XDP marks the frames that it cannot redirect itself, and that
  filter sends them on.
- The hairpin (gale/dataplane/hairpin/) says which filters it needs, and so does the detour (public_hook.py).
- Each interface of containers has the hairpin's filter. After a start, container_filters.py looks after those.

During a hot restart, the new filters are added in front of the previous ones, which are removed after the XDP swap.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from gale.dataplane.hairpin.hairpin import FILTERS as HAIRPIN_FILTERS
from gale.dataplane.hairpin.hairpin import Hairpin
from gale.dataplane.hairpin.pair import is_pair_end
from gale.dataplane.host.filter_order import OwnFilter
from gale.dataplane.host.public_hook import FILTERS as DETOUR_FILTERS
from gale.dataplane.host.public_hook import PublicHook
from gale.dataplane.programs.program import (
    HAIRPIN_PROGRAM,
    HANDOVER_PROGRAM,
    PRIVATE_PROGRAM,
    PUBLIC_TC_PROGRAM,
    RESET_PROGRAM,
    Program,
)
from gale.errors import DataplaneError, GaleError, HostError
from gale.linux.host.interfaces import ClsactQdisc, IngressFilter
from gale.linux.host.plan import HostChange, Key, UndoLog
from gale.linux.host.reconcile import BestEffort, HostState, Requirement, apply_missing, reconcile
from gale.linux.netlink.tc_hook import TcHook

_REPLIES = "gale_answers"
_ONE_PER_INTERFACE = (PRIVATE_PROGRAM, RESET_PROGRAM, HANDOVER_PROGRAM)
_PROGRAMS = {
    _REPLIES: PRIVATE_PROGRAM,
    **HAIRPIN_FILTERS,
    **DETOUR_FILTERS,
    **{name: name for name in _ONE_PER_INTERFACE},
}
"""This maps each kind of filter to the name of the program that it runs."""


def filter_name(kind: str, public: str) -> str:
    """Return the name of a filter in the kernel.

    Where several gale-lb processes can have a filter on the same interface, it includes the owner's public interface.
    """
    return kind if kind in _ONE_PER_INTERFACE else f"{kind}:{public}"


def filter_kind(name: str) -> str:
    return name.partition(":")[0]


def is_tc_change(change: HostChange) -> bool:
    return isinstance(change, IngressFilter | ClsactQdisc)


def describe_repair(added: IngressFilter) -> str:
    return f"{added.interface}: the filter {filter_kind(added.name)} was not attached"


class TcFilters:
    """TcFilters manages the filters of one set of programs. Its methods raise DataplaneError or HostError."""

    def __init__(
        self, public: str, private: str, program: Program, hairpin: Hairpin, hook: PublicHook, undo_log: UndoLog
    ) -> None:
        self._public = public
        self._private = private
        self._program = program
        self._hairpin = hairpin
        self._hook = hook
        self._undo_log = undo_log
        self._node_interfaces = frozenset[str]()
        self._needs_handover = False
        self._is_attached = False
        self._lock = threading.RLock()  # One thread attaches the programs while the event loop writes nodes.

    def require_handover(self) -> None:
        """Attach the handover filter. Call this before XDP marks any frame for it."""
        if not self._needs_handover:
            with self._lock:
                self._add([self._filter(HANDOVER_PROGRAM, self._public)])
                self._needs_handover = True

    def expect_answers(self, interface: str) -> None:
        """Note that a node is about to get packets through this interface, so its replies will arrive there."""
        if interface in self._node_interfaces:
            return
        self._node_interfaces |= {interface}
        if self._is_attached:
            with self._lock, suppress(DataplaneError, HostError):  # The attachment monitor retries, and reports it.
                self._add(wanted for wanted in self._wanted() if wanted.interface == interface)

    def keep_answers(self, interfaces: Iterable[str]) -> None:
        """Note that only these interfaces still lead to nodes, and remove the filters from the others."""
        remaining = self._node_interfaces.intersection(interfaces)
        if remaining != self._node_interfaces:
            self._node_interfaces = remaining
            self.remove_unused(keep_handover=True)

    def attach(self) -> None:
        """Attach the missing filters in front of those of the previous programs."""
        with self._lock:
            self._is_attached = True
            self._add([*self._wanted(), *self._wanted_for_containers()])

    def follow_containers(self) -> None:
        """Find the interfaces of containers, and remove the filters from those that no longer are any."""
        with self._lock:
            before = self._hairpin.local.interfaces
            self._hairpin.read_local_networks()
            now = self._hairpin.local.interfaces
            self._hairpin.unserved = {name: why for name, why in self._hairpin.unserved.items() if name in now}
            if before.keys() - now.keys():
                self.remove_unused(keep_handover=True)

    def read_host(self) -> HostState:
        return HostState(self._undo_log)

    def container_filter(self, interface: str, exclusive: bool = False) -> IngressFilter:
        return self._filter(HAIRPIN_PROGRAM, interface, exclusive)

    def attach_to_container(self, wanted: IngressFilter, host: HostState) -> bool:
        """Attach a container's filter if it is missing, and return whether it was. A failure is only noted."""
        with self._lock:
            self._hairpin.unserved = {
                name: why for name, why in self._hairpin.unserved.items() if name != wanted.interface
            }
            return wanted in apply_missing(self._with_qdiscs([wanted]), host)

    def are_attached(self) -> bool:
        host = self.read_host()
        return not any(wanted.missing(host) for wanted in self._wanted())

    def repair(self) -> list[str]:
        """Attach the filters that someone has removed, and return a line for each."""
        with self._lock:
            return list(map(describe_repair, self._add(self._wanted(exclusive=lambda kind: kind == PRIVATE_PROGRAM))))

    def remove_unused(self, keep_handover: bool = False) -> None:
        """Remove the filters of previous programs, those that are no longer needed, and the qdiscs that they leave.

        `keep_handover` is for calls from the event loop. It leaves all handover filters alone, since programs that are
        being prepared may have added one, and it does not examine the filters that containers still need.
        """

        def is_left_alone(kind: str) -> bool:
            return keep_handover and kind == HANDOVER_PROGRAM

        def keep(change: HostChange) -> bool:
            return (
                not is_tc_change(change)
                or change.key in untouched
                or (isinstance(change, IngressFilter) and is_left_alone(change.name))
            )

        with self._lock:
            wanted = self._wanted(exclusive=lambda kind: not is_left_alone(kind))
            host = self.read_host()
            untouched = self._forget_deleted_interfaces(host)
            if keep_handover:
                untouched |= {needed.key for needed in self._with_qdiscs(self._wanted_for_containers())}
            else:
                wanted += self._wanted_for_containers(exclusive=True)
            reconcile(self._with_qdiscs(wanted), host, keep)
            for interface in {entry.interface for entry in wanted} & host.interfaces.keys():
                TcHook(host.interfaces[interface].index).remove_unlabelled()

    def _forget_deleted_interfaces(self, host: HostState) -> set[Key]:
        """Drop the records of filters and qdiscs that have disappeared with their interface, and return their keys."""
        gone = {
            key: change
            for key, change in host.recorded.items()
            if isinstance(change, IngressFilter | ClsactQdisc) and change.interface not in host.interfaces
        }
        for change in gone.values():
            self._undo_log.forget(change)
        return set(gone)

    def withdraw(self) -> None:
        """Remove these programs' filters after a failed XDP swap, which leaves the previous ones in charge."""
        with self._lock:
            self._is_attached = False
            for wanted in (*self._wanted(), *self._wanted_for_containers()):
                wanted.withdraw()

    def withdraw_handover(self) -> None:
        """Remove the handover filter, which is the only one that can be attached before the programs are."""
        if self._needs_handover:
            self._needs_handover = False
            self._filter(HANDOVER_PROGRAM, self._public).withdraw()

    def requirements(self) -> list[Requirement]:
        return list(self._with_qdiscs([*self._wanted(), *self._wanted_for_containers()]))

    def in_use(self) -> list[OwnFilter]:
        """Return the filters of these programs, with that of the public hook and without those of containers."""
        with self._lock:
            wanted = self._wanted()
        filters = list(map(OwnFilter.of, wanted))
        if self._hook.in_tc:
            filters.append(OwnFilter(self._public, PUBLIC_TC_PROGRAM, self._program.fds[PUBLIC_TC_PROGRAM]))
        return filters

    def _add(self, filters: Iterable[IngressFilter]) -> list[IngressFilter]:
        """Attach those of the filters that are missing, and return them."""
        applied = apply_missing(self._with_qdiscs(filters), self.read_host())
        return [change for change in applied if isinstance(change, IngressFilter)]

    def _wanted(self, exclusive: Callable[[str], bool] = lambda kind: False) -> list[IngressFilter]:
        """Return the filters that are needed now. `exclusive` selects the kinds that replace previous filters."""
        node_interfaces = sorted(self._node_interfaces)
        wanted = [(PRIVATE_PROGRAM, self._private)]
        # The hook's own filter relies on this one's qdisc. With routes, it also sends fragments to the ring.
        if self._needs_handover or self._hook.in_tc or "sources" in self._program.maps:
            wanted.append((HANDOVER_PROGRAM, self._public))
        wanted.append((RESET_PROGRAM, self._public))
        wanted += [(_REPLIES, interface) for interface in node_interfaces]
        wanted += self._hairpin.update_interfaces(node_interfaces)
        wanted += self._hook.update_interfaces()
        return [
            self._filter(kind, interface, exclusive(kind))
            for kind, interface in wanted
            if _PROGRAMS[kind] in self._program.fds
        ]

    def _wanted_for_containers(self, exclusive: bool = False) -> list[IngressFilter]:
        return [self.container_filter(interface, exclusive) for interface in self._hairpin.container_interfaces]

    def _filter(self, kind: str, interface: str, exclusive: bool = False) -> IngressFilter:
        # Each change of TCX makes a start longer, and other programs have no business on gale's own veth pairs.
        # Containers' interfaces can be many, so they get TCX only where another program uses it.
        name, program_fd = filter_name(kind, self._public), self._program.fds[_PROGRAMS[kind]]
        prefers_tcx = not is_pair_end(interface) and interface not in self._hairpin.local.interfaces
        return IngressFilter(interface, name, program_fd, exclusive, prefers_tcx)

    def _with_qdiscs(self, filters: Iterable[IngressFilter]) -> Iterator[Requirement]:
        """Yield each filter, and before the first one of each interface the qdisc that it needs.

        A failure on a network of containers is only noted, because it concerns no other client.
        """
        interfaces, optional = set(), self._hairpin.local.interfaces
        for wanted in filters:
            name = wanted.interface
            required: list[Requirement] = [] if name in interfaces else [ClsactQdisc(name, added_for=wanted.name)]
            interfaces.add(name)
            for requirement in (*required, wanted):
                yield BestEffort(requirement, partial(self.note_failure, name)) if name in optional else requirement

    def note_failure(self, interface: str, error: GaleError | OSError) -> None:
        self._hairpin.unserved = {**self._hairpin.unserved, interface: str(error)}
