"""Lists the kinds of client, and runs their programs."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from e2e.comparison.clients import Ask, Clients, Connection, side_by_side
from e2e.comparison.requests import INTERVAL_S, Request
from e2e.day import programs
from e2e.day.programs import CURL, DOWNLOAD, PSQL, Program, Session, connect_and_ask, redis_cli
from e2e.day.records import GUEST, LOCAL, Records
from e2e.day.servers import KEEP_PORT, LOCAL_PORT, STAY_PORT, Servers
from e2e.day.site import Site
from e2e.parity.backends import REDIS_PORT


class Kind(NamedTuple):
    """A Kind of client keeps a connection open with each of its programs.

    A busy kind uses them all the time, and also starts a new `request` five times a second without waiting for earlier
    ones. A kind without a `request` is idle until it is woken.
    """

    name: str
    machine: str
    request: Ask | None
    programs: Sequence[Program] = ()


def kinds(site: Site, servers: Servers) -> list[Kind]:
    redis, ssh = redis_cli(REDIS_PORT), programs.ssh(servers.ssh_key)
    get = partial(connect_and_ask, 80, b"GET / HTTP/1.0\r\n\r\n", b"HTTP/1.1 200")
    ping, local = (partial(connect_and_ask, port, b"PING\r\nQUIT\r\n", b"+PONG") for port in (REDIS_PORT, LOCAL_PORT))
    keep, stay = (partial(connect_and_ask, port, b"GET role\r\nQUIT\r\n", b"$") for port in (KEEP_PORT, STAY_PORT))
    return [
        Kind("LAN web", "client", get, [CURL]),
        Kind("LAN data", "client", ping, [PSQL, redis, ssh]),
        Kind("NAT web", "office", get, [CURL]),
        Kind("NAT data", "office", ping, [PSQL, redis, ssh]),
        Kind("LAN keep", "client", keep, [redis_cli(KEEP_PORT)]),
        Kind("NAT stay", "office", stay, [redis_cli(STAY_PORT)]),
        Kind(f"{GUEST} keep", GUEST, keep, [redis_cli(KEEP_PORT)]),
        Kind(f"{GUEST} stay", GUEST, stay, [redis_cli(STAY_PORT)]),
        Kind("container", "container", ping, [PSQL, redis]),
        Kind("VPN", "laptop", ping, [redis, ssh]),
        Kind("DNS", "client", programs.Resolver(site.hosts["client"].namespace)),
        Kind("syslog", "office", programs.Logger(site.hosts["office"].namespace, servers.syslog)),
        Kind(LOCAL, "client", local, [redis_cli(LOCAL_PORT)] * 2),
        # redis-cli is never idle, because it sends a TCP keepalive every 15 seconds.
        Kind("NAT idle", "office", None, [*[PSQL] * 14, ssh, ssh]),
        Kind("download", "client", None, [DOWNLOAD]),
    ]


class ProgramConnection(Connection):
    """A ProgramConnection is that of a client program, whose start takes time that is no outage."""

    session: Session | None

    def _record(self, request: Request) -> None:
        if request.connection:
            super()._record(request)
        elif request.error:
            error = f"{self.name} cannot connect: {request.error}"
            super()._record(request._replace(start_s=request.end_s, error=error))


class SiteClients(Clients):
    """SiteClients are those of one Kind at one site. They start at once."""

    connections: list[ProgramConnection]

    def __init__(self, site: Site, product: str, kind: Kind, records: Records) -> None:
        super().__init__(product, kind.name, site.hosts[kind.machine].namespace, records.requests)
        self.machine, self.is_idle = kind.machine, not kind.request
        for number, program in enumerate(kind.programs):
            name = f"{program.command.split()[0].rpartition('/')[2]} {number}"
            connection = ProgramConnection(self, name, partial(Session, self.namespace, program))
            if kind.request:
                self.keep_busy(connection, pause_s=INTERVAL_S if program.question else 0, retry_s=1)
        if kind.request:
            self.keep_requesting(kind.request)
        else:
            self.wake()

    def abandon_connections(self, unanswered_since_s: float) -> None:
        """Count busy connections without an answer as broken, instead of waiting until they have hung long enough."""
        unserved = self.unserved_since(unanswered_since_s)
        for connection in self.connections:
            if connection.name in unserved and (session := connection.session):
                session.kill()

    def wake(self) -> None:
        """Use each idle connection once, and replace those that are broken."""
        side_by_side(lambda connection: connection.use() or connection.use(), self.connections)

    def transfer(self, question: str, within_s: float) -> None:
        """Ask for a long answer on the first connection. Its duration is no outage, so only a failure is recorded."""
        self.wake()
        connection = self.connections[0]
        request = self.attempt(partial(connection.session.ask, question, within_s), connection.name)
        if request.error:
            self.record(request._replace(start_s=request.end_s))
