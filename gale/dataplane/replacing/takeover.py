"""Starts the data plane of a load balancer, and takes over the flows of an earlier gale-lb without losing a packet.

1. `HotRestart(settings)` loads new programs and maps. It reuses the old flow tables where they have the same shape.
2. The caller fills the new maps with the committed view, while the old programs forward by the old maps.
3. `attach` replaces the old programs in the order of `steps`. gale-lb may be killed between any two steps: the next
   start goes on from what forwards then (pins.py).
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import structlog

from gale.dataplane import directory_map, handover, listeners, own_ports
from gale.dataplane.floating import loopback
from gale.dataplane.flows.migration import FlowKey, TableMigration, copy_fragments, fingerprint_changes
from gale.dataplane.flows.sources import write_sources
from gale.dataplane.flows.table import forget
from gale.dataplane.hairpin import hairpin, local_mtu
from gale.dataplane.hairpin.pair import is_far_end
from gale.dataplane.handover import Handover
from gale.dataplane.host import arp
from gale.dataplane.host.filters import ANSWERS, RESETS, ExtraFilters
from gale.dataplane.interface_lock import is_interface_locked
from gale.dataplane.maps import Maps, NodeIncarnation, read_nodes, read_slot_tables
from gale.dataplane.next_hops import egress
from gale.dataplane.programs.pins import REUSED_MAPS, Pins, PreviousInstance
from gale.dataplane.programs.program import HANDOVER_PROGRAM, PRIVATE_PROGRAM, PUBLIC_PROGRAM, Program, Secrets, load
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError, HostError
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import attach, offloads
from gale.linux.netlink.attach import Attachment
from gale.linux.netlink.interfaces import interface_index

log = structlog.get_logger()

TABLES = ("returns", "flows")
"""The flow tables, in the order of their migration: a flow is only copied if its return path has found room."""

CONVERTED_WITHIN_S = 5
"""For this long at most, the packet path drops packets of unknown flows, which may still be missing in the new tables.
To pass them to the kernel would reset their connections."""
BUCKET_COLLISION = "by the new secret, flows would share a place in the table of return paths: both would not go on"
_SLICE = 1 << 15
_CLSACT, _FILTER = "clsact", "filter"
"""Notes (pins.py): the interface that got its clsact qdisc from gale, and the one that has gale's filter."""


