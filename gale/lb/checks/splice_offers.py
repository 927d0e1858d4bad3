"""Learns the TCP options of the servers behind spliced ports, and tells the packet path what it may offer clients.

A server is asked as soon as it owns slots, and again every few seconds. One that does not answer keeps its last result.
gale/core/flows/splice_offers.py makes the decisions.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from gale.contracts import Clock
from gale.core.conditions import Condition, Severity
from gale.core.config.service import ip_version
from gale.core.flows.splice_offers import TcpOptions, best_options, common_options, drawbacks
from gale.core.forwarding.view import View, table_for
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.listening.directory import Directory
from gale.dataplane.settings import SPLICE
from gale.lb.checks.syn_probe import ask_for_options
from gale.lb.loop.feature import Feature
from gale.runtime.runner import in_slices

ROUND_MS = 5_000
AT_ONCE = 100  # A round asks this many servers again, starting with those that have waited longest.
SILENT_ROUNDS = 3  # A server that has never answered is reported after it was asked this often.

SERVER_OPTIONS = Condition(
    "server options", severity=Severity.WARNING, cleared_event="a server's TCP options no longer cause trouble"
)


class Server(NamedTuple):
    address: str
    port: int


class SpliceOffers(Feature):
    """SpliceOffers keeps the offers of all spliced ports up to date. `source_for` gives the source for a server."""

    name = "server options"

    def __init__(self, dataplane: Callable[[], BpfDataplane], source_for: Callable[[str], str], clock: Clock) -> None:
        super().__init__(clock)
        self._dataplane = dataplane
        self._source_for = source_for
        self._options: dict[Server, TcpOptions | None] = {}  # The server that was asked last comes last.
        self._failures = Counter[Server]()
        self._errors: dict[Server, str] = {}
        self._ports: dict[frozenset[Server], list[int]] = {}  # the listeners that lead to each group of servers
        self._directory, self._view = Directory({}), View()  # what `_ports` was derived from
        self._asking_new = self.add_job(lambda: self.ask_new_servers() if self._has_changes() else None, every_ms=0)
        self.add_job(lambda: self.ask_again() if self._ports else None, ROUND_MS)

    async def ask_new_servers(self) -> None:
        """Find out which servers are behind each port now, ask the new ones, and write the offers."""
        while self._is_outdated():
            plane = self._dataplane()
            self._directory = plane.directory
            self._view = replace(plane.view, nodes=dict(plane.view.nodes), slots=dict(plane.view.slots))
            ports = await _servers_behind_ports(self._directory, self._view)
            servers = set[Server]().union(*ports)
            for gone in self._options.keys() - servers:
                del self._options[gone], self._failures[gone]
                self._errors.pop(gone, None)
            new = sorted(servers - self._options.keys())
            self._options |= dict.fromkeys(new)
            for start in range(0, len(new), AT_ONCE):
                await asyncio.gather(*map(self._ask, new[start : start + AT_ONCE]))
            self._ports = ports
            await self._publish()

    async def ask_again(self) -> None:
        """Ask some of the known servers again, and write the offers."""
        await asyncio.gather(*map(self._ask, list(islice(self._options, AT_ONCE))))
        if not self._asking_new.is_running:  # Otherwise servers are still missing, and that job writes the offers.
            await self._publish()

    def _has_changes(self) -> bool:
        return (SPLICE in self._dataplane().directory.features or bool(self._ports)) and self._is_outdated()

    def _is_outdated(self) -> bool:
        plane, view = self._dataplane(), self._view
        return plane.directory is not self._directory or (plane.view.nodes, plane.view.slots) != (
            view.nodes,
            view.slots,
        )

    async def _ask(self, server: Server) -> None:
        options, error = None, ""
        try:
            options = await ask_for_options(self._source_for(server.address), *server)
        except OSError as failure:
            error = failure.strerror or str(failure)
        if server in self._options:
            previous = self._options.pop(server)
            self._options[server], self._errors[server] = options or previous, error
            self._failures[server] = self._failures[server] + 1 if error and not previous else 0

    async def _publish(self) -> None:
        """Write the offers, and report the servers that need attention. A port without results keeps its offer."""
        ports = self._ports
        offers: dict[int, TcpOptions] = {}
        findings = dict(self._silent_servers())
        async for servers, listeners in in_slices(ports.items()):
            if known := {server: options for server in servers if (options := self._options.get(server))}:
                offers |= dict.fromkeys(listeners, common_options(known.values()))
                best = best_options(known.values())
                for server, options in known.items():
                    if text := "; it also ".join(drawbacks(options, best)):
                        findings[server] = text
        if ports is self._ports and self._directory is self._dataplane().directory:
            self._dataplane().offers.set_options(offers)
            self._conditions.report_all(SERVER_OPTIONS, (_condition(*finding) for finding in sorted(findings.items())))

    def _silent_servers(self) -> Iterator[tuple[Server, str]]:
        for server, failures in self._failures.items():
            if failures >= SILENT_ROUNDS:
                remedy = f"let it accept connections from {self._source_for(server.address)}"
                yield server, f"does not tell its TCP options ({self._errors[server]}), so uploads may hang: {remedy}"


async def _servers_behind_ports(directory: Directory, view: View) -> dict[frozenset[Server], list[int]]:
    """Return the servers behind each spliced port, with the numbers of the listeners that answer SYNs for them.

    The ports of a range are taken to have the same options, so only the first one is asked.
    """
    answering = {entry.key: number for number, entry in directory.entries.items() if entry.chained and entry.splicing}
    by_service: dict[tuple[str, int], frozenset[Server]] = {}
    by_listener = defaultdict[int, frozenset[Server]](frozenset)
    async for entry in in_slices(directory.entries.values()):
        if entry.served and entry.key in answering and (service := directory.service_of(entry)):
            version = ip_version(entry.address)
            if (service, version) not in by_service:
                owners = view.owners(table_for(service, version, view.slots))
                by_service[service, version] = frozenset(
                    Server(address, node.port or entry.target_port)
                    for node in filter(None, map(view.nodes.get, owners))
                    for address in (node.address, node.address6)
                    if address and ip_version(address) == version
                )
            by_listener[answering[entry.key]] |= by_service[service, version]
    ports = defaultdict[frozenset[Server], list[int]](list)
    for number, servers in by_listener.items():
        ports[servers].append(number)
    return ports


def _condition(server: Server, text: str) -> Condition:
    name = f"{server.address} port {server.port}"
    return SERVER_OPTIONS.because(f"the server {name}, whose connections gale splices, {text}", subject=name)
