"""Does routine work on two servers with gale-node, behind gale and HAProxy. Neither may harm a client by default.

The application is a thread of the test. It echoes what clients send, and has a health page on a port of its own.
"""

import shutil
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

import pytest

from e2e.comparison.hosts import Host
from e2e.comparison.peers import HAPROXY_HEAD
from e2e.comparison.programs import HAProxy
from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support.connections import (
    Endpoint,
    connect,
    connect_to_node,
    listen,
    node_of,
    service_addresses,
    service_endpoint,
)
from tests.support.ctl import Ctl
from tests.support.labs import ALL_MODES, lenient_lab
from tests.support.listed_nodes import edit, member_counts, phases
from tests.support.waiting import STARTS_WITHIN_S, until_equal

BAN_AFTER, EXPIRY_S, TIMEOUT_S = 5, 6, 3
OPTIONS = lenient_lab(
    members=2,
    nodes=2,
    modes=ALL_MODES,
    virtual=True,
    drain_timeout="2s",
    black_list_after_fails=BAN_AFTER,  # as in cmd/lb.toml
    black_list_expiry=f"{EXPIRY_S}s",
)
PORT, PAGE_PORT, NODES, PEER = 7000, 7008, ("node-0", "node-1"), "lb-2"
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("haproxy"), reason="apt-get install haproxy"),
]


class Application:
    def __init__(self, lab: Lab, node: str) -> None:
        self.lab, self.node, self.status = lab, node, 200
        self.start()

    def start(self) -> None:
        self._listeners = [listen(self.lab, self.node, port) for port in (PORT, PAGE_PORT)]
        for listener in self._listeners:
            listener.settimeout(None)
            threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def stop(self) -> None:
        for listener in self._listeners:
            with listener, suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=listener.accept()[:1], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError):
            while (request := connection.recv(999)) == b"?":
                connection.sendall(self.node.encode())
            if request:
                connection.sendall(b"HTTP/1.0 %d Status\r\nContent-Length: 0\r\n\r\n" % self.status)


def answer_on(connection: socket.socket) -> str:
    try:
        connection.sendall(b"?")
        return connection.recv(99).decode() or "closed"
    except OSError as error:
        return type(error).__name__


@dataclass
class Site:
    lab: Lab
    applications: list[Application]
    entries: dict[str, Endpoint]  # by product

    @contextmanager
    def unharmed_sessions(self) -> Iterator[None]:
        """Open sessions to both servers through both products, and require that all of them work after the block."""
        with ExitStack() as stack:
            sessions = {
                product: [stack.enter_context(connect(self.lab, "client", entry)) for _ in range(30)]
                for product, entry in self.entries.items()
            }
            before = {product: list(map(answer_on, own)) for product, own in sessions.items()}
            assert all(set(answers) == set(NODES) for answers in before.values()), before
            yield
            assert {product: list(map(answer_on, own)) for product, own in sessions.items()} == before

    def new_clients_reach(self, *nodes: str) -> None:
        def answers(entry: Endpoint) -> Iterator[str]:
            for _ in range(30):
                with connect(self.lab, "client", entry, timeout_s=2) as connection:
                    yield answer_on(connection)

        def reached() -> object:
            try:
                return {product: set(answers(entry)) for product, entry in self.entries.items()}
            except OSError as error:
                return error

        until_equal(reached, {product: set(nodes) for product in self.entries}, 20, pause_s=0.2)

    def await_phase(self, node: str, *wanted: str) -> None:
        until_equal(lambda: phases(self.lab)[node] in wanted, True, STARTS_WITHIN_S, pause_s=0.1)


