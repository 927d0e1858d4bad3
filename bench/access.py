"""Measures how soon a ban is in force on three load balancers, what 100,000 networks do to them, and what lists and
bans add to a packet."""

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
from bench.services import WITHIN_S, apis, apply, lagging, service, wait_answered
from gale.core.access.bans import split_networks
from gale.core.access.networks import NETWORKS_MAX, AccessList
from gale.errors import GaleError, LabError
from gale.lab import netns, processes
from gale.lab.cluster import Lab
from gale.lab.options import LabOptions
from gale.lab.topology import NODE_HTTP_PORT
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import ManagementServiceStub

ROUNDS = {True: 5, False: 20}  # by `quick`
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
    """Addresses all over the Internet, and none of a lab or of the benchmark's clients."""
    return tuple(str(IPv4Address(number)) for number in Random(count).sample(range(101 << 24, 224 << 24), count))


class Gale:
    def __init__(self, by_name: Mapping[str, ManagementServiceStub]) -> None:
        self._apis = list(by_name.values())

    def ban(self, networks: tuple[str, ...], on: bool) -> None:
        """Asks the load balancers by turns. Returns when the maps of each have it."""
        self._apis.append(api := self._apis.pop(0))
        parts = [pb.SetClientBansRequest(networks=part, on=on) for part in split_networks(networks)]
        api.SetClientBans(iter(parts), timeout=WITHIN_S)
        wait(lambda: lagging({"lb-0": api}), WITHIN_S)


class Haproxy:
    """One on each load balancer, which ends with the lab. Its bans are in memory only, and leave connections open."""

    def __init__(self, lab: Lab) -> None:
        self._sockets = [str(lab.store.state(lb.name) / "haproxy.sock") for lb in lab.topology.lbs]
        node = f"{lab.topology.node_instances[0].private}:{NODE_HTTP_PORT}"
        for lb, at in zip(lab.topology.lbs, self._sockets, strict=True):
            file = Path(at).with_suffix(".cfg")
            file.write_text(HAPROXY.format(socket=at, port=HAPROXY_PORT, node=node))
            processes.spawn(lb.namespace, ["haproxy", "-db", "-f", str(file)], lab.store.log(f"{lb.name}-haproxy"))

    def ban(self, networks: tuple[str, ...], on: bool) -> None:
        for at in self._sockets:
            with socket.socket(socket.AF_UNIX) as runtime:
                runtime.connect(at)
                runtime.sendall(f"{'add' if on else 'del'} acl #1 {networks[0]}\n".encode())
                if said := runtime.recv(1_000).strip():
                    raise LabError(f"haproxy: {said.decode()}")


def until_in_force_ms(lab: Lab, balancer: Gale | Haproxy, port: int, rounds: int) -> dict[str, float]:
    """The client is answered before each ban, and must not be after it."""
    client, endpoints, took_ms = lab.topology.client, [(lb.public, port) for lb in lab.topology.lbs], []
    for _ in range(rounds):
        wait_answered(lab, list(endpoints))
        took_ms.append(1_000 * timed(lambda: balancer.ban((client.public,), True)))
        if netns.inside(client.namespace, lambda: any(map(responds, endpoints))):
            raise LabError("a banned client is answered")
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
    api, gale, pids = by_name["lb-0"], Gale(by_name), [pid_of(lab, name) for name in by_name]
    table, many, own = Table(), random_addresses(NETWORKS_MAX), service(0, port=GALE_PORT, addresses=["own"])

    def serve(**keys: object) -> None:
        apply(api, [own | keys])
        wait(lambda: lagging(by_name), WITHIN_S, pause_s=0.05)

    def ban_one(name: str, balancer: Gale | Haproxy, port: int, among: str = "") -> None:
        for kind, ms in until_in_force_ms(lab, balancer, port, rounds).items():
            table.setdefault(f"a ban{among} is in force on three load balancers, {kind}, ms", {})[name] = ms

    wait(lambda: next((name for name in by_name if "share a new secret" not in lab.log(name)), None), WITHIN_S)
    serve()
    api.KillFlows(pb.KillFlowsRequest(choice={"service": own["name"]}))  # compiles the program that ends flows
    ban_one("gale", gale, GALE_PORT)
    ban_one("HAProxy", Haproxy(lab), HAPROXY_PORT)
    began_ns, term = time.monotonic_ns(), api.GetLocalStatus(pb.GetLocalStatusRequest()).term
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
    """Nanoseconds. The cases take turns, on the same maps."""
    rig, family, many = Rig(mode), Family(4, "tcp"), random_addresses(NETWORKS_MAX)
    packet.fill(rig, family, CLIENTS)
    case, maps, plain = packet.cases(mode, family, [CLIENTS])[0], rig.maps, rig.maps.directory
    own = tuple(f"100.64.{number >> 8}.{number & 255}" for number in range(CLIENTS))
    cases = {
        "no list, no ban": (False, None),
        "100,000 bans of others": (True, None),
        "`allow` with two networks": (False, AccessList.of(("10.0.0.0/8", "100.64.0.0/10"))),
        "`allow` with 100,000 addresses": (False, AccessList.of(own + many[CLIENTS:])),
    }
    maps.access.set_bans(0, set(many))
    timings, any_ban = {label: packet.Timing(rig, PACKETS) for label in cases}, rig.map["ban_filter"].mmap()
    for _ in range(3 * rounds):
        for label, (any_ban[0], listed) in cases.items():
            if listed:
                maps.access.load(listed)
            entries = {at: replace(each, access=listed.digest if listed else 0) for at, each in plain.entries.items()}
            maps.write_directory(replace(plain, entries=entries))
            timings[label].once(case)
    return {label: timing.figures()[0].ns for label, timing in timings.items()}


@click.command()
@click.option("--quick", is_flag=True, help="With fewer rounds.")
@click.option("--disk", type=click.Path(path_type=Path), default=DISK, show_default=True, help="Where journals go.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures there.")
def main(quick: bool, disk: Path, file: Path | None) -> None:
    """What lists and bans cost."""
    disk.mkdir(parents=True, exist_ok=True)
    rounds, costs = ROUNDS[quick], Table()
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