class HotRestart:
    """One start of the data plane. The constructor loads programs and maps, and changes nothing that forwards."""

    def __init__(self, settings: DataplaneSettings) -> None:
        """Raises HostError or DataplaneError."""
        self._settings = settings
        self._public, self._private = settings.public_interface, settings.private_interface
        self.indexes = interface_index(self._public), interface_index(self._private)
        """Of the public and the private interface."""
        self.pins = Pins(self._public)
        old = self.pins.find()
        old_maps = old.maps if old else {}
        flows = [old_maps[name] for name in TABLES if name in old_maps]
        self._numbered_at, learning = jiffies.now(), jiffies.ticks(settings.learning_s)
        before = listeners.Directory({})
        if "directory" in old_maps:
            before = directory_map.read(old_maps["directory"][0], self._numbered_at)
        directory = listeners.assign_numbers(
            settings.listeners,
            listeners.number_services(settings.by_service, before),
            before,
            _listeners_in_use(flows),
            self._numbered_at,
            learning,
            settings.floating_numbers,
            settings.last_listener,
        )
        if max(directory.entries, default=0) > settings.last_listener:
            raise DataplaneError(
                f'announce = "route" cannot take over programs that have had more than {settings.last_listener}'
                " listeners: stop gale-lb and run gale-lb --detach first, which ends connections of l4"
            )
        if directory.reclaimed:
            log.warning("flows of listeners that are gone are given up", flows=sum(forget(flows, directory.reclaimed)))
        self.secrets = Secrets.of(settings, old.secrets if old else None)
        self._new_secrets = old is not None and old.secrets != self.secrets
        adopt = {
            name: old_maps[name]
            for name in REUSED_MAPS
            if name in old_maps and not (self._new_secrets and name in TABLES)
        }
        self.program = _loaded(settings, adopt, self.secrets, directory)
        mode = attach.xdp_mode(self._public, PUBLIC_PROGRAM)
        self.replaces = mode is not None
        """Programs of an earlier start forward meanwhile."""
        self.native = mode == "native"
        """Those programs run in the driver, not in the kernel's generic hook."""
        self.nodes_prepare = bool(directory.node_requirements() - before.node_requirements())
        """Nodes must take new service addresses (l2, l3) before packets for these are sent to them."""
        self.awaits_nodes = directory.awaits_nodes(before)
        self._born = read_nodes(old_maps["nodes"]) if "nodes" in old_maps else {}
        known = {entry.service for entry in before.entries.values() if entry.served}
        direct = {
            name: at for name, at in directory.numbers.items() if at in known and name in directory.direct_services
        }
        tables = read_slot_tables(old_maps, direct)
        self.maps = Maps(self.program, settings, directory, self._born, tables)
        for number in set(directory.numbers.values()) - known:
            self.maps.zero_service(number)
        if "sources" in self.program.maps:
            write_sources(self.program.maps["sources"], settings, old_maps.get("sources"))
        self.adopted = self.program.adopted
        self._pinned = self.pins.describe(self.program, self.secrets)
        self._conversions = self._to_convert(old)
        self._fragments = None if "fragments" in self.adopted else old_maps.get("fragments")
        """The old map, as long as entries have to be copied from it."""
        if "load_balancers" in old_maps.keys() & self.program.maps.keys():
            hints = self.program.maps["mac_hints"]
            for mac, until in old_maps["load_balancers"].items():
                self.program.maps["load_balancers"].update(mac, until)
                hints.update(int.from_bytes(mac, "little") % hints.max_entries, 1)
        if "uplink" in old_maps:
            self.program.maps["uplink"].update(0, self.program.maps["uplink"].Leaf(ways=old_maps["uplink"][0].ways))
        self._lost: set[FlowKey] = set()
        """Flows that were not copied to the new tables."""
        self.handover = Handover(self._public, self.program.fds[HANDOVER_PROGRAM], self.pins)
        programs = {ANSWERS: self.program.private_fd, RESETS: self.program.fds.get(RESETS)}
        programs |= {name: self.program.fds.get(program) for name, program in hairpin.FILTERS.items()}
        self.hairpin = hairpin.Hairpin(settings, self.program, self.pins)
        self.filters = ExtraFilters(self._public, self.pins, programs, self.hairpin.follow)
        self._handle: int | None = None
        """Of the new filter on the private interface."""
        self._attachment: Attachment | None = None
        try:
            self._convert_most()
        except DataplaneError:
            self.release()
            raise

    def attach(self) -> Attachment:
        """Put the new programs in the place of the old ones. Raises DataplaneError, and may be called again."""
        for step in self.steps():
            step()
        if self._attachment is None:
            raise DataplaneError(f"{self._public}: nothing was attached")
        return self._attachment

    def steps(self) -> tuple[Callable[[], object], ...]:
        """What `attach` does, in order. The swap of the XDP program decides which start forwards."""
        return (
            self._stage,
            self._put_addresses,
            self._convert_most,
            self._add_filter,
            self._swap,
            self._convert_rest,
            self._remove_filters,
            self.pins.publish,
            self.pins.drop,
            self._leave_others,
        )

    def serve(self, settings: DataplaneSettings, directory: listeners.Directory) -> None:
        """Change the listeners in place. Raises DataplaneError."""
        self.maps.load_lists(settings)
        self.maps.write_directory(directory)
        self._settings = settings
        if self._attachment:
            with suppress(DataplaneError, HostError, OSError):  # `verify` tries again, and reports it
                own_ports.reserve(settings.listeners, self.pins)
                local_mtu.limit(settings, self.pins)

    def left_behind(self) -> dict[int, NodeIncarnation]:
        """Return the nodes that the earlier programs had and these lack, by number."""
        return {
            number: node
            for number, node in self._born.items()
            if any(node.address) and not self.maps.has_node(number, node.birth)
        }

    def release(self) -> None:
        """Close programs and maps. The kernel keeps those that are attached, pinned or in use elsewhere."""
        self.program.close()
        self.maps.release()
        for each in self._pinned.values():
            each.close()

    def verify(self) -> tuple[str, ...]:
        """Compare maps, programs and pins with what they should be, and repair them. A line for each difference."""
        differences = list(self.maps.verify())
        if self._attachment is not None:
            try:
                differences += self.verify_attached()
                differences += self._put_addresses()
            except (DataplaneError, HostError, OSError) as error:
                differences.append(f"not mended: {error}")
        return tuple(differences)

    def verify_attached(self) -> list[str]:
        """Put back programs and pins that somebody has removed, and return a line for each.

        Raises DataplaneError where there is another XDP program, and HostError for an interface that is gone.
        """
        if interface_index(self._public) != self.indexes[0]:
            raise DataplaneError(f"{self._public} was made anew: it gets new programs")
        repairs = []
        if attach.xdp_program_id(self._public) != program_info(self.program.public_fd).id:
            attach.attach_xdp(self._public, self.program.public_fd, PUBLIC_PROGRAM)
            repairs.append(f"{self._public}: gale's XDP program was not attached")
        if (private := self.program.private_fd) is not None:
            ids = attach.filters(self._private, PRIVATE_PROGRAM)
            if ids != [program_info(private).id]:
                attach.attach_filter(self._private, private, PRIVATE_PROGRAM)
                repairs.append(f"{self._private}: {len(ids)} filters of gale's, and not the one of this start")
        repairs += self.handover.verify() + self.hairpin.put_on() + self.filters.begin()
        if not self.is_pinned():
            self._stage()
            self.pins.publish()
            self.pins.drop()
            repairs.append(f"{self.pins.folder}: other maps than those in use were pinned there")
        return repairs

    def is_pinned(self) -> bool:
        """The maps in use are pinned in the BPF file system."""
        return self.pins.hold(self._pinned)

    # The steps of `attach`

    def _stage(self) -> None:
        self.pins.stage(self._pinned, self.program)

    def _put_addresses(self) -> tuple[str, ...]:
        arp.restrict(self._public, self._private, bool(loopback.wanted(self._settings)), self.pins)
        local_mtu.limit(self._settings, self.pins)
        return loopback.put_on(self._settings, self.pins) + own_ports.reserve(self._settings.listeners, self.pins)

    def _convert_most(self) -> None:
        """Copy flows while the old programs forward, so that little is left to do after the swap.

        Raises DataplaneError if new secrets would break flows: ports of two nodes can meet in one place.
        """
        self._carry_fragments()
        if self._conversions:
            self._drop_unknown_flows(CONVERTED_WITHIN_S)
        for name, conversion in self._conversions.items():
            log.info(
                "converting a table of an earlier version",
                table=name,
                entries=conversion.run(self._lost),
            )
            if self._new_secrets and conversion.broken:
                raise DataplaneError(BUCKET_COLLISION)

    def _add_filter(self) -> None:
        """Before the old filter: the kernel asks that one about packets whose flow the new one does not know."""
        if self.program.private_fd is None:
            return
        if not attach.has_clsact(self._private):
            self.pins.note(_CLSACT, self._private)
        if self._handle is not None:
            attach.remove_filters(self._private, PRIVATE_PROGRAM, only=self._handle)
        self._handle = attach.add_filter(self._private, self.program.private_fd, PRIVATE_PROGRAM)
        self.filters.begin()

    def _swap(self) -> None:
        self.maps.change_now(self._numbered_at)
        try:
            mode = attach.attach_xdp(self._public, self.program.public_fd, PUBLIC_PROGRAM)
        except (DataplaneError, HostError):
            self.handover.end()
            self.filters.end()
            if self._handle is not None:
                attach.remove_filters(self._private, PRIVATE_PROGRAM, only=self._handle)
                self._handle = None
            raise
        if self.hairpin.put_on():
            self.filters.begin()
        if mode == "generic":
            offloads.stop_merging(self._public, self.pins)
        self._attachment = Attachment(
            self._public, mode, self._private if self.program.private_fd is not None else None
        )

    def _carry_fragments(self) -> None:
        if self._fragments:
            copy_fragments(self._fragments, self.program.maps["fragments"])

    def _convert_rest(self) -> None:
        self._carry_fragments()
        self._fragments = None
        if self._conversions:
            for conversion in self._conversions.values():
                conversion.run(self._lost)
            self._drop_unknown_flows(0)
            if broken := set[FlowKey]().union(*(conversion.broken for conversion in self._conversions.values())):
                log.warning("flows found no room in the new tables", flows=len(broken))
            self._conversions = {}

    def _remove_filters(self) -> None:
        """Remove the filters of earlier starts. The private interface may have been another one then."""
        self.filters.settle()
        self.hairpin.settle()
        self.handover.settle()
        interfaces = {self.pins.noted(_FILTER), self._private}
        if self._handle is not None:  # this interface keeps the new filter
            attach.remove_filters(self._private, PRIVATE_PROGRAM, but=self._handle)
            self.pins.note(_FILTER, self._private)
            interfaces.discard(self._private)
        for interface in filter(None, interfaces):
            _remove_filters(self.pins, interface)

    def _leave_others(self) -> None:
        """Take gale's programs off interfaces that an earlier configuration has named as the public one.

        They would go on forwarding by maps that nobody writes to. An interface with a gale-lb of its own keeps its
        programs.
        """
        for interface in attach.interfaces_with(PUBLIC_PROGRAM):
            if interface == self._public or is_far_end(interface) or is_interface_locked(interface):
                continue
            pins = Pins(interface)
            _give_back(pins, interface)
            hairpin.hand_on(pins, self.pins)
            if pins.noted(_CLSACT) == self._private:
                self.pins.note(_CLSACT, self._private)
            for other in filter(None, {pins.noted(_FILTER), pins.noted(_CLSACT)} - {self._private}):
                _remove_filters(pins, other)
            attach.detach_xdp(interface, PUBLIC_PROGRAM)
            offloads.merge_again(pins)
            loopback.take_off(pins)
            arp.restore(pins)
            self._put_addresses()
            _remove_egress_programs(pins, interface)
            pins.remove()
            log.warning("removing programs and maps from an earlier public interface", interface=interface)

    def _drop_unknown_flows(self, seconds: int) -> None:
        """Let the packet path drop packets of unknown flows for this long. 0: it passes them to the kernel again."""
        until = 0
        if seconds:
            until = max(1, (jiffies.now() + seconds * jiffies.per_second()) % (1 << 32))  # 0 means never
        self.program.maps["takeover"].update(0, until)

    def _to_convert(self, old: PreviousInstance | None) -> dict[str, TableMigration]:
        if old is None or self.program.private_fd is None:
            return {}
        changes = None
        if self._new_secrets:
            nodes = {(number, node.birth): node.address6 for number, node in self._born.items() if any(node.address6)}
            changes = fingerprint_changes(nodes, old.secrets, self.program)
        return {
            name: TableMigration(old.maps[name], self.program.maps[name], self.program, changes)
            for name in TABLES
            if name in old.maps and name not in self.adopted
        }


