"""Builds the cluster of a chaos run, and operates it without blocking the clients and servers in the event loop."""

import asyncio
import json
import os
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from google.protobuf.message import Message

from e2e.chaos.bgp import start_bgp
from e2e.chaos.delay import delay_client
from e2e.chaos.observers import follow_holders
from e2e.chaos.records import Timeline
from e2e.chaos.services import SERVICES, Service, services_toml
from gale.core.floating.flow_sharing import NEVER_MS
from gale.errors import GaleError, LabError
from gale.rpc.client import Server, ask
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.topology import API_PORT, PREFIX_LENGTHS, Segment, address
from gale_lab.view import host
from tests.support import released
from tests.support.ctl import PROGRAM, Ctl
from tests.support.labs import lab_prefix

WAIT_S = 180.0
ASK_S = 20.0
ROUND_TRIP_S = 0.05
MIRROR_PORT = 9091  # The kernel's messages come from the port beside Raft's.
LEARNING_S = 60
CLIENT_HOSTS = range(201, 217)
CLIENT_SETTINGS = ["net.ipv4.ip_local_port_range=20000 22999"]
"""The client's addresses share few ports, so that they compete for the same source ports as on a busy service."""
TCP_SETTINGS = [
    f"net.ipv4.tcp_{key}" for key in ("rto_max_ms=4000", "retries2=100", "orphan_retries=100", "syn_retries=30")
]
"""TCP retransmits at least every 4 seconds where the kernel allows that, but does not give up any sooner."""


@dataclass(frozen=True, slots=True)
class Setup:
    """A Setup says how a cluster differs from three load balancers with a floating address, XDP and no TLS."""

    pair: bool = False  # There are only two load balancers.
    tc: bool = False
    tls: bool = False  # The cluster's own connections use TLS.
    distant: bool = False  # The client's round trip takes 50 ms.
    bgp: bool = False
    upgrade: bool = False  # The cluster starts with the previous release.


async def until(missing: Callable[[], Awaitable[object]], within_s: float = WAIT_S, pause_s: float = 0.2) -> None:
    """Wait until `missing` returns nothing. Raises LabError with its last result if that takes too long."""
    deadline = time.monotonic() + within_s
    while what := await missing():
        if time.monotonic() > deadline:
            raise LabError(f"after {within_s:g} s: {what}")
        await asyncio.sleep(pause_s)


async def until_accepted(call: Callable[[], Awaitable[object]]) -> None:
    """Repeat a call while the cluster refuses it."""

    async def refusal() -> GaleError | None:
        try:
            await call()
        except GaleError as error:
            return error
        return None

    await until(refusal)


