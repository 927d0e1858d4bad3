"""Finds out whether nodes really serve: from gale-lb's state, and by connecting to node ports and to kube-proxy."""

import asyncio
import errno
import os
import random
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import count
from typing import NamedTuple

import structlog

from gale.core.config.check import Check
from gale.core.config.service import ip_version
from gale.kubernetes.members import member_addresses
from gale.kubernetes.objects import Json
from gale.kubernetes.status import Observations, has_tcp_node_port
from gale.net.probe import probe
from gale.rpc.client import OperatorLink
from gale.rpc.v1 import api_pb2 as pb

log = structlog.get_logger()

TIMEOUT_S = 2.0  # A connection to a node may take this long.
ASK_S = 60.0  # A call to gale-lb may take this long.
POLL_S = 0.3  # gale-lb is polled this often.
NODE_PORT_S = 5.0  # A node port is tried about this often.
HEALTH_PORT_S = 1.5  # The health ports are tried this often.
SAMPLE = 9  # This many nodes are probed at once.
FAILURES = 2  # A result counts only after it has occurred this many times in a row.
AT_ONCE = 32  # This many node ports are tried at once.
# A load balancer needs no IPv6 address of its own to forward IPv6, and then cannot try the node port.
NO_OWN_ADDRESS = tuple(map(os.strerror, (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)))


class HealthPorts:
    """HealthPorts finds out whether kube-proxy's health port can be used for checks.

    k3s binds that port to 127.0.0.1, and some network plugins have none. If one node does not respond, its kube-proxy
    is broken. If most nodes do not, the port says nothing about any of them.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self._contradictions = 0  # This counts the consecutive results that contradict `usable`.
        self.usable: bool | None = None

    async def probe_sample(self, nodes: Sequence[str]) -> bool:
        """Probe a sample of the nodes, and return whether `usable` has changed."""
        asked = sorted(nodes)[:: len(nodes) // SAMPLE + 1]
        if not asked:
            return False
        check = Check(http="/healthz", port=self._port, status="200,503")
        results = await asyncio.gather(*(probe(check, TIMEOUT_S, address) for address in asked))
        usable = 2 * sum(not result.problem for result in results) >= len(asked)
        self._contradictions = self._contradictions + 1 if usable != self.usable else 0
        if self.usable is not None and self._contradictions < FAILURES:
            return False
        if not usable:
            log.warning("most Nodes do not answer at kube-proxy's health port: checking node ports", port=self._port)
        elif self.usable is not None:
            log.info("Nodes answer at kube-proxy's health port: checking it again", port=self._port)
        self.usable, self._contradictions = usable, 0
        return True

    async def follow(self, nodes: Callable[[], Sequence[str]], changed: Callable[[], None]) -> None:
        """Keep `usable` up to date, until cancelled."""
        while True:
            await asyncio.sleep(HEALTH_PORT_S)
            if await self.probe_sample(nodes()):
                changed()


class _NodePort(NamedTuple):
    """This is a node port to try, and the nodes at which to try it."""

    port: int
    nodes: tuple[tuple[str, ...], ...]  # These are the members' addresses, for each IP version of the table.


class ServingObserver:
    """The ServingObserver keeps `seen` up to date for the tables that were last passed to `want`."""

    def __init__(self, link: OperatorLink, changed: Callable[[], None]) -> None:
        self._link = link
        self._changed = changed
        self.seen = Observations()
        self._tables: Mapping[str, Json] = {}
        self._node_ports: Mapping[str, _NodePort] = {}
        self._turns = asyncio.Semaphore(AT_ONCE)

    def want(self, tables: Iterable[Json], addresses6: Mapping[str, str]) -> None:
        """Observe these tables from now on, and forget the results that no longer apply."""
        before = self._node_ports
        self._tables = {table["name"]: table for table in tables}
        self._node_ports = {
            name: _node_port(table, addresses6) for name, table in self._tables.items() if has_tcp_node_port(table)
        }
        self.seen.routing = {name: why for name, why in self.seen.routing.items() if name in self._tables}
        for name in [*self.seen.node_ports]:
            if name not in self._node_ports or self._node_ports[name].port != before[name].port:
                del self.seen.node_ports[name]

    async def run(self) -> None:
        """Observe until cancelled. Raises RemoteError."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_routing())
            tasks: dict[str, tuple[_NodePort, asyncio.Task[None]]] = {}
            while True:
                for name in [name for name, (target, _) in tasks.items() if self._node_ports.get(name) != target]:
                    tasks.pop(name)[1].cancel()
                for name in self._node_ports.keys() - tasks.keys():
                    target = self._node_ports[name]
                    tasks[name] = target, group.create_task(self._follow_node_port(name, target))
                await asyncio.sleep(POLL_S)

    async def _follow_routing(self) -> None:
        """Ask gale-lb whether each table has a healthy member and a holder, whenever something has changed."""
        last_inputs: object = None
        while True:
            began_s = time.monotonic()
            local = await self._link.ask("GetLocalStatus", pb.GetLocalStatusRequest(), ASK_S)
            tables, reasons = self._tables, dict(local.not_serving)
            unknown = tables.keys() - self.seen.routing.keys()
            if tables and (unknown or last_inputs != (local.applied_index, tables, reasons)):
                last_inputs = local.applied_index, tables, reasons
                services = (await self._link.ask("GetServices", pb.GetServicesRequest(), ASK_S)).services
                pools = (await self._link.ask("GetAddresses", pb.GetAddressesRequest(), ASK_S)).addresses
                unheld = {address for pool in pools if not pool.holder for address in pool.in_use}
                routing = {
                    service.name: _problem(service, tables[service.name], unheld, reasons)
                    for service in services
                    if service.name in tables
                }
                if routing != self.seen.routing:
                    self.seen.routing = routing
                    self._changed()
            # Listing thousands of services is work for gale-lb, which must have time left for everything else.
            await asyncio.sleep(max(POLL_S, min(2 * (time.monotonic() - began_s), NODE_PORT_S)))

    async def _follow_node_port(self, name: str, target: _NodePort) -> None:
        """Keep trying a node port. kube-proxy's health says nothing about a firewall in front of it, or the pods."""
        failures = 0
        answered = set[str]()
        for attempt in count():
            async with self._turns:
                problems = [await _try_node_port(target.port, nodes, answered) for nodes in target.nodes]
            problem = next(filter(None, problems), "")
            failures = failures + 1 if problem else 0
            wanted = self._node_ports.get(name) == target
            if wanted and not 0 < failures < FAILURES and self.seen.node_ports.get(name) != problem:
                self.seen.node_ports[name] = problem
                self._changed()
            soon = problem and (attempt < 10 or failures < FAILURES)
            await asyncio.sleep(0.5 if soon else NODE_PORT_S * random.uniform(0.5, 1))


