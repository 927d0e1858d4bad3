"""Measures what it costs one load balancer when a reload adds ten thousand nodes, compared with release 0.3.0.

It reports gale-lb's CPU time until all nodes receive traffic, and how often a node was wrongly marked as failed
meanwhile. All nodes are healthy.
"""

import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import click

from bench.agentless import services
from bench.control import DISK
from bench.figures import report
from bench.growth import tree_of
from bench.large_lab import large_lab, usage, wait
from bench.node_simulator import address_of
from gale.errors import LabError
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.about import ROOT

BASELINE = "b15b232"
THIS, RELEASE = "gale", "gale 0.3.0"
CPU, TOOK, FAILURES = "CPU time, s", "until all receive traffic, s", "failures of healthy nodes"
NODES = {True: 200, False: 10_000}  # The key is `quick`.
TIMEOUT_S = 60
STARTS_WITHIN_S, JOINS_WITHIN_S = 180.0, 400.0
POLL_S = 2.0  # Every poll costs gale-lb some CPU time.
FETCH_SCRIPT = "import urllib.request as u; print(u.build_opener(u.ProxyHandler({})).open('%s').read().decode())"
METRICS = "http://127.0.0.1:5556/metrics?nodes="


def metrics(lab: Lab, nodes: str = "no") -> dict[str, float]:
    """Return gale-lb's metrics as a value per series. The result is empty while gale-lb does not respond."""
    lines = lab.run(
        "lb-0", [sys.executable, "-S", "-c", FETCH_SCRIPT % (METRICS + nodes)], STARTS_WITHIN_S
    ).stdout.splitlines()
    return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if line.startswith("gale_")}


def wait_routing(lab: Lab, count: int, within_s: float) -> float:
    """Wait until this many nodes are healthy and in the BPF maps, and return the seconds that this took."""

    def missing() -> str | None:
        seen = metrics(lab)
        routing = seen.get('gale_nodes{phase="routing"}', 0)
        written = seen.get("gale_ready") and seen["gale_generation"] == seen["gale_committed_generation"]
        return None if routing == count and written else f"{routing:.0f} of {count} nodes route"

    return wait(missing, within_s, pause_s=POLL_S)


def join(tree: Path, nodes: int, disk: Path, prefix: str) -> dict[str, float]:
    """Start a new gale-lb from a source tree, add the nodes with a reload, and measure how they join."""
    options = LabOptions(load_balancers=1, nodes=1, checks_timeout=f"{TIMEOUT_S}s", agentless=True, hook="")
    with large_lab(options, disk, prefix) as lab, services(lab), lab.store.log("joining").open("w") as log:
        config = lab.store.config("lb-0")
        processes.end([lab.running("lb-0")["lb"]], STARTS_WITHIN_S)
        program = [sys.executable, "-m", "gale.cli.lb", "--config", str(config)]
        subprocess.run(lab.command("lb-0", [*program, "--detach"]), stdout=log, stderr=log, check=True)
        config.write_text(config.read_text().replace(str(lab.store.state("lb-0")), f"{lab.store.state('lb-0')}/new"))
        command = lab.command("lb-0", ["env", "-C", str(tree), f"PYTHONPATH={tree}", *program])
        with subprocess.Popen(command, stdout=log, stderr=log) as lb:
            try:
                wait_routing(lab, 1, STARTS_WITHIN_S)
                with config.open("a") as file:
                    file.writelines(f'\n[[node]]\naddress = "{address_of(n)}"\n' for n in range(1, nodes + 1))
                before = usage(lb.pid)
                lb.send_signal(signal.SIGHUP)
                took_s = wait_routing(lab, nodes + 1, JOINS_WITHIN_S)
                cpu_s = usage(lb.pid).cpu_s - before.cpu_s
                time.sleep(POLL_S)
                fails = [n for name, n in metrics(lab, "yes").items() if name.startswith("gale_node_fails{")]
                if len(fails) != nodes + 1:
                    raise LabError(f"the metrics count the failures of {len(fails)} nodes, not of {nodes + 1}")
            finally:
                lb.kill()
    return {CPU: round(cpu_s, 2), TOOK: round(took_s, 1), FAILURES: int(sum(fails))}


def measure(nodes: int, rounds: int, disk: Path, prefix: str) -> Iterator[dict[str, dict[str, float]]]:
    """Yield the median times of both trees, and their failures in all rounds."""
    runs: dict[str, list[dict[str, float]]] = {THIS: [], RELEASE: []}
    with tree_of(BASELINE) as baseline:
        for _ in range(rounds):
            for name, tree in zip(runs, (ROOT, baseline), strict=True):
                runs[name].append(join(tree, nodes, disk, prefix))
                print(f"{name}: {runs[name][-1]}", file=sys.stderr, flush=True)
    for name, tree_runs in runs.items():
        medians = {key: statistics.median(run[key] for run in tree_runs) for key in (CPU, TOOK)}
        failures = sum(run[FAILURES] for run in tree_runs)
        yield {name: {"nodes": nodes, **medians, FAILURES: failures}}
        if name == THIS and failures:
            click.echo(f"MISSED: healthy nodes failed {failures} times")


@click.command()
@click.option("--quick", is_flag=True, help=f"Run one round with {NODES[True]} nodes.")
@click.option("--nodes", type=click.IntRange(1, 16_000), help=f"How many nodes join.  [default: {NODES[False]}]")
@click.option("--rounds", type=click.IntRange(1), default=2, show_default=True)
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
@click.option("--prefix", default="gale-bench", show_default=True, help="The prefix of the lab's namespaces.")
def main(quick: bool, nodes: int | None, rounds: int, disk: Path, file: Path | None, prefix: str) -> None:
    """Measure what joining nodes cost. No healthy node should be marked as failed meanwhile."""
    disk.mkdir(parents=True, exist_ok=True)
    rounds = 1 if quick else rounds
    report(measure(nodes or NODES[quick], rounds, disk, prefix), file, rounds)


if __name__ == "__main__":
    main()
