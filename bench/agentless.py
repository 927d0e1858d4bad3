"""Measures active TCP health checks of a thousand nodes without gale-node.

It reports what the checks cost each of three load balancers, and how soon a dead node is out of all their BPF maps.
"""

import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from bench.check_costs import cores_between, tables
from bench.control import DISK
from bench.large_lab import large_lab, pid_of, usage, wait
from bench.node_simulator import address_of
from gale.errors import GaleError
from gale_lab import processes, view
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import NODE_HTTP_PORT
from tests.support.about import about

NODES = 1_000
TIMEOUT_S = 5
SETTLE_S = 3.0
USAGE_S = {True: 3.0, False: 10.0}  # The key is `quick`.
DEATHS = {True: 1, False: 5}
WITHIN_S = 120.0
NICE = -10


def serve() -> None:
    """Act as the server of all nodes: accept each connection and close it."""
    with socket.create_server(("0.0.0.0", NODE_HTTP_PORT), backlog=4096) as listener:
        while True:
            listener.accept()[0].close()


@contextmanager
def services(lab: Lab) -> Iterator[None]:
    """Run `serve` in a process of its own, in the namespace that has the nodes' addresses."""
    command = [sys.executable, "-m", "bench.agentless", "--serve"]
    running = subprocess.Popen(processes.namespace_command(lab.topology.switch_namespace, command))
    raise_priority(running.pid)
    try:
        yield
    finally:
        running.kill()
        running.wait()


def raise_priority(pid: int) -> None:
    """Give a process priority over other load on the machine, so that its CPU time shows what it really needs."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        os.setpriority(os.PRIO_PROCESS, int(task.name), NICE)
    group = Path(f"/proc/{pid}/autogroup")  # The kernel may divide CPU time between sessions first.
    if group.exists():
        group.write_text(str(NICE))


def waited_s(pid: int) -> float:
    """Return how long the main thread of a process has waited for a CPU so far."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9


def list_nodes(lab: Lab) -> None:
    """Add the nodes to the configuration of every load balancer, and reload it."""
    nodes = "".join(f'\n[[node]]\naddress = "{address_of(number)}"\n' for number in range(1, NODES + 1))
    for lb in lab.topology.lbs:
        with lab.store.config(lb.name).open("a") as file:
            file.write(nodes)
        os.kill(pid_of(lab, lb.name), signal.SIGHUP)


def wait_routing(lab: Lab) -> None:
    with lab.watch(1.0) as watch:

        def missing() -> str | None:
            counts = [list(view.phases(report).values()).count("routing") for report in watch.latest.values()]
            return None if len(counts) == 3 and min(counts) == NODES + 1 else f"routing nodes: {counts}"

        wait(missing, WITHIN_S, pause_s=0.2)


def death_ms(lab: Lab, number: int) -> float:
    """Make a node unreachable, and return the milliseconds until no load balancer has it in its BPF map."""
    address = address_of(number)
    with tables(lab) as kernels:
        numbers = [kernel.number(address, NODES + 1) for kernel in kernels]
        assert None not in numbers, address
        route = ["ip", "-n", lab.topology.switch_namespace, "route", "add", "blackhole", f"{address}/32"]
        subprocess.run([*route, "table", "local"], check=True)
        dead_s = time.monotonic()

        def missing() -> str | None:
            left = [kernel for kernel, entry in zip(kernels, numbers, strict=True) if kernel.address(entry) == address]
            return f"{address} is in {len(left)} kernels" if left else None

        wait(missing, 4 * TIMEOUT_S)
    return 1_000 * (time.monotonic() - dead_s)


def measure(disk: Path, quick: bool, prefix: str) -> dict[str, Any]:
    """Let the nodes join, measure the load balancers' CPU time and memory, and then time the removal of some nodes."""
    options = LabOptions(nodes=1, checks_timeout=f"{TIMEOUT_S}s", agentless=True)
    with large_lab(options, disk, prefix) as lab, services(lab):
        pids = [pid_of(lab, lb.name) for lb in lab.topology.lbs]
        for pid in pids:
            raise_priority(pid)
        list_nodes(lab)
        wait_routing(lab)
        time.sleep(SETTLE_S)
        before = [usage(pid) for pid in pids]
        waited = [waited_s(pid) for pid in pids]
        time.sleep(USAGE_S[quick])
        after = [usage(pid) for pid in pids]
        waits = [waited_s(pid) - previous for pid, previous in zip(pids, waited, strict=True)]
        deaths = [death_ms(lab, 1 + number * NODES // DEATHS[quick]) for number in range(DEATHS[quick])]
    cores = list(map(cores_between, before, after))
    return {
        "nodes": NODES,
        "checks_timeout_s": TIMEOUT_S,
        "cores": round(statistics.median(cores), 3),
        "cores_most": round(max(cores), 3),
        "waited_for_a_core": round(max(waits) / USAGE_S[quick], 3),
        "resident_mb": round(max(sample.resident_mb for sample in after), 1),
        "removed_ms": round(statistics.median(deaths), 1),
        "removed_most_ms": round(max(deaths), 1),
        "deaths": len(deaths),
    }


@click.command()
@click.option("--quick", is_flag=True, help="Remove only one node.")
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
@click.option("--prefix", default="gale-bench", show_default=True, help="The prefix of the lab's namespaces.")
@click.option("--serve", "serves", is_flag=True, hidden=True)
def main(quick: bool, disk: Path, file: Path | None, prefix: str, serves: bool) -> None:
    """Measure what nodes without gale-node cost."""
    if serves:
        serve()
    disk.mkdir(parents=True, exist_ok=True)
    try:
        figures = measure(disk, quick, prefix)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    print(json.dumps(figures, indent=1))
    if file:
        metadata = about("python -m bench.agentless", quick=quick)
        file.write_text(json.dumps({"about": metadata, "results": figures}, indent=1) + "\n")


if __name__ == "__main__":
    main()
