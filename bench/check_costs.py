"""Measures what the nodes' checks cost real gale-lb processes in a lab.

The cases are the removal of a silent node, and ten thousand nodes.
"""

import resource
import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from bench.consensus_costs import Figures, spread
from bench.kernel_maps import NodeTable
from bench.large_lab import SimulatedNodes, large_lab, let_nodes_join, pid_of
from bench.node_simulator import address_of, name_of
from gale.core.config.shared_config import HealthPolicy
from gale.errors import LabError
from gale_lab.options import LabOptions
from tests.support.helpers import process_usage
from tests.support.waiting import until

REMOVALS = {True: 2, False: 10}  # The key is `quick`.
MANY = {True: 100, False: 10_000}
SETTLE_S = 3.0
USAGE_S = {True: 3.0, False: 7.0}
TIMEOUT_S = HealthPolicy().checks_timeout_ms // 1_000  # This is the default.
MANY_CASE = "many nodes into one"
WITHIN_S = 120.0
POLL_S = 0.0005


def removal(disk: Path, quick: bool) -> Figures:
    """Measure the time from a node's last check until none of three load balancers has it in its BPF map."""
    count = REMOVALS[quick]
    options = LabOptions(nodes=1, checks_timeout="1s")
    with large_lab(options, disk) as lab, SimulatedNodes(lab, lab.topology.lbs, count, 1 / 3) as simulator:
        simulator.wait_routing(WITHIN_S)
        time.sleep(1.0)
        with ExitStack() as stack:
            kernels = [stack.enter_context(closing(NodeTable(pid_of(lab, lb.name)))) for lb in lab.topology.lbs]
            return spread([removal_ms(simulator, kernels, number) for number in range(1, count + 1)])


def removal_ms(simulator: SimulatedNodes, kernels: list[NodeTable], number: int) -> float:
    """Silence a node, and return the milliseconds until it is out of all BPF maps."""
    address = address_of(number)
    entries = {kernel: kernel.number(address, most=200) for kernel in kernels}
    if None in entries.values():
        raise LabError(f"{address} is not in every kernel's table")
    last_s = simulator.silence(name_of(number))

    def missing() -> str | None:
        is_there = any(kernel.address(entry) == address for kernel, entry in entries.items())
        return f"{address} is still there" if is_there else None

    until(missing, within_s=10, pause_s=POLL_S)
    return 1000 * (time.monotonic() - last_s)


def many(disk: Path, quick: bool) -> Figures:
    """Measure one load balancer whose many nodes send their checks at the default rate.

    gale-lb allows nodes only half of its limit of open files, so there may be a few less than MANY.
    """
    nodes = min(MANY[quick], open_files() // 2 - 10)
    options = LabOptions(nodes=1, checks_timeout=f"{TIMEOUT_S}s")
    with large_lab(options, disk) as lab, SimulatedNodes(lab, lab.topology.lbs[:1], nodes, TIMEOUT_S / 3) as simulator:
        load = load_of([simulator], [pid_of(lab, "lb-0")], quick)
    return {
        "nodes": nodes,
        "checks_timeout_s": TIMEOUT_S,
        "not_routing": load.not_routing,
        "checks_per_s": load.checks_per_s,
        "cores": load.cores[0],
        "resident_mb": load.resident_mb[0],
    }


class Load(NamedTuple):
    """A Load is what the nodes' checks cost. The rate is per load balancer, and the lists have an entry for each."""

    not_routing: int
    checks_per_s: float
    cores: list[float]
    resident_mb: list[float]


def load_of(simulators: Sequence[SimulatedNodes], pids: Sequence[int], quick: bool) -> Load:
    """Let the nodes join, and then measure the processes that get their checks."""
    let_nodes_join(simulators, WITHIN_S)
    time.sleep(SETTLE_S)
    since = [len(simulator.lines) for simulator in simulators]
    before = [process_usage(pid) for pid in pids]
    time.sleep(USAGE_S[quick])
    after = [process_usage(pid) for pid in pids]
    # An overloaded simulator may not have printed anything in the meantime.
    lines = [simulator.lines[first:] or [{"checks": 0}] for simulator, first in zip(simulators, since, strict=True)]
    return Load(
        sum(simulator.not_routing() for simulator in simulators),
        sum(statistics.fmean(line["checks"] for line in own) for own in lines) / len(pids),
        [(now.cpu_s - then.cpu_s) / (now.at_s - then.at_s) for then, now in zip(before, after, strict=True)],
        [sample.resident / 1e6 for sample in after],
    )


def open_files() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[1]
