"""Measures changes of services on three running load balancers.

It reports how soon a new service responds, what a thousand changes do to the clients of another service, and what a
thousand services cost.
"""

import json
import socket
import statistics
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import click
import grpc

from bench.check_costs import tables
from bench.control import DISK
from bench.figures import report
from bench.kernel_maps import held_since_ns
from bench.large_lab import large_lab, pid_of, usage, wait
from gale.errors import LabError
from gale.rpc.client import in_pieces
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import ManagementServiceStub
from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import CLIENTS_PORT, NODE_HTTP_PORT
from tests.support.clients import keep_flows

ROUNDS = {True: 5, False: 30}  # The key is `quick`.
CHANGES = {True: 100, False: 1_000}
SERVICES, MEMBERS, ON_443 = 1_000, 10, 250
TIMEOUT_S = 2
WITHIN_S = 120.0
FIRST_PORT = 10_000
VIRTUAL_NET = "10.79.0"

Figures = dict[str, float]


@contextmanager
def apis(lab: Lab) -> Iterator[dict[str, ManagementServiceStub]]:
    """Yield an API client for each load balancer, by name. They use Unix sockets, which work from any namespace."""
    with ExitStack() as stack:
        sockets = {lb.name: f"unix:{lab.store.state(lb.name)}.sock" for lb in lab.topology.lbs}
        yield {
            name: ManagementServiceStub(stack.enter_context(grpc.insecure_channel(at))) for name, at in sockets.items()
        }


def apply(api: ManagementServiceStub, services: list[dict[str, Any]]) -> None:
    """Replace the benchmark's services. The call is retried while there is no leader."""
    request = pb.ApplyConfigRequest(owner="bench", prune=True, tables=json.dumps({"service": services}))

    def missing() -> str | None:
        try:
            api.ApplyConfig(in_pieces(request), timeout=WITHIN_S)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.ABORTED:
                raise LabError(error.details()) from None
            return str(error.details())
        return None

    wait(missing, WITHIN_S, pause_s=0.05)


def service(number: int, **keys: Any) -> dict[str, Any]:
    return {"name": f"s{number}", "port": FIRST_PORT + number, "target_port": NODE_HTTP_PORT, **keys}


def wait_answered(lab: Lab, endpoints: list[tuple[str, int]]) -> None:
    """Wait until the client has got an HTTP response from every endpoint. This empties the list."""

    def missing() -> str | None:
        while endpoints:
            try:
                with socket.create_connection(endpoints[-1], timeout=0.02) as connection:
                    connection.settimeout(1)
                    connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                    if not connection.recv(100).startswith(b"HTTP/"):
                        return f"{endpoints[-1]}: no answer"
            except OSError as error:
                return f"{endpoints[-1]}: {error}"
            endpoints.pop()
        return None

    netns.inside(lab.topology.client.namespace, lambda: wait(missing, WITHIN_S))


def wait_shared_secret(lab: Lab) -> None:
    """Wait until a new cluster has replaced its programs for the shared secret, which would look like a new lease."""
    names = [lb.name for lb in lab.topology.lbs]
    wait(lambda: next((name for name in names if "programs have taken over" not in lab.log(name)), None), WITHIN_S)


def first_answers(lab: Lab, api: ManagementServiceStub, rounds: int) -> Figures:
    """Measure the time from creating a service until it responds on every load balancer."""
    took_ms = []
    for number in range(rounds):
        began_s = time.monotonic()
        apply(api, [service(number)])
        wait_answered(lab, [(lb.public, FIRST_PORT + number) for lb in lab.topology.lbs])
        took_ms.append(1_000 * (time.monotonic() - began_s))
        time.sleep(0.137)  # This odd pause avoids getting in step with gale-lb's timers.
    label = "from the call to the first answer at every load balancer"
    return {f"{label}, median, ms": statistics.median(took_ms), f"{label}, worst, ms": max(took_ms)}


