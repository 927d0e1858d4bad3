"""Runs some workloads side by side through one product."""

import time
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.clusters import code_of
from bench.sustained import foreign
from bench.sustained.outcomes import MOVE, POWER_CUT, STEADY, Run, by_phase
from bench.sustained.rivals import RIVALS
from bench.sustained.testbed import Testbed, built_testbed, compile_generators
from bench.sustained.watched_cluster import WatchedCluster
from bench.sustained.workloads import LASTING_INTERVAL_S, SLOW_S, TIMEOUT_S, Workload
from gale.errors import LabError
from gale_lab import netns, processes
from tests.support.released import COMMITS

CLUSTER_SIZES = {"pair": 2, "three": 3}
AFTER_EVENT_S = LASTING_INTERVAL_S + 10
SETTLING_S = 3
POLL_S = 5


@dataclass(frozen=True)
class Plan:
    """A Plan describes one run. The last three fields concern only gale, and an empty `release` means this tree."""

    product: str
    workloads: Mapping[str, Workload]
    seconds: int
    events: bool = False
    release: str = ""
    flows: int = 0


def measure(plan: Plan) -> Run:
    with ExitStack() as stack:
        testbed = stack.enter_context(built_testbed(CLUSTER_SIZES.get(plan.product, 1), plan.workloads))
        if plan.product in RIVALS:
            RIVALS[plan.product](testbed)
            return apply_load(plan, testbed)
        release = stack.enter_context(code_of(COMMITS[plan.release])) if plan.release else None
        cluster = WatchedCluster(testbed, plan.flows, release)
        cluster.start_all()
        cluster.await_redundancy()
        return apply_load(plan, testbed, cluster) | {
            "release": plan.release,
            "flows": plan.flows,
            "problems": list(cluster.problems.values()),
            "unplanned_moves_s": cluster.unplanned_moves_s,
        }


def apply_load(plan: Plan, testbed: Testbed, cluster: WatchedCluster | None = None) -> Run:
    """Run the steady phase and then the events, without a pause in the load."""
    events = {MOVE: cluster.move_away, POWER_CUT: cluster.cut_power} if cluster and plan.events else {}
    steady_s = plan.seconds + (SLOW_S + 1 if events else 0)  # An event's phase begins with the slow answers before it.
    ends_s = {phase: steady_s + number * AFTER_EVENT_S for number, phase in enumerate((STEADY, *events))}
    foreign_by_s: dict[str, Counter[int]] = {service.address: Counter() for service in testbed.services}
    events_s, counters = {}, {}
    overflows = testbed.overflows()
    with (
        TemporaryDirectory() as folder,
        netns.inside(testbed.topology.client.namespace, foreign.open_capture) as capture,
    ):
        compile_generators(Path(folder))
        if cluster:
            cluster.new_counts()
        start_s = time.monotonic() + SETTLING_S

        def watch_until(end_s: float) -> None:
            while (left_s := start_s + end_s - time.monotonic()) > 0:
                time.sleep(min(left_s, POLL_S))
                at_s = round(time.monotonic() - start_s)
                for address in foreign.senders(capture):
                    foreign_by_s[address][at_s] += 1
                if cluster:
                    cluster.observe(at_s)

        total_s = max(ends_s.values())
        generators = [testbed.start_load(service, Path(folder), start_s, total_s) for service in testbed.services]
        for phase, end_s in ends_s.items():
            if phase in events:
                events_s[phase] = round(time.monotonic() - start_s, 2)
                events[phase]()
            watch_until(end_s + (TIMEOUT_S if end_s == total_s else 0))
            if cluster:
                counters[phase] = cluster.new_counts()
        processes.wait_gone(generators, within_s=30)
    workloads = {
        service.name: {
            "rate": service.workload.rate,
            "foreign_by_s": foreign_by_s[service.address],
            "phases": by_phase(tally_of(testbed, service.name), events_s),
        }
        for service in testbed.services
    }
    return {
        "product": plan.product,
        "seconds": plan.seconds,
        "events_s": events_s,
        "workloads": workloads,
        "counters": counters,
        "overflows": testbed.overflows() - overflows,
    }


def tally_of(testbed: Testbed, name: str) -> str:
    text = testbed.lab.store.log(name).read_text()
    if not text.startswith("0.0 "):
        raise LabError(f"the generator of {name} has failed: {text.strip() or 'it printed nothing'}")
    return text
