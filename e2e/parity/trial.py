"""Runs one scenario through both products at once, and records what clients and servers observe."""

import itertools
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path as FilePath

from e2e.comparison.clients import Clients
from e2e.parity.backends import Backend, Database
from e2e.parity.connections import TCP_KINDS, Connection, FinishSignal, Flow, Path, Transaction, arrive, probe_server
from e2e.parity.outcomes import (
    ALL_SERVED,
    FIRST,
    HANGS,
    MEANWHILE,
    NEW,
    SOME_FAIL,
    SPARE,
    Cell,
    Outcome,
    Row,
    complaint,
)
from e2e.parity.products import (
    DATABASE,
    HEADER,
    PLAIN,
    SERVER_NAME,
    Allocation,
    ImportingGale,
    Settings,
    TcpPeer,
    UdpPeer,
)
from e2e.parity.server import ENDED, WORKS
from gale_lab.cluster import Lab
from gale_lab.processes import run_command
from tests.support.client_hello import client_hello
from tests.support.dns_server import DnsServer
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

PEER, GALE = PRODUCTS = ("peer", "gale")
MACHINE = "node-0"
QUIET_S = 10.0
"""Nothing counts as unharmed, or as hanging, before it has been watched for this long."""
POLL_S = 1.0


@dataclass(frozen=True)
class Scenario:
    """A Scenario is an event and the peer's known reaction to it. It fails if the peer does something else."""

    name: str  # The table of differences in docs/MIGRATING.md uses this name.
    event: Callable[["Trial"], None]
    old: str  # The peer's clients see this in connections from before the event.
    new: str  # The peer's clients see this in new connections after the event.
    settings: Settings = field(default_factory=Settings)
    kinds: tuple[type[Connection], ...] = (*TCP_KINDS, Transaction)
    server: type[Backend] = Backend
    planned: bool = False  # New connections also arrive during the event, and the peer serves them all.


@dataclass(frozen=True)
class Stage:
    """All scenarios share these parts of the lab."""

    lab: Lab
    folder: FilePath
    gale: ImportingGale
    database: Database
    dns: DnsServer


