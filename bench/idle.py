"""Measures what a load balancer costs while no client uses it: wake-ups, CPU time and memory.

A single gale-lb with the README's configuration runs beside release 0.4.0, and beside HAProxy with the same checks of
two servers. A bare Python process with gale's libraries and those checks shows the floor (bare_daemon.py). Then both
versions run as three load balancers with a floating address. The contestants run side by side, and only their own CPU
time counts, so other work on the machine matters little.
"""

import re
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import click

from bench.about import ROOT
from bench.check_costs import start_bare_daemon
from bench.figures import report
from bench.growth import tree_of
from bench.kernel_maps import map_bytes
from bench.large_lab import pid_of, usage, wait
from gale.core.checks.tally import usual_interval_s
from gale.core.shared_config import HealthPolicy
from gale.errors import LabError
from gale.lab import processes
from gale.lab.cluster import Lab
from gale.lab.options import LabOptions
from gale.lab.topology import NODE_HTTP_PORT, Instance

RELEASE, RELEASE_COMMIT = "gale 0.4.0", "3a514f4"
FLOOR = "floor: Python with gale's libraries and the two checks"
WAKE_UPS, CPU, RESIDENT, MAPS = "wake-ups/s", "CPU, % of a core", "resident, MB", "BPF maps, MB"
AIMS = {WAKE_UPS: 20, CPU: 0.5, RESIDENT: 70, MAPS: 100}  # These are for a single gale-lb.
SETTLE_S = {True: 5.0, False: 30.0}  # The key is `quick`.
MEASURED_S = {True: 10.0, False: 60.0}  # A full run includes the work that is done once a minute.
WITHIN_S = 180.0
SINGLE = LabOptions(load_balancers=3, members=1, nodes=2, agentless=True, one_arm=True)
"""This lab only provides three machines and two servers. The benchmark starts the contestants itself."""
CLUSTER = LabOptions(
    nodes=2, agentless=True, floating=True, checks_timeout=f"{HealthPolicy().checks_timeout_ms}ms", hook=""
)

Rows = dict[str, dict[str, float]]


@dataclass(frozen=True, slots=True)
class Activity:
    """An Activity is what all threads of a process have done until the monotonic time `at_s`."""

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
    return Activity(time.monotonic(), time.clock_gettime(cpu_clock), sleeps)


def costs(pid: int, before: Activity) -> dict[str, float]:
    after = activity(pid)
    seconds = after.at_s - before.at_s
    return {
        WAKE_UPS: sum(count - before.sleeps.get(thread, 0) for thread, count in after.sleeps.items()) / seconds,
        CPU: 100 * (after.cpu_s - before.cpu_s) / seconds,
        RESIDENT: usage(pid).resident_mb,
        MAPS: map_bytes(pid) / 1e6,
    }


def measure(contestants: Mapping[str, Sequence[int]], quick: bool) -> Rows:
    """Watch the contestants' processes at the same time. One that has several processes gets their mean."""
    time.sleep(SETTLE_S[quick])
    before = {pid: activity(pid) for pids in contestants.values() for pid in pids}
    time.sleep(MEASURED_S[quick])
    spent = {pid: costs(pid, then) for pid, then in before.items()}
    return {
        name: {figure: statistics.mean(spent[pid][figure] for pid in pids) for figure in AIMS}
        for name, pids in contestants.items()
    }


@contextmanager
def stopped_lab(prefix: str, options: LabOptions) -> Iterator[Lab]:
    """Build a lab, and kill its load balancers before they have changed anything."""
    lab = Lab(prefix)
    lab.down()
    try:
        lab.up(options)
        for lb in lab.topology.lbs[: options.members]:
            lab.kill(lb.name)
        yield lab
    finally:
        lab.down()


def start_gale(lab: Lab, machine: Instance, tree: Path) -> int:
    """Start the gale-lb of a source tree with the README's configuration, and return its pid."""
    state, file = lab.store.state(machine.name), lab.store.config(machine.name)
    nodes = "".join(f'[[node]]\naddress = "{node.private}"\n' for node in lab.topology.node_instances)
    file.write_text(
        f'[public_interface]\nnet_interface_public = "private"\nclients_port = {NODE_HTTP_PORT}\n{nodes}'
        f'[state]\ndirectory = "{state}"\n[api]\nsocket = "{state}.sock"\n'
    )
    command = [sys.executable, "-P", "-m", "gale.cli.lb", "--config", str(file)]
    return processes.spawn(machine.namespace, command, lab.store.log(machine.name), {"PYTHONPATH": str(tree)}).pid


