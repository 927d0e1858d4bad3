"""Measures what a load balancer costs while no client uses it: wake-ups, CPU time and memory.

The recommended cluster runs beside HAProxy with keepalived (clusters.py). A single gale-lb with one service runs beside
HAProxy with the same checks of two servers, and a bare Python process with gale's libraries and those checks shows its
floor (bare_daemon.py). All run side by side, and only their own CPU time counts, so other work on the machine matters
little. At the end, the cluster also serves to measure the CPU time of `gale-ctl status`.
"""

import re
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import click

from bench import packages
from bench.clusters import GALE, HAPROXY, RECOMMENDED, WITHIN_S, GaleCluster, started_haproxy
from bench.ctl_costs import status_costs
from bench.figures import report
from bench.kernel_maps import map_bytes
from bench.large_lab import NODE_PORT
from e2e.comparison.hosts import Host, stopped_lab
from gale.core.config.shared_config import HealthPolicy
from gale.core.health.checks.tally import usual_interval_s
from gale.errors import LabError
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import NODE_HTTP_PORT, Instance
from tests.support import haproxy
from tests.support.helpers import TICKS_PER_S, process_usage
from tests.support.waiting import until

CLUSTER_ROWS = {GALE: "gale, mean of three", HAPROXY: "HAProxy with keepalived, mean of three"}
BUSIEST, ALONE = "gale, the busiest of three", "gale, alone"
FLOOR = "floor: Python with gale's libraries and the two checks"
WAKE_UPS, CPU, RESIDENT, MAPS = "wake-ups/s", "CPU, % of a core", "resident, MB", "BPF maps, MB"
SETTLE_S = {True: 5.0, False: 30.0}  # The key is `quick`.
MEASURED_S = {True: 10.0, False: 60.0}  # A full run includes the work that is done once a minute.
SINGLE = LabOptions(load_balancers=2, members=1, nodes=2, agentless=True, one_arm=True)
"""This lab only provides two machines and two servers. The benchmark starts the contestants itself."""

Rows = dict[str, dict[str, float]]


@dataclass(frozen=True, slots=True)
class Activity:
    """An Activity is what all threads of a process have done until the monotonic time `at_s`.

    The CPU time includes that of its children that have exited, such as keepalived's checks.
    """

    at_s: float
    cpu_s: float
    sleeps: Mapping[str, int]  # how often each thread has gone to sleep


def activity(pid: int) -> Activity:
    sleeps = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            status = (thread / "status").read_text()
            sleeps[thread.name] = int(re.findall(r"^voluntary_ctxt_switches:\s+(\d+)", status, re.MULTILINE)[0])
    cpu_clock = ~pid << 3 | 2  # This is what clock_getcpuclockid(3) returns. /proc counts only in ticks of 10 ms.
    children_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
    cpu_s = time.clock_gettime(cpu_clock) + sum(map(int, children_ticks)) / TICKS_PER_S
    return Activity(time.monotonic(), cpu_s, sleeps)


def costs(pid: int, before: Activity) -> dict[str, float]:
    after = activity(pid)
    seconds = after.at_s - before.at_s
    return {
        WAKE_UPS: sum(count - before.sleeps.get(thread, 0) for thread, count in after.sleeps.items()) / seconds,
        CPU: 100 * (after.cpu_s - before.cpu_s) / seconds,
        RESIDENT: process_usage(pid).resident / 1e6,
        MAPS: map_bytes(pid) / 1e6,
    }


def measure(machines: Mapping[str, Sequence[int]], quick: bool) -> Rows:
    """Watch the processes of all machines at the same time, and return the sum for each machine."""
    before = {pid: activity(pid) for pids in machines.values() for pid in pids}
    time.sleep(MEASURED_S[quick])
    spent = {pid: costs(pid, then) for pid, then in before.items()}
    return {
        name: {figure: sum(spent[pid][figure] for pid in pids) for figure in (WAKE_UPS, CPU, RESIDENT, MAPS)}
        for name, pids in machines.items()
    }


def daemons(host: Host) -> list[int]:
    """Return the pids of a machine's lasting processes, without a check of keepalived's that happens to run."""
    return [process.pid for process in processes.wait_gone(host.programs(), 0.3)]


