"""Measures retries and least_connections, through gale and through HAProxy at the same time."""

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
from e2e.tools.clients import keep_flows
from e2e.tools.listed_nodes import edit
from e2e.waiting import until
from gale.lab.clients.request_stats import bucket
from gale.lab.cluster import Lab
from gale.lab.faults import Faults
from gale.lab.options import LabOptions
from gale.lab.topology import endpoint

CONNECTIONS, RATE = 10_000, 500
CLIENTS = 400  # so that those who wait hold no others back
LONG, FURTHER = 300, 100
PREFIX = "gale-fail"

Rows = dict[str, dict[str, int]]


@contextmanager
def running(nodes: int, agentless: bool, balance: str = "roundrobin") -> Iterator[Setup]:
    """Both remove a dead node after five seconds. HAProxy connects to the port of the service in l2."""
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
    wait_recovered(setup)
    at, count = endpoints(setup.lab), CONNECTIONS // scale
    with setup.lab.traffic(list(at.values()), rate=RATE / scale, concurrency=CLIENTS, interval_s=0.1) as traffic:

        def wait_for(answers: int) -> None:
            until(lambda: None if min((t.ok for t in traffic.totals.values()), default=0) >= answers else case, 60)

        wait_for(count // 10)
        die(NODE)
        wait_for(count)
    rows: Rows = {}
    for name, place in at.items():
        counts = traffic.totals[place]
        figures = {
            "connections": counts.ok + counts.failed,
            "refused": counts.failures["refused"],
            "failed otherwise": counts.failed - counts.failures["refused"],
            "slower than 100 ms": sum(many for index, many in counts.buckets.items() if index >= bucket(0.1)),
        }
        for label, figure in figures.items():
            rows.setdefault(f"{case}: {label}", {})[name] = figure
    return rows


def joining_member(setup: Setup) -> Rows:
    lab, stack = setup.lab, ExitStack()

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
@click.option("--quick", is_flag=True, help="A tenth of the connections, for trying.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures there.")
def main(quick: bool, file: Path | None) -> None:
    """One of three servers dies, and a fourth joins three busy ones."""
    report(measure(10 if quick else 1), file)


if __name__ == "__main__":
    main()