def _loaded(
    settings: DataplaneSettings, adopt: Mapping[str, BpfMap], secrets: Secrets, directory: listeners.Directory
) -> Program:
    begin_s = time.monotonic()
    program = load(
        settings,
        adopt=adopt,
        secrets=secrets,
        modes=directory.modes,
    )
    seconds = round(time.monotonic() - begin_s, 2)
    if program.file is None:
        log.info("packet path compiled and loaded", seconds=seconds)
    else:
        log.info("packet path loaded without compiling", file=str(program.file), seconds=seconds)
    return program


def remove(public: str, private: str) -> None:
    """Remove gale's programs, qdiscs and maps from the interfaces. Raises HostError for an interface that does not
    exist."""
    pins = Pins(public)
    _give_back(pins, public)
    loopback.take_off(pins)
    arp.restore(pins)
    attach.detach_xdp(public, PUBLIC_PROGRAM)
    interface_index(private)
    for interface in filter(None, {private, pins.noted(_FILTER), pins.noted(_CLSACT)}):
        _remove_filters(pins, interface)
    offloads.merge_again(pins)
    _remove_egress_programs(pins, public)
    pins.remove()


def _give_back(pins: Pins, public: str) -> None:
    """Before the private filter is removed, whose qdisc only goes if it has no others."""
    own_ports.reserve((), pins)
    handover.remove(pins, public)
    ExtraFilters(public, pins, {}).settle()
    hairpin.remove(public, pins)
    local_mtu.limit(None, pins)


def _remove_egress_programs(pins: Pins, public: str) -> None:
    """The programs that interfaces need for packets that leave to nodes."""
    handover.remove(pins, public)
    ExtraFilters(public, pins, {}).settle()  # a qdisc that other filters shared
    for interface in egress.programs(pins):
        egress.take_off(pins, interface)


def _remove_filters(pins: Pins, interface: str) -> None:
    """Remove gale's filters, and the qdisc if it came with them."""
    with suppress(HostError):  # the interface is gone, and its filters with it
        attach.remove_filters(interface, PRIVATE_PROGRAM)
        if pins.noted(_CLSACT) == interface:
            attach.remove_clsact(interface)
    for note in (_CLSACT, _FILTER):
        if pins.noted(note) == interface:
            pins.forget(note)


def _listeners_in_use(tables: list[BpfMap]) -> set[int]:
    """The numbers of listeners in flow entries. Ended flows count too: a packet may still match one."""
    numbers: set[int] = set()
    for table in tables:
        column = table.mapped().column("listener")
        for begin in range(0, len(column), _SLICE):  # in slices, so that other threads get their turns
            numbers.update(column[begin : begin + _SLICE].tolist())
    return numbers
