"""Lists the kinds of client, runs them in threads, and records each of their requests."""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from e2e.day import programs
from e2e.day.programs import CURL, DOWNLOAD, PSQL, Program, Session, connect_and_ask, redis_cli
from e2e.day.records import GUEST, LOCAL, Records, Request
from e2e.day.rules import REQUEST_INTERVAL_S
from e2e.day.servers import KEEP_PORT, LOCAL_PORT, STAY_PORT, Servers
from e2e.day.site import Site
from e2e.parity.backends import REDIS_PORT
from gale_lab import netns


class Kind(NamedTuple):
    """A Kind of client keeps a connection open with each of its programs.

    A busy kind uses them all the time, and also starts a new `request` five times a second without waiting for earlier
    ones. A kind without a `request` is idle until it is woken.
    """

    name: str
    machine: str
    request: Callable[[], bytes | None] | None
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


class Clients:
    """Clients are those of one kind at one site, from their start until `stop`."""

    def __init__(self, site: Site, product: str, kind: Kind, records: Records) -> None:
        self.kind, self._product, self._records = kind, product, records
        self.makes_new_requests = True
        self._namespace = site.hosts[kind.machine].namespace
        self._stopped = threading.Event()
        self._sessions: dict[int, Session] = {}
        self._served_s = dict.fromkeys(["", *map(self._label, range(len(kind.programs)))], 0.0)
        if kind.request:
            # Threads inherit the namespace of the thread that starts them.
            netns.inside(self._namespace, partial(in_background, self._make_requests))
            for number in range(len(kind.programs)):
                in_background(self._keep_busy, number)
        else:
            self.wake()

    def stop(self) -> None:
        self._stopped.set()
        for session in list(self._sessions.values()):
            session.close()

    def are_served_since(self, since_s: float) -> bool:
        """Return whether a new request and every busy connection have had an answer since this time."""
        return not self.kind.request or min(self._served_s.values()) >= since_s

    def abandon_connections(self, unanswered_since_s: float) -> None:
        """Count busy connections without an answer as broken, instead of waiting until they have hung long enough."""
        for number, session in list(self._sessions.items()) if self.kind.request else ():
            if self._served_s[self._label(number)] < unanswered_since_s:
                session.kill()

    def wake(self) -> None:
        """Use each idle connection once, and replace those that are broken."""
        with ThreadPoolExecutor(len(self.kind.programs)) as pool:
            list(pool.map(lambda number: self._ask(number) or self._ask(number), range(len(self.kind.programs))))

    def transfer(self, question: str, within_s: float) -> None:
        """Ask for a long answer on the first connection. Its duration is no outage, so only a failure is recorded."""
        self.wake()
        try:
            self._sessions[0].ask(question, within_s)
        except OSError as error:
            self._record(self._label(0), time.time(), repr(error))

    def _label(self, number: int) -> str:
        return f"{self.kind.programs[number].command.split()[0].rpartition('/')[2]} {number}"

    def _make_requests(self) -> None:
        while not self._stopped.wait(REQUEST_INTERVAL_S):
            if self.makes_new_requests:
                in_background(self._make_request)

    def _make_request(self) -> None:
        request, start_s, answers = self.kind.request, time.time(), list[bytes | None]()
        assert request
        error = error_of(lambda: answers.append(request()))
        self._record("", start_s, error, reached_backup=b"$6\r\nbackup\r\n+OK\r\n" in answers)

    def _keep_busy(self, number: int) -> None:
        pause_s = REQUEST_INTERVAL_S if self.kind.programs[number].question else 0
        while not self._stopped.wait(pause_s if self._ask(number) else 1):
            pass

    def _ask(self, number: int) -> bool:
        """Use a connection, or open it. Return whether that has worked."""
        if number in self._sessions:
            self._record(self._label(number), time.time(), error := error_of(self._sessions[number].ask))
        else:
            self._sessions[number] = Session(self._namespace, self.kind.programs[number])
            if error := error_of(partial(self._sessions[number].ask, within_s=10)):
                self._record("", time.time(), f"{self._label(number)} cannot connect: {error}")
        if error or self._stopped.is_set():
            self._sessions.pop(number).close()
        return not error

    def _record(self, connection: str, start_s: float, error: str, *, reached_backup: bool = False) -> None:
        if not self._stopped.is_set():
            times = round(start_s, 3), round(time.time(), 3)
            request = Request(self._product, self.kind.name, connection, *times, error, reached_backup)
            self._records.requests.append(request)
            if not error:
                self._served_s[connection] = max(start_s, self._served_s[connection])


def error_of(request: Callable[[], None]) -> str:
    try:
        request()
    except (OSError, ValueError) as error:  # A session that `stop` has closed raises ValueError.
        return str(error) or repr(error)
    return ""


def in_background(work: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()
