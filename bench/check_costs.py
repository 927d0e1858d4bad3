"""Measures what the nodes' checks cost real gale-lb processes in a lab.

The cases are the removal of a silent node, the growth of the log in a quiet cluster, and ten thousand nodes.
"""

import resource
import statistics
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.consensus_costs import Figures, spread
from bench.kernel_maps import NodeTable
from bench.large_lab import NODE_PORT, SimulatedNodes, Usage, large_lab, let_nodes_join, pid_of, usage, wait
from bench.node_simulator import address_of, name_of
from gale.core.config.shared_config import HealthPolicy
from gale.errors import LabError
from gale_lab import processes, view
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import Instance

REMOVALS = {True: 2, False: 10}  # The key is `quick`.
QUIET_NODES = {True: 50, False: 1_000}
QUIET_S = {True: 2.0, False: 10.0}
MANY = {True: 100, False: 10_000}
SETTLE_S = 3.0
USAGE_S = {True: 3.0, False: 7.0}
TIMEOUT_S = HealthPolicy().checks_timeout_ms // 1_000  # This is the default.
CHECK_S = TIMEOUT_S / 3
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
        with tables(lab) as kernels:
            return spread([removals_ms(simulator, kernels, [number])[0] for number in range(1, count + 1)])


def removals_ms(
    simulator: SimulatedNodes, kernels: list[NodeTable], numbers: Iterable[int], most: int = 200, within_s: float = 10
) -> list[float]:
    """Silence these nodes in quick succession, and return the milliseconds until each is out of all BPF maps.

    `most` is the highest number that a node of the cluster can have.
    """
    own = {number: [kernel.number(address_of(number), most) for kernel in kernels] for number in numbers}
    if unknown := [address_of(number) for number, entries in own.items() if None in entries]:
        raise LabError(f"{', '.join(unknown)}: not in every kernel's table")
    last_s = {number: simulator.silence(name_of(number)) for number in own}
    took: dict[int, float] = {}

    def missing() -> str | None:
        for number in own.keys() - took.keys():
            entries = zip(kernels, own[number], strict=True)
            if not any(kernel.address(entry or 0) == address_of(number) for kernel, entry in entries):
                took[number] = 1000 * (time.monotonic() - last_s[number])
        left = own.keys() - took.keys()
        return f"still there: {', '.join(map(address_of, left))}" if left else None

    wait(missing, within_s, pause_s=POLL_S)
    return [took[number] for number in own]


@contextmanager
def tables(lab: Lab) -> Iterator[list[NodeTable]]:
    """Open the BPF map of nodes of every load balancer."""
    opened = [NodeTable(pid_of(lab, lb.name)) for lb in lab.topology.lbs]
    try:
        yield opened
    finally:
        for table in opened:
            table.close()


def quiet_log(disk: Path, quick: bool) -> Figures:
    """Count the log entries that a cluster writes while a thousand nodes send checks and nothing changes."""
    options = LabOptions(nodes=1, checks_timeout=f"{TIMEOUT_S}s")
    with (
        large_lab(options, disk) as lab,
        SimulatedNodes(lab, lab.topology.lbs, QUIET_NODES[quick], CHECK_S) as simulator,
    ):
        simulator.wait_routing(WITHIN_S)
        time.sleep(SETTLE_S)
        before = applied(lab)
        time.sleep(QUIET_S[quick])
        grown = applied(lab) - before
        return {
            "nodes": QUIET_NODES[quick],
            "seconds": QUIET_S[quick],
            "commands_per_minute": 60 * grown / QUIET_S[quick],
        }


def applied(lab: Lab) -> int:
    """Wait until all load balancers have applied the log equally far, and return that index."""
    with lab.watch() as watch:
        servers = lab.topology.api_servers
        wait(lambda: view.missing_for_agreement(watch.latest, servers, "applied_index"), 10)
        entry = view.own_entry(watch.latest[servers[0]])
        assert entry is not None
        return int(entry["applied_index"])


def many(disk: Path, quick: bool) -> Figures:
    """Measure one load balancer whose many nodes send their checks at the default rate.

    The same nodes then send their checks to a bare gRPC server (bare_daemon.py), whose costs are the floor.

    gale-lb allows nodes only half of its limit of open files, so there may be a few less than MANY.
    """
    nodes = min(MANY[quick], resource.getrlimit(resource.RLIMIT_NOFILE)[1] // 2 - 10)
    options = LabOptions(nodes=1, checks_timeout=f"{TIMEOUT_S}s")
    with large_lab(options, disk) as lab:
        first = lab.topology.lbs[0]
        load = _serve_nodes(lab, pid_of(lab, first.name), nodes, quick)
        for lb in lab.topology.lbs:
            lab.kill(lb.name)
        bare = _serve_nodes(lab, start_bare_daemon(lab, first).pid, nodes, quick)
    floor = {f"floor_{figure}": bare[figure] for figure in ("not_routing", "check_us", "resident_mb")}
    return {"nodes": nodes, "checks_timeout_s": TIMEOUT_S, **load, **floor}


def start_bare_daemon(lab: Lab, machine: Instance, *arguments: str) -> processes.Process:
    """Start bare_daemon.py in the place of a load balancer that is not running."""
    program = [sys.executable, "-P", str(Path(__file__).with_name("bare_daemon.py"))]
    command = [*program, "--listen", f"{machine.private}:{NODE_PORT}", *arguments]
    return processes.spawn(machine.namespace, command, lab.store.log(machine.name))


def _serve_nodes(lab: Lab, pid: int, nodes: int, quick: bool) -> Figures:
    """Send the checks of simulated nodes to the first load balancer's address, and measure the process there."""
    with SimulatedNodes(lab, lab.topology.lbs[:1], nodes, CHECK_S) as simulator:
        let_nodes_join([simulator], WITHIN_S)
        time.sleep(SETTLE_S)
        load = _measure_load(simulator, USAGE_S[quick], [pid])
        return {"not_routing": simulator.not_routing(), **load}


def _measure_load(simulator: SimulatedNodes, seconds: float, pids: list[int]) -> Figures:
    """Measure the processes that get the checks: their mean CPU use, peak memory and reply times."""
    before = [usage(pid) for pid in pids]
    since = len(simulator.lines)
    time.sleep(seconds)
    after = [usage(pid) for pid in pids]
    wait(lambda: None if simulator.lines[since:] else "the node simulator prints nothing", WITHIN_S, pause_s=0.1)
    lines = simulator.lines[since:]
    checks_per_s = sum(line["checks"] for line in lines) / len(lines) / len(pids)
    cores = statistics.mean(map(cores_between, before, after))
    return {
        "checks_per_s": checks_per_s,
        "replies_per_s": sum(line["replies"] for line in lines) / len(lines) / len(pids),
        "cores": cores,
        "check_us": 1e6 * cores / max(checks_per_s, 1),
        "resident_mb": max(sample.resident_mb for sample in after),
        "reply_p50_ms": statistics.median(line["reply_p50_ms"] for line in lines),
        "reply_p99_ms": statistics.median(line["reply_p99_ms"] for line in lines),
        "reply_most_ms": max(line["reply_most_ms"] for line in lines),
        "lost": sum(line["lost"] for line in lines),
    }


def cores_between(before: Usage, after: Usage) -> float:
    return (after.cpu_s - before.cpu_s) / (after.at_s - before.at_s)
