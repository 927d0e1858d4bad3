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

from gale.dataplane import directory_map, listeners
from gale.dataplane.flows.migration import FlowKey, TableMigration, copy_fragments, fingerprint_changes
from gale.dataplane.flows.sources import write_sources
from gale.dataplane.flows.table import forget
from gale.dataplane.hairpin.pair import is_far_end
from gale.dataplane.host.setup import HostSetup
from gale.dataplane.interface_lock import is_interface_locked
from gale.dataplane.maps import Maps, NodeIncarnation, read_nodes
from gale.dataplane.programs.pins import REUSED_MAPS, Pins, PreviousInstance
from gale.dataplane.programs.program import PUBLIC_PROGRAM, Program, Secrets, load
from gale.dataplane.settings import DataplaneSettings
from gale.dataplane.slot_tables import read_slot_tables
from gale.errors import DataplaneError, HostError
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import attach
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


class HotRestart:
    """One start of the data plane. The constructor loads programs and maps, and changes nothing that forwards."""

    def __init__(self, settings: DataplaneSettings) -> None:
        """Raises HostError or DataplaneError."""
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
        self.nodes_must_prepare = bool(directory.node_requirements() - before.node_requirements())
        """Nodes must take new service addresses (l2, l3) before packets for these are sent to them."""
        self.awaits_nodes = directory.awaits_nodes(before)
        self._born = read_nodes(old_maps["nodes"]) if "nodes" in old_maps else {}
        known = {entry.service for entry in before.entries.values() if entry.served}
        direct = {name: at for name, at in directory.numbers.items() if at in known and name in directory.dsr_services}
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
        self._host = HostSetup(settings, self.program, self.pins)
        self.hairpin = self._host.hairpin
        self.filters = self._host.filters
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
            self._host.prepare,
            self._convert_most,
            self.filters.attach,
            self._swap,
            self._convert_rest,
            self._remove_previous,
            self.pins.publish,
            self.pins.drop,
            self._leave_other_interfaces,
        )

    def serve(self, settings: DataplaneSettings, directory: listeners.Directory) -> None:
        """Change the listeners in place. Raises DataplaneError."""
        self.maps.load_lists(settings)
        self.maps.write_directory(directory)
        self._host.settings = settings
        if self._attachment:
            with suppress(DataplaneError, HostError, OSError):  # `verify` tries again, and reports it
                self._host.update_listeners()

    def left_behind(self) -> dict[int, NodeIncarnation]:
        """Return the nodes that the earlier programs had and these lack, by number."""
        return {
            number: node
            for number, node in self._born.items()
            if any(node.address) and not self.maps.has_node(number, node.generation)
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
                differences += self.repair_attachment()
                differences += self._host.reconcile()
            except (DataplaneError, HostError, OSError) as error:
                differences.append(f"not mended: {error}")
        return tuple(differences)

    def repair_attachment(self) -> list[str]:
        """Put back programs and pins that somebody has removed, and return a line for each.

        Raises DataplaneError where there is another XDP program, and HostError for an interface that is gone.
        """
        if interface_index(self._public) != self.indexes[0]:
            raise DataplaneError(f"{self._public} was made anew: it gets new programs")
        repairs = []
        if attach.xdp_program_id(self._public) != program_info(self.program.public_fd).id:
            attach.attach_xdp(self._public, self.program.public_fd, PUBLIC_PROGRAM)
            repairs.append(f"{self._public}: gale's XDP program was not attached")
        if self.program.private_fd is not None:
            interface_index(self._private)  # This raises HostError if the interface is gone.
        repairs += self.hairpin.attach() + self.filters.repair()
        if not self.is_pinned():
            self._stage()
            self.pins.publish()
            self.pins.drop()
            repairs.append(f"{self.pins.folder}: other maps than those in use were pinned there")
        return repairs

    def is_pinned(self) -> bool:
        """The maps in use are pinned in the BPF file system."""
        return self.pins.are_pinned(self._pinned)

    # The steps of `attach`

    def _stage(self) -> None:
        self.pins.stage(self._pinned, self.program)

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

    def _swap(self) -> None:
        self.maps.date_changes_to_now(self._numbered_at)
        try:
            mode = attach.attach_xdp(self._public, self.program.public_fd, PUBLIC_PROGRAM)
        except (DataplaneError, HostError):
            self.filters.withdraw()
            raise
        if self.hairpin.attach():
            self.filters.attach()
        if mode == "generic":
            self._host.disable_receive_offloads()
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

    def _remove_previous(self) -> None:
        """Remove the filters of the previous programs, and revert the changes to the host that only they needed."""
        self.filters.remove_unused()
        self.hairpin.remove_if_unused()
        self._host.reconcile()

    def _leave_other_interfaces(self) -> None:
        """Detach gale's programs from interfaces that a previous configuration used as the public one.

        They would go on forwarding by maps that nobody updates. An interface that has a running gale-lb of its own
        keeps its programs.
        """
        for interface in attach.interfaces_with(PUBLIC_PROGRAM):
            if interface == self._public or is_far_end(interface) or is_interface_locked(interface):
                continue
            self._host.absorb(interface)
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
            nodes = {
                (number, node.generation): node.address6 for number, node in self._born.items() if any(node.address6)
            }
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


def _listeners_in_use(tables: list[BpfMap]) -> set[int]:
    """The numbers of listeners in flow entries. Ended flows count too: a packet may still match one."""
    numbers: set[int] = set()
    for table in tables:
        column = table.mapped().column("listener")
        for begin in range(0, len(column), _SLICE):  # in slices, so that other threads get their turns
            numbers.update(column[begin : begin + _SLICE].tolist())
    return numbers
