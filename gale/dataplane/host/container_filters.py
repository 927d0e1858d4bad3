"""Keeps gale's TC filter attached to the interfaces of containers, ahead of BPF programs that could take its packets.

These interfaces can be many, and they come and go in bursts. While the kernel deletes one, every netlink request waits
for tens of milliseconds. A round therefore visits the interfaces one at a time, and pauses often. Otherwise the event
loop could not renew the leases of floating addresses in time.
"""

from pathlib import Path

import structlog

from gale.core.machine.filter_order import Obstacle
from gale.core.steps import Steps
from gale.dataplane.hairpin.hairpin import Hairpin
from gale.dataplane.host.filter_order import FilterOrder, OwnFilter
from gale.dataplane.host.filters import TcFilters, describe_repair
from gale.errors import HostError
from gale.linux.host.reconcile import HostState
from gale.runtime.runner import run_slice

log = structlog.get_logger()

SLICE_S = 0.04


class ContainerFilters:
    """ContainerFilters checks and repairs those filters. AttachmentMonitor drives it."""

    def __init__(self, filters: TcFilters, hairpin: Hairpin, pin_folder: Path) -> None:
        self._filters = filters
        self._hairpin = hairpin
        self._pin_folder = pin_folder
        self._served = hairpin.container_interfaces
        self._orders: dict[str, FilterOrder] = {}
        self._round: Steps[None] | None = None
        self._repairs: list[str] = []
        self._is_due = False

    @property
    def obstacles(self) -> list[Obstacle]:
        """Return the foreign programs that still run before gale's filter."""
        return [obstacle for order in self._orders.values() for obstacle in order.obstacles]

    def request_check(self) -> None:
        """Check all filters in the next round. Other rounds only look whether a TCX program has come or gone."""
        self._is_due = True

    def advance(self) -> list[str]:
        """Continue the round for SLICE_S, and return a line for each repair."""
        steps, self._round = self._round or self._visit_all(), None
        if not run_slice(steps, SLICE_S).finished:
            self._round = steps
        repairs, self._repairs = self._repairs, []
        return repairs

    def _visit_all(self) -> Steps[None]:
        is_due, self._is_due = self._is_due, False
        interfaces, host = self._hairpin.container_interfaces, self._filters.read_host()
        new = {name for name, _ in interfaces.items() - self._served.items()}
        self._orders = {name: self._orders.get(name) or FilterOrder(self._pin_folder) for name in interfaces}
        for name in sorted(interfaces, key=lambda name: name not in new):
            order = self._orders[name]
            try:
                if is_due or order.is_moving or order.has_changed():
                    self._visit(name, host, is_new=name in new)
            except (HostError, OSError) as error:
                self._filters.note_failure(name, error)
            yield
        if is_due:
            self._served = interfaces
            if new:
                log.info("serving the containers on new interfaces", interfaces=",".join(sorted(new)))

    def _visit(self, name: str, host: HostState, is_new: bool) -> None:
        if name not in self._hairpin.container_interfaces:  # It has left since the round began.
            return
        wanted = self._filters.container_filter(name)
        if self._filters.attach_to_container(wanted, host) and not is_new:
            self._repairs.append(describe_repair(wanted))
        self._repairs += self._orders[name].restore([OwnFilter.of(wanted)])