class Trial:
    """A Trial is one run of a scenario. Events use `server`, `peer`, `gale`, `reconfigure`, `wait_for` and
    `connect`."""

    def __init__(self, stage: Stage, scenario: Scenario, number: int, rows: Iterable[Row]) -> None:
        self.stage, self.scenario, self.gale, self.settings = stage, scenario, stage.gale, scenario.settings
        self.rows = [row for row in rows if row.event == scenario.name]
        self.udp = Flow in scenario.kinds
        self.client_address = f"10.77.1.{60 + number}"
        self.services = (PLAIN,) if self.udp else (PLAIN, HEADER)
        services = self.services + (DATABASE,) * (Transaction in scenario.kinds)
        self.allocation = Allocation(f"s{number}", f"10.77.2.{110 + number}", 20_000 + 10 * number, services)
        self.seen: dict[str, dict[Cell, Outcome]] = {PEER: {}, GALE: {}}
        self._connections: dict[tuple[str, Cell], list[Connection]] = {}
        self._finishing, self._stack = FinishSignal(), ExitStack()
        self._stack.callback(self._finishing.close)

        lab, folder = stage.lab, stage.folder / self.allocation.name
        run_command(lab.command("client", ["ip", "address", "add", f"{self.client_address}/24", "dev", "public"]))
        self.server = scenario.server(lab, MACHINE, FIRST, self.allocation.address, folder)
        if self.settings.by_name:
            stage.dns.serve({self.allocation.hostname: [self.allocation.address]})
        # The peer's first check must pass, because some scenarios never let a failed server return.
        until(lambda: None if self.server.listens() else f"the server of {scenario.name}", STARTS_WITHIN_S)
        self.peer = (UdpPeer if self.udp else TcpPeer)(lab, self.allocation, self.settings)
        self.gale.files.append(self.peer.to_import)
        if self.settings.default_policy:
            self.gale.with_default_policy.append(self.allocation)

    def path(self, product: str, service: int) -> Path:
        address = self.gale.address if product == GALE else self.peer.address
        port = self.allocation.port(service, self.settings)
        hello = client_hello(SERVER_NAME) if self.settings.named_server else b""
        return Path(self.client_address, address, port, service == HEADER, self.udp, hello)

    def reconfigure(self, **changes: object) -> None:
        """Change the peer's file and reload the peer. Then import that file, and reload gale."""
        self.settings = replace(self.settings, **changes)
        self.peer.reload(self.settings)
        proof = Path("", self.gale.address, self.gale.import_and_reload())
        until(lambda: None if probe_server(proof) == SPARE else "gale's reload", STARTS_WITHIN_S / 2, POLL_S)

    def wait_for(self, name: str) -> None:
        """Wait until both products send new connections to this server."""

        def elsewhere() -> str | None:
            self._try_new_connections()
            wrong = [f"{product}: {seen}" for product in PRODUCTS for seen in self._new(product) if seen != name]
            return f"new connections to the {name}: {wrong}" if wrong else None

        until(elsewhere, STARTS_WITHIN_S / 2, POLL_S)

    def connect(self, product: str, kind: type[Connection], services: tuple[int, ...] = ()) -> list[Connection]:
        """Begin to open a connection of this kind to each of these services, or to each that can have it."""
        started = []
        for service in services or ((DATABASE,) if kind is Transaction else self.services):
            connection = kind(self.path(product, service), self.server, self.stage.database, self._finishing)
            self._connections.setdefault((product, Cell(kind.kind, service == HEADER)), []).append(connection)
            self._stack.callback(connection.close)
            connection.start()
            started.append(connection)
        return started

    def unended_connection(self) -> str | None:
        """Name a connection whose client has not seen its end yet."""
        for (product, cell), connections in self._connections.items():
            if any(connection.state == HANGS for connection in connections):
                return f"the end of the connection {cell} through {product}"
        return None

    def begin(self) -> None:
        """Open the connections, cause the event, and watch. The thread must be in the client's network namespace."""
        self.wait_for(FIRST)
        opened = [
            connection for by in PRODUCTS for kind in self.scenario.kinds for connection in self.connect(by, kind)
        ]
        until(lambda: next((f"{c.kind} by {c.path} to open" for c in opened if not c.is_open), None), 10, POLL_S)
        self._cause_event()
        time.sleep(QUIET_S)
        self._watch(self._ends_are_noticed)

    def finish(self) -> None:
        """Let the connections finish their work, and try new ones."""
        self._finishing.set()
        (self.server.folder / "finish").touch()
        self._watch(
            lambda: not any(HANGS in outcome for seen in self.seen.values() for outcome in seen.values()), QUIET_S
        )
        self._watch(lambda: not self.complaints(), probing=True)

    def close(self) -> None:
        self._finishing.set()
        self._stack.close()

    def complaints(self) -> list[str]:
        """List the cells in which the scenario did not work, gale is worse, or the manual is wrong."""
        cells = self.seen[PEER]
        problems = [
            f"{cell}: the scenario expects {self._expected(cell)[0]!r} of the peer, which shows {str(seen)!r}"
            for cell, seen in cells.items()
            if seen.client not in self._expected(cell)
        ]
        problems += filter(None, (complaint(cell, cells[cell], self.seen[GALE][cell], self.rows) for cell in cells))
        return problems + [f"{row} covers nothing" for row in self.rows if not any(map(row.covers, cells))]

    def _expected(self, cell: Cell) -> tuple[str, ...]:
        if cell.kind.startswith(NEW):
            return (ALL_SERVED if cell.kind == MEANWHILE else self.scenario.new,)
        if self.scenario.old == ENDED:
            return ENDED, *self._connections[PEER, cell][0].peer_may_show
        return (self.scenario.old,)

    def _cause_event(self) -> None:
        """Cause the event, and wait until it has had its effect on new connections in both products."""
        arrivals: dict[tuple[str, Cell], Clients] = {}
        with ExitStack() as stack:
            for product, service in itertools.product(PRODUCTS, self.services if self.scenario.planned else ()):
                clients = stack.enter_context(Clients(product, MEANWHILE, self.stage.lab.topology.client.namespace))
                clients.keep_requesting_in_turn(partial(arrive, self.path(product, service)))
                arrivals[product, Cell(MEANWHILE, service == HEADER)] = clients
            self.scenario.event(self)
            self._watch(
                lambda: not any(problem.startswith(NEW) and "covers" not in problem for problem in self.complaints()),
                probing=True,
            )
        for (product, cell), clients in arrivals.items():
            self.seen[product][cell] = Outcome(SOME_FAIL if any(one.error for one in clients.requests) else ALL_SERVED)

    def _ends_are_noticed(self) -> bool:
        """Say whether each end that should notice the end of its connection, without using it, has done so."""
        for product, cell in self._connections:
            row = next((row for row in self.rows if row.covers(cell)), None) if product == GALE else None
            seen = self.seen[product][cell]
            if product == PEER:
                awaited = self._expected(cell) == (ENDED,) and HANGS in seen
            elif row:
                awaited = row.gale == ENDED and HANGS in seen
            else:
                awaited = (ENDED, HANGS) in zip(self.seen[PEER][cell], seen, strict=True)
            if awaited:
                return False
        return True

    def _watch(self, is_over: Callable[[], bool], most_s: float = WAIT_S, probing: bool = False) -> None:
        """Keep `seen` up to date until it is as it should be. Only a scenario that fails waits for the whole time."""
        end_s = time.monotonic() + most_s
        while True:
            if probing:
                self._try_new_connections()
            for (product, cell), connections in self._connections.items():
                outcomes = [connection.outcome() for connection in connections]
                self.seen[product][cell] = next(
                    (outcome for outcome in outcomes if set(outcome) != {WORKS}), outcomes[0]
                )
            if is_over() or time.monotonic() > end_s:
                return
            time.sleep(POLL_S)

    def _new(self, product: str) -> list[str]:
        return [seen.client for cell, seen in self.seen[product].items() if cell.kind == NEW]

    def _try_new_connections(self) -> None:
        """Try each service three times, so that one lucky connection decides nothing."""
        paths = [(product, self.path(product, service)) for product in PRODUCTS for service in self.services]
        with ThreadPoolExecutor(3 * len(paths)) as threads:
            tries = [[threads.submit(probe_server, path) for _ in range(3)] for _, path in paths]
        for (product, path), answers in zip(paths, tries, strict=True):
            self.seen[product][Cell(NEW, path.header)] = Outcome(
                " or ".join(sorted({attempt.result() for attempt in answers}))
            )
