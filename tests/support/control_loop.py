"""Connects a controller with its parts as gale/lb/load_balancer.py does, on whatever log and data plane a test has."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

from gale.contracts import Clock, Consensus, Dataplane
from gale.core.changes.validation import Reserved
from gale.core.health.checks.data_paths import OwnSources
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Announce
from gale.lb.api.operations import Operations
from gale.lb.changes.configuration import Configurator
from gale.lb.checks.heartbeats import HeartbeatReceiver
from gale.lb.checks.node_checks import NodeChecks
from gale.lb.checks.prober import Probe
from gale.lb.cluster.admissions import Admissions
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.floating.local_addresses import LocalAddresses
from gale.lb.floating.reach_exchange import ReachExchange
from gale.lb.loop.controller import Controller
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import ProgrammedState, Reconciler
from gale.lb.loop.scheduler import StepScheduler
from gale.lb.loop.state_in_force import StateInForce
from gale.lb.status.statistics import Statistics
from gale.runtime.conditions import ConditionTracker


class ControlLoop(Controller):
    """A ControlLoop is a real controller whose parts are public. It creates features, but the test has to add them."""

    def __init__(
        self,
        me: Announce,
        consensus: Consensus,
        dataplane: Dataplane,
        clock: Clock,
        resumes: bool = False,
        verdicts: Any = None,
        open_beacon_socket: Callable[[], Any] = Mock,
    ) -> None:
        self.address, self.dataplane, self.clock = me.load_balancer, dataplane, clock
        self.scheduler = scheduler = StepScheduler(clock)
        self.addresses = LocalAddresses(me.shared.floating, clock)
        self.exchange = ReachExchange(self.address, consensus.leases, clock, open_beacon_socket)
        served, peers = self.addresses.leases, self.exchange.peers
        self.in_force = StateInForce(self.address, consensus, dataplane, clock, scheduler.wake, verdicts, served, peers)
        self.local = LocalLoadBalancer(me, consensus, self.in_force, clock, scheduler.wake)
        self.health = HealthTracker(self.address, self.local.policy())
        self.health.with_connections = lambda *_: None  # Without `node_checks`, nothing would report a live machine.
        self.conditions, self.programmed = ConditionTracker(), ProgrammedState()
        self.new_reconciler()
        super().__init__(self.local, scheduler, dataplane, self.health, self.conditions, self.reconciler, resumes)
        self.heartbeats = HeartbeatReceiver(self.local, scheduler, self.health, self.reconciler)

    def new_reconciler(self, **options: Any) -> None:
        """Replace the reconciler by one that consults a feature. Call this before the first step."""
        parts = self.dataplane, self.health, self.clock, self.conditions, self.scheduler.wake
        self.reconciler = self._reconciler = Reconciler(*parts, self.address, self.programmed, **options)

    @property
    def state(self) -> ClusterState:
        return self.local.state

    @property
    def me(self) -> Announce:
        return self.local.me

    def configurator(self, **options: Any) -> Configurator:
        return Configurator(self.local, self.conditions, Reserved(), **options)

    def node_checks(self, sources: Callable[[], OwnSources], probe: Probe) -> NodeChecks:
        vars(self.health).pop("with_connections", None)
        return NodeChecks(self.local, self.scheduler, self.dataplane, self.health, self.conditions, sources, probe)

    def floating_addresses(self, **options: Any) -> FloatingAddresses:
        parts = self.local, self.scheduler, self.dataplane, self.health, self.reconciler, self.conditions
        return FloatingAddresses(*parts, self.addresses, **options)

    def admissions(self) -> Admissions:
        return Admissions(self.local, str, lambda: False)

    def statistics(self) -> Statistics:
        return Statistics(self.clock, self.dataplane, self.health, self.programmed, self.local_status)

    def operations(self, floating: FloatingAddresses | None = None) -> Operations:
        parts = self.local, self.dataplane, self.health, self.reconciler, self.local_status
        return Operations(*parts, floating or self.floating_addresses(), self.statistics())
