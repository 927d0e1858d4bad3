"""Measures gale-kubernetes with a real API server and kube-proxy.

It reports how soon new Services respond, what many of them cost, and whether connections survive changes.
"""

import re
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click

from bench.figures import report
from bench.kernel_maps import held_since_ns
from bench.large_lab import pid_of
from e2e.kubernetes.cluster import LBS, Cluster, broken, running_cluster, wait_for
from e2e.kubernetes.control_plane import not_installed
from gale_lab.faults import Faults

SERVICES, QUIET_S, FLOATING = 250, 10, 4
Figures = Iterator[tuple[str, float]]


def answered(cluster: Cluster, address: str) -> None:
    wait_for(lambda: cluster.get(address, timeout_s=0.1), pause_s=0.01)


def first_answers(cluster: Cluster, rounds: int) -> Figures:
    """Measure the time from creating a Service to its first response, for both traffic policies."""
    for policy in ("Cluster", "Local"):
        took_s = []
        for name in (f"{policy.lower()}-{number}" for number in range(rounds)):
            began_s = time.monotonic()
            cluster.add_service(name, externalTrafficPolicy=policy)
            answered(cluster, wait_for(lambda name=name: cluster.addresses(name), pause_s=0.03)[0])
            took_s.append(time.monotonic() - began_s)
        yield f"from creating a `{policy}` Service to its first answer, median, s", statistics.median(took_s)
        yield f"from creating a `{policy}` Service to its first answer, worst, s", max(took_s)


def survival(cluster: Cluster) -> Figures:
    """Count the connections that break when all pods are replaced, and when the holder dies."""
    old = {cluster.add_pod("rolled", node, 3) for node in (0, 1)}
    faults = Faults(cluster.lab)
    cluster.add_service("rolled", app="rolled", externalTrafficPolicy="Local")
    address = cluster.served("rolled")
    cluster.wait_pods(address, old)
    with cluster.connections(address, 100) as kept:
        cluster.roll("rolled", address, old, [(2, 4), (0, 4)])
        yield "all pods are replaced: broken connections, of 100", broken(kept)
        faults.isolate(cluster.wait_shared())
        yield "the holder dies: broken connections, of 100", broken(kept)
        faults.repair()


def many_services(cluster: Cluster) -> Figures:
    """Measure many Services that each have their own address. Every fifth has the traffic policy Local."""
    cluster.call("DELETE", "services?labelSelector=!component")
    wait_for(lambda: not cluster.committed_services())
    cluster.kill_controllers()

    def add(number: int) -> None:
        policy = "Cluster" if number % 5 else "Local"
        cluster.add_service(f"s{number}", {"gale/pool": "large"}, externalTrafficPolicy=policy)

    def addresses() -> set[str]:
        statuses = (service["status"]["loadBalancer"] for service in cluster.call("GET", "services")["items"])
        assigned = {status["ingress"][0]["ip"] for status in statuses if status}
        return assigned if len(assigned) == SERVICES else set()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(SERVICES)))
    began_s = time.monotonic()
    cluster.start_controllers()
    for address in wait_for(addresses, pause_s=0.5):
        answered(cluster, address)
    yield f"{SERVICES} Services: from the start until each has answered, s", time.monotonic() - began_s

    def routing(nodes: int) -> bool:
        return sum(e.routing == nodes for e in cluster.gale("GetServices").services if "." in e.name) == SERVICES

    wait_for(lambda: routing(3), pause_s=0.5)
    time.sleep(5)  # This lets the last load balancer report its checks.
    index = cluster.gale("GetLocalStatus").applied_index
    time.sleep(QUIET_S)
    entries = cluster.gale("GetLocalStatus").applied_index - index
    yield f"{SERVICES} Services: entries in the log in {QUIET_S} quiet seconds", entries
    began_ns = time.monotonic_ns()
    Faults(cluster.lab).isolate("node-0")
    wait_for(lambda: routing(2), pause_s=0.5)
    time.sleep(2)
    since_ns = [held_since_ns(pid_of(cluster.lab, lb), 1 + number) for lb in LBS for number in range(FLOATING)]
    assert sum(map(bool, since_ns)) >= FLOATING, "not all leases were found"
    yield (
        f"{SERVICES} Services: leases that ended when a node died",
        sum(acquired_ns > began_ns for acquired_ns in since_ns),
    )
    states = "".join(Path(f"/proc/{cluster.running[f'{lb}-kubernetes'].pid}/status").read_text() for lb in LBS)
    peak_kib = max(map(int, re.findall(r"VmHWM:\s+(\d+)", states)))
    yield f"{SERVICES} Services: peak memory of gale-kubernetes, MB", peak_kib * 1_024 / 1e6


@click.command()
@click.option("--quick", is_flag=True, help="Run fewer rounds.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    """Measure what Kubernetes Services cost."""
    if reason := not_installed():
        raise click.ClickException(reason)
    rounds = 2 if quick else 7
    with running_cluster("gale-bench-k8s") as cluster:
        report(map(dict, (first_answers(cluster, rounds), survival(cluster), many_services(cluster))), file, rounds)


if __name__ == "__main__":
    main()
