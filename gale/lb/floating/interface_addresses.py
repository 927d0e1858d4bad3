"""Notices floating addresses that another program, usually keepalived, has put on an interface of this machine.

core/floating/ranking.py then keeps them here. Both programs thus answer from the same machine, and either can be
stopped without a gap.
"""

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.state.cluster_state import ClusterState
from gale.core.text.listing import join_some
from gale.lb.floating.reach_monitor import ReachMonitor
from gale.lb.loop.feature import Feature
from gale.linux.netlink.events import Freshness
from gale.linux.netlink.interfaces import answered_addresses

ON_INTERFACE = Condition("address on interface")


class InterfaceAddresses(Feature):
    """This feature reports such addresses to the operator and to the other load balancers."""

    name = "interface addresses"

    def __init__(self, clock: Clock, monitor: ReachMonitor) -> None:
        super().__init__(clock)
        self._monitor = monitor
        self._freshness = Freshness(only_interfaces=True)
        self._floating: object = ()

    def step(self, state: ClusterState) -> None:
        floating = state.shared.floating
        if floating is self._floating and not (floating and self._freshness.has_expired):
            return
        with self._freshness.renewing():
            self._floating, present = floating, answered_addresses()
        found = {
            number: f"{present[ip]} has the floating address {ip}"
            for number, address in enumerate(floating)
            for ip in (*address.source, *address.public)
            if ip in present and not address.routed
        }
        self._monitor.publish(on_interface=tuple(found))
        message = join_some(list(found.values())) if found else ""
        self._conditions.report(ON_INTERFACE.because(message, "keepalived may still be running"))

    def close(self) -> None:
        super().close()
        self._freshness.close()
