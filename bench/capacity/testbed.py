"""Builds the lab in which the contestants take turns."""

from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

from bench.capacity import cores
from bench.capacity.cases import GALE, Case
from bench.capacity.cluster import MACHINES, Gale
from bench.capacity.contestant import Contestant
from bench.capacity.cores import Priority
from bench.capacity.machines import build_carousel, route_to_clients
from bench.capacity.reflector import Activity, Reflector, Side
from bench.capacity.rivals import RIVALS
from bench.clusters import RECOMMENDED, GaleCluster, code_of
from bench.forwarder_lab import on_load_core
from e2e.comparison.hosts import stopped_lab
from gale_lab.cluster import Lab

SERVERS = 10
OPTIONS = replace(
    RECOMMENDED,
    load_balancers=MACHINES + len(RIVALS),
    members=MACHINES,
    nodes=SERVERS,
    modes=("l4", "l2", "l3"),
    ipv6=True,
    udp=True,
)


@dataclass(frozen=True, slots=True)
class Testbed:
    """A Testbed is a running lab with its reflector, and with the contestants by name."""

    lab: Lab
    reflector: Reflector
    contestants: dict[str, Contestant]

    @contextmanager
    def serving(self, contestant: Contestant, case: Case, activity: Activity) -> Iterator[None]:
        """Give the test's core to a contestant, and let the reflector send to it. `activity` is the main one."""
        machine, is_preparing = contestant.machine, activity is Activity.OPEN and case.activity is not Activity.OPEN
        is_fast = contestant.sends_xdp_frames(Side.SERVER) and activity not in (Activity.OPEN, Activity.CONNECT)
        own_priority = Priority.BUSY_REFLECTOR if is_preparing else Priority.BENCHMARK  # Shuffling flows takes long.
        machine.take_test_core(Priority.BUSY_REFLECTOR if is_fast or is_preparing else Priority.REFLECTOR, case.poll_ns)
        self.reflector.aim(contestant.route(case))
        try:
            with cores.real_time(own_priority), self.reflector.running(self.lab.topology.switch_namespace):
                yield
        finally:
            machine.leave_test_core()


@contextmanager
def built_testbed(prefix: str, names: Collection[str], hook: str = "xdp", source: str = "") -> Iterator[Testbed]:
    """Start the named contestants. `source` is another checkout or revision for gale's daemons."""
    reflector = Reflector()
    with ExitStack() as stack:
        stack.enter_context(on_load_core())
        tree = stack.enter_context(code_of(source)) if source else None
        lab = stack.enter_context(stopped_lab(prefix, replace(OPTIONS, hook=hook)))
        topology = lab.topology
        for instance in topology.lbs:
            route_to_clients(topology, instance)
        build_carousel(topology.switch_namespace, reflector)
        contestants: dict[str, Contestant] = {GALE: Gale(GaleCluster(lab, tree), reflector)} if GALE in names else {}
        for (name, rival), instance in zip(RIVALS.items(), topology.lbs[MACHINES:], strict=True):
            if name in names:
                contestants[name] = rival(lab, instance, reflector)
        yield Testbed(lab, reflector, contestants)