def start_haproxy(lab: Lab, machine: Instance) -> int:
    """Start an HAProxy that checks the servers as often as gale does by default, and return its pid."""
    interval_ms = round(1_000 * usual_interval_s(HealthPolicy()))
    servers = "".join(
        f"    server {node.name} {node.private}:{NODE_HTTP_PORT} check inter {interval_ms}ms\n"
        for node in lab.topology.node_instances
    )
    file = lab.store.config(machine.name).with_suffix(".cfg")
    file.write_text(
        "defaults\n    mode tcp\n    timeout connect 1s\n    timeout client 60s\n    timeout server 60s\n"
        f"listen web\n    bind :{NODE_HTTP_PORT}\n{servers}"
    )
    return processes.spawn(machine.namespace, ["haproxy", "-db", "-f", str(file)], lab.store.log(machine.name)).pid


def wait_for_reply(lab: Lab, machine: Instance) -> None:
    """Wait until a client gets a server's reply through this machine."""
    request = ["curl", "--silent", "--max-time", "0.5", f"http://{machine.private}:{NODE_HTTP_PORT}/"]

    def missing() -> str | None:
        replied = "node-" in lab.run("client", request).stdout
        return None if replied else f"{machine.name} does not forward: {lab.log(machine.name)}"

    wait(missing, WITHIN_S, pause_s=0.5)


def single(trees: Mapping[str, Path], quick: bool) -> Rows:
    with stopped_lab("gale-idle", SINGLE) as lab:
        proxy, *machines = lab.topology.lbs
        pids = {name: [start_gale(lab, lb, tree)] for (name, tree), lb in zip(trees.items(), machines, strict=True)}
        pids["HAProxy"] = [start_haproxy(lab, proxy)]
        for machine in lab.topology.lbs:
            wait_for_reply(lab, machine)
        servers = [f"{node.private}:{NODE_HTTP_PORT}" for node in lab.topology.node_instances]
        bare = start_bare_daemon(lab, proxy, "--interval", str(usual_interval_s(HealthPolicy())), *servers)
        rows = measure(pids | {FLOOR: [bare.pid]}, quick)
        if not processes.alive(bare):
            raise LabError(f"the bare daemon has exited: {lab.log(proxy.name)}")
        for machine in lab.topology.lbs:  # A contestant that has stopped working would look cheap.
            wait_for_reply(lab, machine)
    return rows


def clusters(trees: Mapping[str, Path], quick: bool) -> Rows:
    with ExitStack() as stack:
        labs = {}
        for number, (name, tree) in enumerate(trees.items()):
            labs[name] = lab = stack.enter_context(stopped_lab(f"gale-idle{number}", CLUSTER))
            with lab.edit_record() as record:
                record.environments.update({lb.name: {"PYTHONPATH": str(tree)} for lb in lab.topology.lbs})
            for lb in lab.topology.lbs:
                lab.start(lb.name)
            lab.wait_routing(WITHIN_S)
        pids = {
            f"{name}, each of three with a floating address": [pid_of(lab, lb.name) for lb in lab.topology.lbs]
            for name, lab in labs.items()
        }
        rows = measure(pids, quick)
        for lab in labs.values():
            lab.wait_routing(WITHIN_S)
    return rows


def parts(cases: Sequence[str], quick: bool) -> Iterator[Rows]:
    with tree_of(RELEASE_COMMIT) as release:
        trees = {"gale": ROOT, RELEASE: release}
        if "single" in cases:
            rows = single(trees, quick)
            yield {"aim for gale": AIMS, **rows}
            for figure, aim in AIMS.items():
                click.echo(f"{figure}: at most {aim:g}, {'reached' if rows['gale'][figure] <= aim else 'MISSED'}")
        if "cluster" in cases:
            yield clusters(trees, quick)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Measure for ten seconds instead of a minute.")
@click.option("--case", "cases", multiple=True, type=click.Choice(["single", "cluster"]), help="Run only this case.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, cases: tuple[str, ...], file: Path | None) -> None:
    report(parts(cases or ("single", "cluster"), quick), file)


if __name__ == "__main__":
    main()
