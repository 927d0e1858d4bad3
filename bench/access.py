"""Measures bans and access lists.

It reports how soon a ban takes effect on three load balancers, how they cope with 100,000 networks, and how much time
lists and bans add to each packet.
"""

import json
import socket
import statistics
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from random import Random

import click

from bench import packet
from bench.control import DISK
from bench.kernel_maps import held_since_ns
from bench.large_lab import large_lab, pid_of, usage, wait
from bench.packet_rig import Family, Rig
from bench.services import WITHIN_S, apis, apply, lagging, service, wait_answered, wait_shared_secret
from gale.core.bans import split_networks
from gale.core.services.networks import NETWORKS_MAX, AccessList
from gale.errors import GaleError, LabError
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import ManagementServiceStub
from gale_lab import netns, processes
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import NODE_HTTP_PORT

ROUNDS = {True: 5, False: 20}  # The key is `quick`.
PACKETS, CLIENTS = 20_000, 1_000
GALE_PORT, HAPROXY_PORT = 7000, 7001
HAPROXY = """\
global
    maxconn 100
    stats socket {socket} level admin
listen web
    bind :{port}
    timeout connect 1s
    timeout client 5s
    timeout server 5s
    tcp-request connection reject if {{ src -u 1 192.0.2.1 }}
    server node {node}
"""
Table = dict[str, dict[str, float]]


def random_addresses(count: int) -> tuple[str, ...]:
    """Return addresses from all over the Internet, excluding those of labs and of the benchmark's clients."""
    return tuple(str(IPv4Address(number)) for number in Random(count).sample(range(101 << 24, 224 << 24), count))


class Gale:
    """Gale sets bans through the API of a cluster of gale-lb."""

    def __init__(self, by_name: Mapping[str, ManagementServiceStub]) -> None:
        self._apis = list(by_name.values())

    def ban(self, networks: tuple[str, ...], on: bool) -> None:
        """Set or lift bans, through a different load balancer each time, and wait until all have updated their maps."""
        api = self._apis.pop(0)
        self._apis.append(api)
        parts = [pb.SetClientBansRequest(networks=part, on=on) for part in split_networks(networks)]
        api.SetClientBans(iter(parts), timeout=WITHIN_S)
        wait(lambda: lagging({"lb-0": api}), WITHIN_S)


class Haproxy:
    """Haproxy runs one HAProxy on each load balancer, until the lab is removed.

    Unlike gale's bans, its bans exist only in memory and leave open connections alone.
    """

    def __init__(self, lab: Lab) -> None:
        self._sockets = [str(lab.store.state(lb.name) / "haproxy.sock") for lb in lab.topology.lbs]
        node = f"{lab.topology.node_instances[0].private}:{NODE_HTTP_PORT}"
        for lb, at in zip(lab.topology.lbs, self._sockets, strict=True):
            file = Path(at).with_suffix(".cfg")
            file.write_text(HAPROXY.format(socket=at, port=HAPROXY_PORT, node=node))
            processes.spawn(lb.namespace, ["haproxy", "-db", "-f", str(file)], lab.store.log(f"{lb.name}-haproxy"))

    def ban(self, networks: tuple[str, ...], on: bool) -> None:
        for path in self._sockets:
            with socket.socket(socket.AF_UNIX) as runtime:
                runtime.connect(path)
                runtime.sendall(f"{'add' if on else 'del'} acl #1 {networks[0]}\n".encode())
                if reply := runtime.recv(1_000).strip():
                    raise LabError(f"haproxy: {reply.decode()}")


def until_in_force_ms(lab: Lab, balancer: Gale | Haproxy, port: int, rounds: int) -> dict[str, float]:
    """Measure how long a ban takes to take effect. The client must be served before each ban, and not after it."""
    client = lab.topology.client
    endpoints = [(lb.public, port) for lb in lab.topology.lbs]
    took_ms = []
    for _ in range(rounds):
        wait_answered(lab, list(endpoints))
        took_ms.append(1_000 * timed(lambda: balancer.ban((client.public,), True)))
        if netns.inside(client.namespace, lambda: any(map(responds, endpoints))):
            raise LabError("a banned client still gets a response")
        balancer.ban((client.public,), False)
    return {"median": statistics.median(took_ms), "worst": max(took_ms)}


def responds(endpoint: tuple[str, int]) -> bool:
    try:
        with socket.create_connection(endpoint, timeout=0.02) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return bool(connection.recv(1))
    except OSError:
        return False


def timed(work: Callable[[], object]) -> float:
    began_s = time.monotonic()
    work()
    return time.monotonic() - began_s