def changes_under_traffic(lab: Lab, by_name: Mapping[str, ManagementServiceStub], count: int) -> Figures:
    """Add, change and remove services while another one has traffic. Halfway, the leader is killed and restarted."""
    leads = by_name["lb-0"].GetLocalStatus(pb.GetLocalStatusRequest()).leader
    leader = next(lb.name for lb in lab.topology.lbs if leads.startswith(f"{lb.private}:"))
    api = next(stub for name, stub in by_name.items() if name != leader)
    counted: dict[str, int] = {}
    fallen = 0
    with lab.traffic(rate=50) as traffic, ExitStack() as stack:
        kept = [stack.enter_context(keep_flows(lab, at, 30, seed=at)) for at in lab.topology.endpoints]
        wait(lambda: None if all(flows.last for flows in kept) else "the flows are not open", WITHIN_S)
        for number in range(count):
            apply(api, [service(index, target_port=NODE_HTTP_PORT + number % 2) for index in range(number, number + 5)])
            if number == count // 2:
                lab.kill(leader)
                lab.start(leader)
            if number == count - 1:
                lab.wait_routing(WITHIN_S)
            if number % 10 == 9:
                for part in api.GetCounters(pb.GetCountersRequest()).load_balancers:
                    if not part.error:
                        packets = part.services["default"].in_packets
                        fallen += packets < counted.get(part.address, 0)
                        counted[part.address] = packets
        time.sleep(3)  # This lets hanging requests reach their timeout.
        return {
            f"{count:,} changes: answered requests": sum(counts.ok for counts in traffic.totals.values()),
            f"{count:,} changes: failed requests": sum(counts.failed for counts in traffic.totals.values()),
            f"{count:,} changes: broken connections, of 90": sum(len(flows.broken) for flows in kept),
            f"{count:,} changes: counters that fell": fallen,
        }


def many_services(lab: Lab, by_name: Mapping[str, ManagementServiceStub]) -> Figures:
    """Measure a thousand services. Their members' weights differ, so that no two have the same slot table."""
    api = by_name["lb-0"]
    nodes = lab.topology.node_instances
    floating = lab.topology.endpoints[0].rpartition(":")[0]
    route = ["route", "add", f"{VIRTUAL_NET}.0/24", "via", floating]
    subprocess.run(["ip", "-n", lab.topology.client.namespace, *route], check=True)
    services = [
        service(
            number,
            nodes=[{"node": node.name, "weight": 1 + (number >> bit & 1)} for bit, node in enumerate(nodes)],
            **({"port": 443, "addresses": [f"{VIRTUAL_NET}.{number + 1}"]} if number < ON_443 else {}),
        )
        for number in range(SERVICES)
    ]
    pids = [pid_of(lab, name) for name in by_name]
    wait_shared_secret(lab)
    wait_answered(lab, [(floating, CLIENTS_PORT)])
    began_ns = time.monotonic_ns()
    term = api.GetLocalStatus(pb.GetLocalStatusRequest()).term
    began_s = time.monotonic()
    apply(api, services)
    wait(lambda: lagging(by_name), WITHIN_S, pause_s=0.05)
    wait_answered(lab, [(table.get("addresses", [floating])[0], table["port"]) for table in services])
    applied_s = time.monotonic() - began_s
    time.sleep(5)
    with tables(lab) as kernels:
        dead = nodes[0]
        endpoints = [(kernel, kernel.number(dead.private, 4 * MEMBERS)) for kernel in kernels]
        # A server that only refuses connections would stay in the kernel, because its open connections may continue.
        subprocess.run(["ip", "-n", dead.namespace, "link", "set", "private", "down"], check=True)
        out_s = wait(
            lambda: (
                "it is in a kernel" if any(kernel.address(at) == dead.private for kernel, at in endpoints) else None
            ),
            WITHIN_S,
        )
    time.sleep(2)
    return {
        "1,000 services: from the call until each has answered, s": applied_s,
        "1,000 services: memory of the largest gale-lb, MB": max(usage(pid).resident_mb for pid in pids),
        f"1,000 services: from a node's death until no kernel has it, `checks_timeout` {TIMEOUT_S} s, s": out_s,
        "1,000 services: elections": api.GetLocalStatus(pb.GetLocalStatusRequest()).term - term,
        "1,000 services: leases that ended": sum(held_since_ns(pid) > began_ns for pid in pids),
    }


def lagging(by_name: Mapping[str, ManagementServiceStub]) -> str | None:
    """Name a load balancer whose maps are behind the cluster's generation, or return None if there is none."""
    status = by_name["lb-0"].GetClusterStatus(pb.GetClusterStatusRequest())
    return next((f"{lb.address} is behind" for lb in status.load_balancers if lb.generation < status.generation), None)


def measure(disk: Path, quick: bool) -> Iterator[Figures]:
    with large_lab(LabOptions(agentless=True, checks_timeout=f"{TIMEOUT_S}s"), disk) as lab, apis(lab) as by_name:
        yield first_answers(lab, by_name["lb-0"], ROUNDS[quick])
        yield changes_under_traffic(lab, by_name, CHANGES[quick])
    options = LabOptions(nodes=MEMBERS, agentless=True, floating=True, checks_timeout=f"{TIMEOUT_S}s")
    with large_lab(options, disk) as lab, apis(lab) as by_name:
        yield many_services(lab, by_name)


@click.command()
@click.option("--quick", is_flag=True, help="Make fewer changes.")
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, disk: Path, file: Path | None) -> None:
    """Measure what changes of services cost."""
    disk.mkdir(parents=True, exist_ok=True)
    report(measure(disk, quick), file)


if __name__ == "__main__":
    main()