class Cluster:
    """A Cluster is a lab with two or three load balancers and three nodes.

    `setup` is a name such as "floating" or "tc+tls". `holders` has the load balancer of each floating address, which
    with BGP are the source addresses. `away` has the machines that suffer a fault at present, and `outdated` those that
    still run the previous release.
    """

    def __init__(self, setup: str, services: Sequence[Service] = SERVICES, timeline: Timeline | None = None) -> None:
        self.lab = Lab(lab_prefix("gale-chaos"))
        self.faults = Faults(self.lab)
        self.setup = Setup(**{part: True for part in setup.split("+") if part != "floating"})
        self.services = services
        self.timeline = timeline or Timeline()
        self.options = self.lab_options()
        self.topology = self.options.topology(self.lab.prefix)
        self.lbs = [lb.name for lb in self.topology.lbs]
        self.nodes = [node.name for node in self.topology.node_instances]
        self.targets = dict(self.topology.lbs[0].serves)
        self.sources = {
            version: [address(Segment.PUBLIC.number, number, version) for number in CLIENT_HOSTS]
            for version in self.targets
        }
        self.addresses = [self.targets[4]]
        if self.setup.bgp:
            self.addresses = [self.topology.source(number)[0] for number in range(len(self.lbs))]
        self.holders: dict[str, str] = {}
        self.away: set[str] = set()
        self.outdated = set(self.lbs if self.setup.upgrade else ())
        self._release = TemporaryDirectory(prefix="gale-release-")

    # Building and removing

    def lab_options(self) -> LabOptions:
        return LabOptions(
            load_balancers=2 if self.setup.pair else 3,
            modes=("l4", "l2") if any(service.mode != "l4" for service in self.services) else ("l4",),
            ipv6=True,
            floating=not self.setup.bgp,
            routed=self.setup.bgp,
            tls=self.setup.tls,
            hook="tc" if self.setup.tc else "xdp",
            checks_timeout="5s",
            checks_before_routing=1,
            learning_time=f"{LEARNING_S}s",
        )

    def build(self) -> None:
        """Build the lab, and wait until its nodes get traffic. This blocks."""
        self.lab.down()
        environment = {}
        if self.setup.upgrade:
            released.unpack(Path(self._release.name), released.PREVIOUS)
            environment = {"PYTHONPATH": self._release.name}
        with patch.dict(os.environ, environment):
            self.lab.up(self.options)
        with self.lab.edit_record() as record:
            record.environments = dict.fromkeys(self.outdated, environment)
        self.prepare_network()
        self.lab.wait_routing(WAIT_S)

    def prepare_network(self) -> None:
        if self.setup.bgp:  # The switch learns the holders of the source addresses from their announcements.
            self.run("switch", ["sysctl", "net.ipv4.conf.private.arp_accept=1"])
            start_bgp(self.lab)
        if self.setup.distant:
            delay_client(self.lab, ROUND_TRIP_S)
        additions = [
            f"address add {source}/{PREFIX_LENGTHS[version]} dev public\n"
            for version, sources in self.sources.items()
            for source in sources
        ]
        self.run("client", ["ip", "-batch", "-"], "".join(additions))
        self.run("client", ["sysctl", *CLIENT_SETTINGS])
        for machine in ("client", *self.nodes):
            self.run(machine, ["sysctl", "--ignore", *TCP_SETTINGS])

    async def add_services(self) -> None:
        file = self.lab.store.directory / "services.toml"
        file.write_text(services_toml(self.services))
        await self.ctl("apply", str(file))
        await until(self.complaints)
        if not self.setup.tc and not self.setup.upgrade:
            await until(self._replies_in_tc)

    async def _replies_in_tc(self) -> list[str]:
        """Return the reasons of the load balancers that do not forward replies in XDP, as those on real cards do."""
        reasons = (lb["hook_reason"] or "no programs are attached" for lb in (await self.status())["load_balancers"])
        return [reason for reason in reasons if "replies are forwarded in XDP" not in reason]

    async def follow_holders(self) -> None:
        """Keep `holders` up to date, until this is cancelled."""
        observer, side = ("switch", "private") if self.setup.bgp else ("client", "public")
        machines = {}
        for name in self.lbs:
            (link,) = json.loads(await asyncio.to_thread(self.run, name, ["ip", "-json", "link", "show", side]))
            machines[link["address"]] = name
        await follow_holders(f"{self.lab.prefix}-{observer}", self.addresses, machines, self.holders, self.timeline)

    def remove(self, logs: Path) -> None:
        """Copy the programs' logs into a folder, and remove the lab. This blocks."""
        logs.mkdir(parents=True, exist_ok=True)
        for log in self.lab.store.directory.glob("*/*.log"):
            shutil.copy(log, logs)
        self.lab.down()
        self._release.cleanup()

    # Operating

    def run(self, machine: str, command: Sequence[str], text: str = "") -> str:
        """Run a command on a machine or on the switch, and return its output. This blocks."""
        return processes.run_command(processes.namespace_command(f"{self.lab.prefix}-{machine}", command), text)

    def change_routes(self, machine: str, verb: str, *others: str) -> None:
        """Add or delete routes that keep a machine from reaching the private addresses of others. This blocks."""
        routes = [
            f"route {verb} blackhole {self.topology.instance(other).address('private', version)}\n"
            for other in others
            for version in self.targets
        ]
        self.run(machine, ["ip", "-batch", "-"], "".join(routes))

    def drop_replication(self, name: str, percent: int) -> None:
        """Let the switch drop this share of a load balancer's kernel messages and stream, but not Raft. This blocks."""
        peers = ", ".join(map(self.private_address, self.lbs))
        packets = f"ip saddr {self.private_address(name)} ip daddr {{ {peers} }}"
        rules = [
            "add table bridge replication",
            "add chain bridge replication loss { type filter hook forward priority 0; }",
            "flush chain bridge replication loss",
        ]
        for port in (f"udp sport {MIRROR_PORT}", f"tcp sport {API_PORT}") if percent else ():
            rules.append(
                f"add rule bridge replication loss {packets} {port} numgen random mod 100 <= {percent - 1} drop"
            )
        self.run("switch", ["nft", "--file", "-"], "\n".join(rules) + "\n")

    def private_address(self, name: str) -> str:
        return str(self.topology.instance(name).private)

    def _server(self, name: str = "") -> Server:
        """Return the API socket of this load balancer, or of one that has no fault."""
        name = name or next(lb for lb in self.lbs if lb not in self.away)
        return Server(f"unix:{self.lab.store.state(name)}.sock")

    async def ask(self, method: str, request: Message, name: str = "") -> dict[str, Any]:
        """Call the management API. gale-ctl would take too long to start for faults that must follow each other."""
        return to_dict(await ask(self._server(name), method, request, ASK_S))

    async def status(self) -> dict[str, Any]:
        return await self.ask("GetClusterStatus", pb.GetClusterStatusRequest())

    async def ctl(self, *words: str) -> None:
        """Run gale-ctl, which itself waits for the end of an election. Raises LabError if it fails."""
        ctl = Ctl(self._server().address, PROGRAM)  # In this process, it would delay the clients and servers.
        result = await asyncio.to_thread(ctl.run, "", *words, "--timeout", 60, code=None)
        if result.returncode:
            raise LabError(f"gale-ctl {' '.join(words)}: {result.stderr.strip()}")

    async def move(self, floating: str, to: str) -> None:
        """Move an address. Raises GaleError if the cluster refuses."""
        await self.ask("MoveAddress", pb.MoveAddressRequest(address=floating, to=self.private_address(to)))

    async def set_drained(self, name: str, on: bool) -> None:
        """Drain or undrain a load balancer through its own API, and try again while the cluster refuses."""
        request = pb.DrainLoadBalancerRequest(load_balancer=self.private_address(name), on=on)
        await until_accepted(lambda: self.ask("DrainLoadBalancer", request, name))

    async def leader(self) -> str:
        """Return the name of the Raft leader, or an empty string during an election."""
        status = await self.status()
        leaders = {host(lb["address"]) for lb in status["load_balancers"] if lb["role"] == "leader"}
        return next((name for name in self.lbs if self.private_address(name) in leaders), "")

    async def complaints(self) -> list[str]:
        """Return everything that the cluster's status says is wrong."""
        try:
            status = await self.status()
        except GaleError as error:
            return [str(error)]
        said = [*status["degraded"], *status["unheld"].values(), *([] if status["quorum"] else ["there is no quorum"])]
        for lb in status["load_balancers"]:
            if lb["role"] not in ("leader", "follower"):
                said.append(f"{lb['address']} is {lb['role']}")
            said += [f"{lb['address']}: {lb[key]}" for key in ("reason", "degraded", "problems") if lb[key]]
        return said + [f"{node['id']} is {node['phase']}" for node in status["nodes"] if node["phase"] != "routing"]

    async def missing_members(self) -> str | None:
        """Return None once every load balancer answers and has a quorum. It may still lack flows."""
        self.lab.check_running(*self.lbs)
        for name in self.lbs:
            with suppress(GaleError):
                if (await self.ask("GetLocalStatus", pb.GetLocalStatusRequest(), name))["quorum"]:
                    continue
            return f"{name} does not answer, or has no quorum"
        return None

    async def unready_members(self) -> str | None:
        """Return None once every load balancer reports ready, which is what an operator would wait for."""
        for name in self.lbs:
            page = await asyncio.to_thread(self.lab.run, name, ["curl", "-sS", "http://127.0.0.1:5556/readyz"])
            if not page.stdout.startswith("ready"):
                return f"{name} is not ready: {page.stdout}{page.stderr}"
        return None

    async def missing_standbys(self) -> str | None:
        """Return None once every load balancer that was away has joined the replication again, as its status says.

        A holder that dies before then takes the only copy of its flows with it. This does not wait for any new flow.
        """
        if missing := await self.missing_members():
            return missing
        for name in self.lbs:
            status = await self.ask("GetLocalStatus", pb.GetLocalStatusRequest(), name)
            copies = {host(peer): entry for peer, entry in status["replication"].items()}
            if not status["attachments"]:
                return f"{name} does not forward"
            for holder in set(self.holders.values()) - {name}:
                entry = copies.get(self.private_address(holder))
                if not entry or entry["lag_ms"] >= NEVER_MS or not entry["mirrored"]:
                    return f"{name} does not follow {holder}: {entry}"
        return None
