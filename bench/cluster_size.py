"""Measures what a connection in mode l4 costs each of two, three and five load balancers behind a router.

The lab's client is the router, and spreads its connections over all load balancers. Each connection sends a request
once a second. For the rehash, the router's next hops change their order, which moves most connections. The figures are
means over the machines. All but the CPU times are counts, which other work on the machine hardly changes.
"""

import mmap
import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import click

from bench.clusters import WITHIN_S
from bench.figures import report
from bench.idle import activity
from bench.kernel_maps import map_of
from gale.config.lb import Forwarding
from gale.dataplane.programs.program import FLOW_ENTRIES_PER_FLOW
from gale.errors import LabError
from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support.clients import FlowFeed, keep_flows
from tests.support.floating import wait_for_standbys
from tests.support.labs import lab_prefix, lenient_lab
from tests.support.waiting import until

SIZES = {True: (3,), False: (2, 3, 5)}  # The key is `quick`.
CONNECTIONS = {True: 300, False: 2_000}
MEASURED_S = {True: 3.0, False: 10.0}
SETTLE_S = 3.0
FLOW_BYTES, FLAGS_AT, USED = 32, 29, 1  # These describe struct flow in bpf/abi.h.
METRICS = {
    "records": r"gale_flows_heard_total",
    "messages": r'gale_packets_total\{.*verdict="flow_mirrored".*\}',
    "packets": r'gale_packets_total\{.*verdict="forwarded".*\}',
}


def route(lab: Lab, turn: int) -> None:
    """Spread the client's connections over all load balancers once they announce. `turn` rotates the next hops."""
    lbs, address = lab.topology.lbs, lab.topology.endpoints[0].partition(":")[0]
    queries = [lab.command(lb.name, ["ip", "address", "show", "lo", "to", address]) for lb in lbs]
    until(lambda: None if all(map(processes.run_command, queries)) else "every announcement", WITHIN_S, pause_s=0.5)
    hops = [word for lb in (*lbs[turn:], *lbs[:turn]) for word in ("nexthop", "via", lb.public)]
    processes.run_command(lab.command("client", ["sysctl", "net.ipv4.fib_multipath_hash_policy=1"]))
    processes.run_command(lab.command("client", ["ip", "route", "replace", address, *hops]))


def totals(lab: Lab) -> Counter[str]:
    """Return the sum of each of METRICS over all load balancers."""
    sums = Counter[str]()
    for lb in lab.topology.lbs:
        text = processes.run_command(lab.command(lb.name, ["curl", "--silent", "--fail", "127.0.0.1:5556/metrics"]))
        for name, pattern in METRICS.items():
            sums[name] += sum(round(float(value)) for value in re.findall(rf"^{pattern} (\S+)$", text, re.MULTILINE))
    return sums


def table_entries(pid: int) -> int:
    """Count the flows in a gale-lb's table. gale-ctl would leave out the copies of other machines' flows."""
    descriptor, size = map_of(pid, b"flows"), FLOW_BYTES * FLOW_ENTRIES_PER_FLOW * Forwarding().flows
    try:
        with mmap.mmap(descriptor, size, prot=mmap.PROT_READ) as table:
            return sum(flags & USED for flags in table[FLAGS_AT::FLOW_BYTES])
    finally:
        os.close(descriptor)


def daemon_load(lab: Lab, seconds: float) -> float:
    """Return the mean share of a core that gale-lb takes during this time, in percent."""
    pids = [lab.running(lb.name)["lb"].pid for lb in lab.topology.lbs]
    before_s = sum(activity(pid).cpu_s for pid in pids)
    time.sleep(seconds)
    return 100 * (sum(activity(pid).cpu_s for pid in pids) - before_s) / seconds / len(pids)


def after_a_round(lab: Lab, flows: FlowFeed) -> tuple[int, Counter[str]]:
    """Wait until a round of requests has ended, and return the number of rounds with the totals."""
    rounds = len(flows.rounds)
    until(lambda: None if len(flows.rounds) > rounds else "a round of requests", WITHIN_S, pause_s=0.01)
    return len(flows.rounds), totals(lab)


def busy(lab: Lab, flows: FlowFeed, quick: bool) -> dict[str, float]:
    """Return each machine's counts for one request, and its daemon's load."""
    first, before = after_a_round(lab, flows)
    load = daemon_load(lab, MEASURED_S[quick])
    last, after = after_a_round(lab, flows)
    requests = (last - first) * CONNECTIONS[quick] * len(lab.topology.lbs)
    return {name: (after[name] - before[name]) / requests for name in METRICS} | {"load": load}


def measure(lab: Lab, quick: bool) -> dict[str, float]:
    count, lbs = CONNECTIONS[quick], lab.topology.lbs
    each = count * len(lbs)
    route(lab, 0)
    time.sleep(SETTLE_S)
    idle = totals(lab)
    with keep_flows(lab, lab.topology.endpoints[0], count, interval_s=1.0) as flows:
        after_a_round(lab, flows)
        time.sleep(SETTLE_S)
        opened = totals(lab) - idle
        entries = sum(table_entries(lab.running(lb.name)["lb"].pid) for lb in lbs)
        before = busy(lab, flows, quick)
        route(lab, 1)
        time.sleep(SETTLE_S)
        after = busy(lab, flows, quick)
        if flows.broken:
            raise LabError(f"{len(flows.broken)} connections have broken: {flows.broken[0].kind}")
    return {
        "table entries for a connection": entries / each,
        "kernel messages received when it opens": opened["messages"] / each,
        "records received when it lasts": opened["records"] / each,
        "client's packets for a request": before["packets"],
        "records received for a request": before["records"],
        "the same after a rehash": after["records"],
        f"gale-lb with {count:,} connections, % of a core": before["load"],
        "the same after a rehash, % of a core": after["load"],
    }


def parts(quick: bool) -> Iterator[dict[str, dict[str, float]]]:
    rows: dict[str, dict[str, float]] = {}
    lab = Lab(lab_prefix("bench"))
    for size in SIZES[quick]:
        try:
            lab.up(lenient_lab(load_balancers=size, nodes=2, routed=True, agentless=True))
            lab.wait_routing(WITHIN_S)
            wait_for_standbys(lab)
            for label, figure in measure(lab, quick).items():
                rows.setdefault(label, {})[f"each of {size}"] = figure
        finally:
            lab.down()
    yield rows


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Measure only three load balancers, and briefly.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    report(parts(quick), file)


if __name__ == "__main__":
    main()