@contextmanager
def running_site(lab: Lab, check: str = "", probe: str = "") -> Iterator[Site]:
    """Start the application and HAProxy. gale gets this `check` for the service, and this probe for the agents."""
    with ExitStack() as stack:
        applications = [Application(lab, node) for node in NODES]
        for application in applications:
            stack.callback(application.stop)
        peer = HAProxy(host := Host(lab, PEER))
        servers = (
            f"server {node} {lab.topology.instance(node).private}:{PORT} check port {PAGE_PORT}\n" for node in NODES
        )
        peer.start(f"{HAPROXY_HEAD}listen app\nbind :{PORT}\noption httpchk GET /health\n{''.join(servers)}")
        stack.callback(peer.kill)
        service = f'[[service]]\nname = "app"\nport = {PORT}\naddresses = {service_addresses(lab)}\n{check}'
        edit(lab, lambda text: f"{text}\n{service}\n")
        for node in NODES if probe else ():
            edit(lab, lambda text: f'{text}\n[health]\n{probe}\ninterval = "200ms"\n', node)
        entries = {"gale": service_endpoint(lab, PORT), "HAProxy": (str(host.instance.public), PORT)}
        (site := Site(lab, applications, entries)).new_clients_reach(*NODES)
        yield site


PAGE = f'http = "/health"\nport = {PAGE_PORT}'


@pytest.mark.parametrize("keys", [{"check": f"[service.check]\n{PAGE}"}, {"probe": PAGE}], ids=["check", "probe"])
def test_health_pages_that_say_503_end_no_session(lab: Lab, keys: dict[str, str]) -> None:
    with running_site(lab, **keys) as site, site.unharmed_sessions():
        site.applications[0].status = 503  # It is about to stop.
        site.new_clients_reach(NODES[1])
        site.applications[1].status = 503  # Their database stalls.
        until_equal(lambda: member_counts(lab)["app"], 0, 20, pause_s=0.2)
        time.sleep(4 * TIMEOUT_S)
        for application in site.applications:
            application.status = 200
        site.new_clients_reach(*NODES)


@pytest.mark.parametrize("pause_s", [EXPIRY_S, 0], ids=["apart", "in a row"])
def test_deployments_never_take_the_service_down(lab: Lab, pause_s: int) -> None:
    with running_site(lab, probe=f"tcp = {PORT}") as site:
        for _ in range(BAN_AFTER + 2):
            for application, other in zip(site.applications, reversed(NODES), strict=True):
                application.stop()
                site.await_phase(application.node, "failed", "banned", "joining")
                site.new_clients_reach(other)
                application.start()
                site.await_phase(application.node, "routing", *(() if pause_s else ("banned",)))
            time.sleep(pause_s)
        site.new_clients_reach(*NODES)


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL, signal.SIGUSR1], ids=lambda number: number.name)
def test_an_agent_that_is_gone_for_a_while_ends_no_session(lab: Lab, stop: signal.Signals) -> None:
    """HAProxy has no agent, and cannot serve the modes l2 and l3, whose sessions use the lab's own servers."""
    with running_site(lab) as site, site.unharmed_sessions(), ExitStack() as stack:
        # A dead agent cannot report its connections, so in these modes they must not stay idle beyond `learning_time`.
        ports = [lab.options.service(mode).port for mode in ("l2", "l3")]
        direct = [stack.enter_context(connect_to_node(lab, service_endpoint(lab, port), NODES[0])) for port in ports]
        processes.send(agent := lab.running(NODES[0])["agent"], stop)
        assert not processes.wait_gone([agent], 20)
        site.await_phase(NODES[0], "left" if stop is signal.SIGTERM else "failed")
        for pause_s in (5 * TIMEOUT_S,) if stop is signal.SIGTERM else (0, 5 * TIMEOUT_S):
            time.sleep(pause_s)
            assert [node_of(connection) for connection in direct] == [NODES[0]] * 2
        lab.start(NODES[0])
        site.new_clients_reach(*NODES)
        assert [node_of(connection) for connection in direct] == [NODES[0]] * 2


def test_a_restart_of_every_agent_keeps_the_nodes_in_service(lab: Lab) -> None:
    """The unit sends SIGUSR1 for a restart, as after an unattended upgrade of all servers."""
    edit(lab, lambda text: text.replace(f'checks_timeout = "{TIMEOUT_S}s"', 'checks_timeout = "20s"'))
    with running_site(lab, probe='command = ["sleep", "2"]\ntimeout = "5s"') as site, site.unharmed_sessions():
        before = Ctl.of(lab).json("events")
        for node in NODES:
            processes.send(agent := lab.running(node)["agent"], signal.SIGUSR1)
            assert not processes.wait_gone([agent], 20)
            lab.start(node)
        time.sleep(25)
        assert Ctl.of(lab).json("events") == before
