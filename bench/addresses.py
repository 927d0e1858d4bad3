"""Measures 250 services on the addresses of one floating range, each with its own health check port.

It reports how soon the services respond, and how long their connections stall when the holder's machine dies.
"""

import selectors
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from ipaddress import ip_network
from pathlib import Path

import click

from bench.control import DISK
from bench.figures import report
from bench.kernel_maps import held_since_ns
from bench.large_lab import large_lab, pid_of, wait
from bench.services import WITHIN_S, Figures, apis, apply, lagging, wait_answered, wait_shared_secret
from gale.errors import LabError
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import ManagementServiceStub
from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.topology import NODE_HTTP_PORT

RANGES = {4: ip_network("10.79.0.0/20"), 6: ip_network("fd79::/112")}
SERVICES, FIRST_HEALTH_PORT = 250, 20_000
TIMEOUT_S = 5
LIMITS = (None, 10)  # These are values of arp_per_second: the default, and one for a switch with ARP inspection.
REQUEST = b"GET / HTTP/1.1\r\n\r\n"


def serve(lab: Lab, api: ManagementServiceStub, count: int) -> None:
    """Configure `count` services, each on one IPv4 and one IPv6 address of the ranges."""
    services = [
        {
            "name": f"s{number}",
            "addresses": [str(network[number]) for network in RANGES.values()],
            "port": 443,
            "target_port": NODE_HTTP_PORT,
            "nodes": [node.private for node in lab.topology.node_instances],
            "check": {"http": "/", "port": FIRST_HEALTH_PORT + number, "drain_status": "503"},
        }
        for number in range(1, count + 1)
    ]
    apply(api, services)


@contextmanager
def prepared(lab: Lab, arp_per_second: int | None) -> Iterator[None]:
    """Add the ranges to the load balancers and to the client's link, and serve the health check ports on the nodes."""
    for network in RANGES.values():
        lab.run("client", ["ip", "route", "add", str(network), "dev", "public"]).check_returncode()
    added = {
        "[public_interface]": f"arp_per_second = {arp_per_second}" if arp_per_second else "",
        "[[floating_address]]": f"ranges = {[str(network) for network in RANGES.values()]}",
    }
    wait_shared_secret(lab)
    for lb in lab.topology.lbs:
        lab.stop(lb.name)
    for lb in lab.topology.lbs:
        file = lab.store.config(lb.name)
        file.write_text("".join(f"{line}\n{added.get(line, '')}\n" for line in file.read_text().splitlines()))
        lab.start(lb.name)
    lab.wait_routing(WITHIN_S)
    ports = [f"--port={FIRST_HEALTH_PORT + number}" for number in range(1, SERVICES + 1)]
    with ExitStack() as stack:
        for node in lab.topology.node_instances:
            server = [sys.executable, "-m", "gale_lab.clients.server", "--name", node.name, *ports]
            stack.callback(stack.enter_context(subprocess.Popen(lab.command(node.name, server))).kill)
        yield


def endpoints(numbers: range) -> list[tuple[str, int]]:
    return [(str(network[number]), 443) for network in RANGES.values() for number in numbers]


def longest_waits_s(connections: list[socket.socket]) -> dict[int, float]:
    """Send a request on all connections at once, and return the longest wait for a response, by IP version."""
    began_s = time.monotonic()
    waits_s = {}
    with selectors.DefaultSelector() as waiting:
        for connection in connections:
            connection.sendall(REQUEST)
            waiting.register(connection, selectors.EVENT_READ, connection)
        while waiting.get_map():
            ready = [key.data for key, _ in waiting.select(WITHIN_S)]
            if not ready or not all(connection.recv(1_000).startswith(b"HTTP/") for connection in ready):
                raise LabError("a connection has broken")
            for connection in ready:
                waiting.unregister(connection)
                waits_s[6 if connection.family == socket.AF_INET6 else 4] = time.monotonic() - began_s
    return waits_s


def growth(lab: Lab, by_name: Mapping[str, ManagementServiceStub], used: range) -> Iterator[Figures]:
    """Add the services, measure how soon they respond, and check that no lease is lost meanwhile."""
    api = by_name["lb-0"]
    serve(lab, api, 1)
    wait_answered(lab, endpoints(range(1, 2)))
    wait(lambda: lagging(by_name), WITHIN_S, pause_s=0.05)
    began_ns = time.monotonic_ns()
    for label, count, new in ((f"{SERVICES - 2} services", SERVICES - 1, used[:-1]), ("one more", SERVICES, used[-1:])):
        time.sleep(3)
        began_s = time.monotonic()
        serve(lab, api, count)
        wait_answered(lab, endpoints(new))
        yield {f"{label}: from the call to the answers, s": time.monotonic() - began_s}
    Faults(lab).isolate("node-0")
    time.sleep(2 * TIMEOUT_S)
    yield {
        "leases that ended by that, or by a node's death": sum(
            held_since_ns(pid_of(lab, name)) > began_ns for name in by_name
        )
    }


def failover(lab: Lab, api: ManagementServiceStub, used: range, limit: int | None) -> Figures:
    """Kill the holder's machine while a connection to every address is open, and measure how long they stall."""
    client = lab.topology.client.namespace
    with ExitStack() as stack:
        opened = netns.inside(
            client, lambda: [socket.create_connection(address, WITHIN_S) for address in endpoints(used)]
        )
        longest_waits_s([stack.enter_context(connection) for connection in opened])
        time.sleep(1)
        (status,) = api.GetAddresses(pb.GetAddressesRequest()).addresses
        holder = next(lb.name for lb in lab.topology.lbs if status.holder.startswith(f"{lb.private}:"))
        leads = api.GetLocalStatus(pb.GetLocalStatusRequest()).leader == status.holder
        Faults(lab).isolate(holder)
        lab.kill(holder)
        waits_s = sorted(longest_waits_s(opened).items())
    setting = f"`arp_per_second = {limit}`" if limit else "by default"
    victim = "the holder and leader" if leads else "the holder"
    event = f"{setting}, {victim} dies"
    return {f"{event}: longest wait at {len(used)} IPv{version} addresses, s": wait_s for version, wait_s in waits_s}


def measure(disk: Path, busy: int) -> Iterator[Figures]:
    options = LabOptions(floating=True, ipv6=True, checks_timeout=f"{TIMEOUT_S}s")
    used = range(SERVICES - busy + 1, SERVICES + 1)
    for limit in LIMITS:
        with large_lab(options, disk, "gale-ranges") as lab, prepared(lab, limit), apis(lab) as by_name:
            grown = list(growth(lab, by_name, used))
            if limit is None:
                yield from grown
            yield failover(lab, by_name["lb-0"], used, limit)


@click.command()
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--quick", is_flag=True, help="Open connections to only five services.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(disk: Path, quick: bool, file: Path | None) -> None:
    """Measure what many addresses under one lease cost."""
    disk.mkdir(parents=True, exist_ok=True)
    report(measure(disk, 5 if quick else SERVICES), file)


if __name__ == "__main__":
    main()