def start_gale(lab: Lab, machine: Instance) -> int:
    """Start a gale-lb with one service, and return its pid."""
    state, file = lab.store.state(machine.name), lab.store.config(machine.name)
    nodes = "".join(f'[[node]]\naddress = "{node.private}"\n' for node in lab.topology.node_instances)
    file.write_text(
        f'[public_interface]\nnet_interface_public = "private"\nclients_port = {NODE_HTTP_PORT}\n{nodes}'
        f'[state]\ndirectory = "{state}"\n[api]\nsocket = "{state}.sock"\n'
    )
    command = [sys.executable, "-P", "-m", "gale.cli.lb", "--config", str(file)]
    pid = processes.spawn(machine.namespace, command, lab.store.log(machine.name)).pid
    processes.raise_priority(pid)
    return pid


def start_haproxy(lab: Lab, machine: Instance) -> int:
    """Start an HAProxy that checks the servers as often as gale does by default, and return its pid."""
    interval_ms = round(1_000 * usual_interval_s(HealthPolicy()))
    servers = "".join(
        f"    server {node.name} {node.private}:{NODE_HTTP_PORT} check inter {interval_ms}ms\n"
        for node in lab.topology.node_instances
    )
    config = (
        "defaults\n    mode tcp\n    timeout connect 1s\n    timeout client 60s\n    timeout server 60s\n"
        f"listen web\n    bind :{NODE_HTTP_PORT}\n{servers}"
    )
    return haproxy.start(lab, machine.name, config).pid


def wait_for_reply(lab: Lab, at: str) -> None:
    """Wait until a client gets a server's reply from this address and port."""
    request = ["curl", "--silent", "--noproxy", "*", "--max-time", "0.5", f"http://{at}/"]
    until(lambda: None if "node-" in lab.run("client", request).stdout else f"{at} does not answer", WITHIN_S, 0.5)


def start_single(lab: Lab) -> dict[str, list[int]]:
    """Start the contestants that run alone, and return their pids."""
    proxy, machine = lab.topology.lbs
    servers = [f"{node.private}:{NODE_HTTP_PORT}" for node in lab.topology.node_instances]
    command = [sys.executable, "-P", str(Path(__file__).with_name("bare_daemon.py"))]
    command += ["--listen", f"{proxy.private}:{NODE_PORT}", "--interval", str(usual_interval_s(HealthPolicy()))]
    bare = processes.spawn(proxy.namespace, [*command, *servers], lab.store.log(proxy.name))
    return {ALONE: [start_gale(lab, machine)], "HAProxy, alone": [start_haproxy(lab, proxy)], FLOOR: [bare.pid]}


def mean(rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
    return {figure: statistics.mean(row[figure] for row in rows) for figure in rows[0]}


def parts(quick: bool) -> Iterator[Rows]:
    with (
        stopped_lab("gale-idle", SINGLE) as single_lab,
        stopped_lab("gale-idle0", RECOMMENDED) as gale_lab,
        stopped_lab("gale-idle1", RECOMMENDED) as haproxy_lab,
    ):
        clusters = {GALE: GaleCluster(gale_lab), HAPROXY: started_haproxy(haproxy_lab)}
        for cluster in clusters.values():
            cluster.start_all()
            cluster.await_redundancy()
        alone = start_single(single_lab)
        endpoints = [(single_lab, f"{lb.private}:{NODE_HTTP_PORT}") for lb in single_lab.topology.lbs]
        endpoints += [(lab, lab.topology.endpoints[0]) for lab in (gale_lab, haproxy_lab)]
        for lab, at in endpoints:
            wait_for_reply(lab, at)
        time.sleep(SETTLE_S[quick])
        machines = {
            f"{product} {name}": daemons(host)
            for product, cluster in clusters.items()
            for name, host in cluster.hosts.items()
        }
        rows = measure(machines | alone, quick)
        for lab, at in endpoints:  # A contestant that has stopped working would look cheap.
            wait_for_reply(lab, at)
        if not all(processes.alive(processes.child(pid)) for pids in (machines | alone).values() for pid in pids):
            raise LabError("a contestant has exited")
        three = {product: [rows[f"{product} {name}"] for name in clusters[product].hosts] for product in clusters}
        yield {label: mean(three[product]) for product, label in CLUSTER_ROWS.items()}
        yield {BUSIEST: max(three[GALE], key=lambda row: row[CPU])}
        yield {name: rows[name] for name in alone}
        yield status_costs(gale_lab, quick)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Measure for ten seconds instead of a minute.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    packages.install()
    report(parts(quick), file)


if __name__ == "__main__":
    main()