def in_a_cluster(lab: Lab, by_name: Mapping[str, ManagementServiceStub], rounds: int) -> Table:
    """Measure single bans in gale and HAProxy, and then 100,000 bans and a list of that size in gale."""
    api = by_name["lb-0"]
    gale = Gale(by_name)
    pids = [pid_of(lab, name) for name in by_name]
    table = Table()
    many = random_addresses(NETWORKS_MAX)
    own = service(0, port=GALE_PORT, addresses=["own"])

    def serve(**keys: object) -> None:
        apply(api, [own | keys])
        wait(lambda: lagging(by_name), WITHIN_S, pause_s=0.05)

    def ban_one(name: str, balancer: Gale | Haproxy, port: int, among: str = "") -> None:
        for kind, ms in until_in_force_ms(lab, balancer, port, rounds).items():
            table.setdefault(f"a ban{among} is in force on three load balancers, {kind}, ms", {})[name] = ms

    wait_shared_secret(lab)
    serve()
    # This compiles the program that ends flows, before anything is timed.
    api.KillFlows(pb.KillFlowsRequest(choice={"service": own["name"]}))
    ban_one("gale", gale, GALE_PORT)
    ban_one("HAProxy", Haproxy(lab), HAPROXY_PORT)
    began_ns = time.monotonic_ns()
    term = api.GetLocalStatus(pb.GetLocalStatusRequest()).term
    bans_s = timed(lambda: gale.ban(many[1:], True))
    ban_one("gale", gale, GALE_PORT, " among 100,000")
    bulk = {
        "100,000 bans are in force, s": bans_s,
        "a list of 100,000 is in force, s": timed(lambda: serve(deny=many)),
        "elections and ended leases meanwhile": api.GetLocalStatus(pb.GetLocalStatusRequest()).term
        - term
        + sum(held_since_ns(pid) > began_ns for pid in pids),
        "memory of the largest gale-lb with both, MB": max(usage(pid).resident_mb for pid in pids),
    }
    return table | {label: {"gale": value} for label, value in bulk.items()}


def packet_costs(mode: str, rounds: int) -> dict[str, float]:
    """Return the nanoseconds per packet with and without bans and lists. The cases alternate on the same maps."""
    rig = Rig(mode)
    family = Family(4, "tcp")
    many = random_addresses(NETWORKS_MAX)
    packet.fill(rig, family, CLIENTS)
    case = packet.cases(mode, family, [CLIENTS])[0]
    maps = rig.maps
    plain = maps.directory
    own = tuple(f"100.64.{number >> 8}.{number & 255}" for number in range(CLIENTS))
    cases = {
        "no list, no ban": (False, None),
        "100,000 bans of others": (True, None),
        "`allow` with two networks": (False, AccessList.of(("10.0.0.0/8", "100.64.0.0/10"))),
        "`allow` with 100,000 addresses": (False, AccessList.of(own + many[CLIENTS:])),
    }
    maps.access.set_bans(0, set(many))
    timings = {label: packet.Timing(rig, PACKETS) for label in cases}
    ban_filter = rig.map["ban_filter"].mmap()
    for _ in range(3 * rounds):
        for label, (has_bans, access_list) in cases.items():
            ban_filter[0] = has_bans
            if access_list:
                maps.access.load(access_list)
            digest = access_list.digest if access_list else 0
            entries = {index: replace(entry, access=digest) for index, entry in plain.entries.items()}
            maps.write_directory(replace(plain, entries=entries))
            timings[label].once(case)
    return {label: timing.figures()[0].ns for label, timing in timings.items()}


@click.command()
@click.option("--quick", is_flag=True, help="Run fewer rounds.")
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Keep journals here.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, disk: Path, file: Path | None) -> None:
    """Measure what access lists and bans cost."""
    disk.mkdir(parents=True, exist_ok=True)
    rounds = ROUNDS[quick]
    costs = Table()
    try:
        with (
            large_lab(LabOptions(nodes=1, agentless=True, floating=True), disk, "gale-bans") as lab,
            apis(lab) as by_name,
        ):
            times = in_a_cluster(lab, by_name, rounds)
        for mode in ("l4", "l2"):
            for label, ns in packet_costs(mode, rounds).items():
                costs.setdefault(f"a packet of an open flow, {label}, ns", {})[mode] = ns
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    for label, row in (times | costs).items():
        row.update({name: round(value, 1) for name, value in row.items()})
        print(f"{label}: {row}")
    if file:
        file.write_text(json.dumps({"results": [times, costs], "rounds": rounds}, indent=1) + "\n")


if __name__ == "__main__":
    main()
