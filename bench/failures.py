"""Measures retries and `least_connections`, through gale and through HAProxy at the same time."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import click

from bench import packages
from bench.figures import report
from bench.proxies import PORT, Proxies
from bench.scenarios import LOAD_BALANCER, NODE, Setup, drain, undrain, wait_recovered
from gale_lab.clients.request_stats import bucket
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.topology import endpoint
from tests.support.clients import keep_flows
from tests.support.listed_nodes import edit
from tests.support.waiting import until

CONNECTIONS, RATE = 10_000, 500
CLIENTS = 400  # There are so many that clients which are waiting do not hold the others back.
LONG, FURTHER = 300, 100
PREFIX = "gale-fail"

Rows = dict[str, dict[str, int]]


@contextmanager
def running(nodes: int, agentless: bool, balance: str = "roundrobin") -> Iterator[Setup]:
    """Run a lab in which gale and HAProxy both remove a dead node after five seconds.

    HAProxy connects to the nodes' port of the l2 service.
    """
    lab = Lab(PREFIX)
    lab.down()
    try:
        lab.up(LabOptions(1, nodes, ("l4", "l2"), checks_timeout="5s", checks_before_routing=1, agentless=agentless))
        setup = Setup(lab, Faults(lab), Proxies(lab, balance, interval_ms=1_667))
        lab.wait_routing(within_s=90)
        setup.proxies.start(LOAD_BALANCER)
        yield setup
    finally:
        lab.down()


def endpoints(lab: Lab) -> Mapping[str, str]:
    return {"gale": endpoint(lab.topology.lbs[0]), "HAProxy": endpoint(lab.topology.lbs[0], PORT)}


def dead_server(setup: Setup, case: str, die: Callable[[str], None], scale: int) -> Rows:
    """Kill a node under traffic with `die`, and count the refused, failed and slow connections."""
    wait_recovered(setup)
    at = endpoints(setup.lab)
    count = CONNECTIONS // scale
    with setup.lab.traffic(list(at.values()), rate=RATE / scale, concurrency=CLIENTS, interval_s=0.1) as traffic:

        def wait_for(answers: int) -> None:
            until(
                lambda: None if min((totals.ok for totals in traffic.totals.values()), default=0) >= answers else case,
                60,
            )

        wait_for(count // 10)
        die(NODE)
        wait_for(count)
    rows: Rows = {}
    for name, address in at.items():
        counts = traffic.totals[address]
        figures = {
            "connections": counts.ok + counts.failed,
            "refused": counts.failures["refused"],
            "failed otherwise": counts.failed - counts.failures["refused"],
            "slower than 100 ms": sum(requests for index, requests in counts.buckets.items() if index >= bucket(0.1)),
        }
        for label, figure in figures.items():
            rows.setdefault(f"{case}: {label}", {})[name] = figure
    return rows


def joining_member(setup: Setup) -> Rows:
    """Open connections to three members, add a fourth, and count where further connections go."""
    lab = setup.lab
    stack = ExitStack()

    def opened(at: str, count: int) -> Counter[str]:
        flows = stack.enter_context(keep_flows(lab, at, count, seed=str(count)))
        until(lambda: None if flows.last and sum(flows.last.nodes.values()) == count else f"connections to {at}", 20)
        return Counter(flows.rounds[-1].nodes)

    edit(lab, lambda text: text.replace("[forwarding]\n", '[forwarding]\nbalance = "least_connections"\n'))
    with stack:
        drain(setup)
        before = {name: opened(at, LONG) for name, at in endpoints(lab).items()}
        undrain(setup)
        time.sleep(0.2)
        after = {name: before[name] + opened(at, FURTHER) for name, at in endpoints(lab).items()}
    case = f"least connections, {LONG} on three members and {FURTHER} more"
    return {
        f"{case}: on a fourth that joined": {name: nodes[NODE] for name, nodes in after.items()},
        f"{case}: on the fullest": {name: max(nodes.values()) for name, nodes in after.items()},
    }


def measure(scale: int) -> Iterator[Rows]:
    packages.install()
    with running(3, agentless=False) as setup:
        yield dead_server(setup, "killed, with gale-node", setup.lab.kill, scale)
    with running(3, agentless=True) as setup:
        yield dead_server(setup, "killed, without gale-node", setup.lab.kill, scale)
        setup.lab.start(NODE)
        yield dead_server(setup, "machine dead", setup.faults.isolate, scale)
    with running(4, agentless=True, balance="leastconn") as setup:
        yield joining_member(setup)


@click.command()
@click.option("--quick", is_flag=True, help="Use a tenth of the connections, as a trial.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    """Measure what happens when one of three servers dies, and when a fourth joins three busy ones."""
    report(measure(10 if quick else 1), file)


if __name__ == "__main__":
    main()