def _node_port(table: Json, addresses6: Mapping[str, str]) -> _NodePort:
    ipv4 = tuple(member_addresses(table, draining=False))
    by_version = {4: ipv4, 6: tuple(filter(None, map(addresses6.get, ipv4)))}
    return _NodePort(
        table.get("target_port") or table["port"],
        tuple(by_version[ip_version(address)] for address in table["addresses"]),
    )


async def _try_node_port(port: int, nodes: Sequence[str], answered: set[str]) -> str:
    """Return why none of a sample of the nodes accepts a connection, or an empty string if one does.

    `answered` remembers a node that has accepted one, which is tried first next time.
    """
    if not nodes:
        return "none of its nodes has an address of the Service's IP version"
    problems: dict[str, str] = {}
    for asked in ([*answered.intersection(nodes)], random.sample(nodes, min(SAMPLE, len(nodes)))):
        results = await asyncio.gather(*(probe(Check(tcp=port), TIMEOUT_S, address) for address in asked))
        problems = {address: result.problem for address, result in zip(asked, results, strict=True)}
        answered.difference_update(asked)
        for address, problem in problems.items():
            if not problem or (":" in address and problem in NO_OWN_ADDRESS):
                answered.add(address)
                return ""
    remedy = "check the pods, kube-proxy, and that nodes admit the load balancers there"
    return f"no node answers at node port {port} over IPv{ip_version(nodes[0])} ({min(problems.values())}): {remedy}"


def _problem(status: pb.ServiceStatus, table: Json, unheld: set[str], reasons: Mapping[str, str]) -> str:
    """Return why gale-lb forwards no new flows of a table, or an empty string if it does."""
    if unheld.intersection(status.addresses):
        return "no load balancer holds the address: see gale-ctl address list"
    if status.routing:
        return ""
    example = next((f" ({reasons[node]})" for node in member_addresses(table) if node in reasons), "")
    return f"no node passes its check for port {status.port}{example}: see gale-ctl service show {status.name}"
