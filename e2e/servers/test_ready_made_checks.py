"""Runs the ready-made checks against real servers, and reads in their logs and counters what the checks did to them.

Each server gets a network namespace, and is checked while it starts, runs, is full, stalls, stops, and requires TLS.

An unexpected line in a server's log fails the test, and so does an error that the server has counted.
`scripts/release-check servers` installs MySQL, Valkey and a newer PostgreSQL from conda-forge.
"""

import asyncio
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from re import search

import pytest

from e2e.servers.programs import ADDRESS, CONDA, MariaDB, MySQL, PgBouncer, Postfix, PostgreSQL, Redis, Server
from gale.core.config.check import Check
from gale.core.config.keys import from_table
from gale.core.health.checks.causes import REFUSED, cause_of, shows_life
from gale.net.probe import probe
from gale_lab import netns, processes
from tests.support.databases import POSTGRESQL
from tests.support.labs import lab_prefix
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release

ROUNDS = 300  # MySQL blocks an address after 100 broken handshakes.
PASSES = "^$"
DENIED = "Access denied|is not loaded"  # MySQL pretends that an unknown user has one of its plugins.
REPLICATING = "MASTER|PRIMARY|REPLICA|SYNC"
DENIAL_LOGGED = "Access denied|'sha256_password' is deprecated"


def alive(words: str) -> str:
    """Return the pattern of a problem after which gale keeps the server's open connections."""
    return f"^alive, but not serving: .*(?:{words})"


def problem_of(server: Server, timeout_s: float = WAIT_S, **keys: object) -> Callable[[], str]:
    check = from_table(Check, {"protocol": server.protocol, **keys}).on(server.port)
    return lambda: asyncio.run(probe(check, timeout_s, ADDRESS)).problem


def rounds(
    server: Server, expected: str, logged: str = "^$", count: int = ROUNDS, timeout_s: float = WAIT_S, **keys: object
) -> None:
    """Run a check many times. Every problem must match `expected`, and every new line of the log `logged`."""
    known = len(server.log.read_text())
    check = problem_of(server, timeout_s, **keys)
    problems = {check() for _ in range(count)}
    assert not {problem for problem in problems if not search(expected, problem)}, keys
    lines = server.log.read_text()[known:].split("\n")[:-1]
    assert not [line for line in lines if not search(f"{logged}|{server.routine}", line)][:5], keys


def start(server: Server, *options: str, tls: bool = False, **keys: object) -> None:
    """Start the server under checks, which must not take it for a hung or a wrong one."""
    server.start(*options, tls=tls)
    check = problem_of(server, **keys)

    def not_ready() -> str | None:
        problem = check()
        assert not problem or shows_life(problem) or cause_of(problem) == REFUSED, problem
        return None if server.is_ready() and not problem else problem or "the server's log to say that it is ready"

    until(not_ready, STARTS_WITHIN_S)


def stop(server: Server, **keys: object) -> None:
    """Stop the server under checks. None of them may end its connections, or keep it from stopping."""
    check = problem_of(server, **keys)

    def running() -> str | None:
        problem = check()
        assert not problem or shows_life(problem) or cause_of(problem) == REFUSED, problem
        return "the server to exit" if server.process.poll() is None else None

    server.close_sessions()
    server.stop()
    until(running, STARTS_WITHIN_S)
    assert server.process.returncode in (0, 128 + signal.SIGTERM)


def full(server: Server, words: str, **keys: object) -> None:
    """Fill the server. The check must fail, leave the sessions alone, and pass again when they have ended."""
    server.fill()
    rounds(server, alive(words), words, **keys)
    assert len(server.sessions) > 5
    assert all(session.works() for session in server.sessions)
    server.close_sessions()
    check = problem_of(server, **keys)
    until(lambda: check() or None, 5)


def mysql(server: Server) -> None:
    start(server, user="watch")
    rounds(server, PASSES, user="watch")
    rounds(server, PASSES, DENIAL_LOGGED)
    for user in ("locked", "unusual"):
        rounds(server, alive(DENIED), DENIAL_LOGGED, user=user)
    for number in range(20):
        rounds(server, alive(DENIED), DENIAL_LOGGED, count=1, user=f"unknown-{number}")

    server.process.send_signal(signal.SIGSTOP)
    until(lambda: None if processes.state(processes.child(server.process.pid)) == "T" else "the stall", 5)
    rounds(server, "^no answer", count=120, timeout_s=0.01)
    server.process.send_signal(signal.SIGCONT)
    check = problem_of(server, user="watch")
    until(lambda: check() or None, 5)
    assert not +server.counters()

    full(server, "Too many connections", user="watch")
    stop(server)
    start(server, tls=True, user="watch")
    rounds(server, PASSES, user="watch")
    rounds(server, PASSES, DENIAL_LOGGED)
    assert not +server.counters()
    assert server.open_session()

    # A check that only reads the greeting does get the address blocked, so this test would have noticed.
    def greeting() -> str | None:
        with socket.create_connection((ADDRESS, server.port), WAIT_S) as connection:
            return None if b"is blocked" in connection.recv(1_000) else "MySQL to block the address"

    until(greeting, 10, 0)
    assert server.counters()["handshakes"] >= 100
    rounds(server, alive("is blocked"), ".", count=1)


def delaying_mysql(server: MySQL) -> None:
    """connection_control delays a user's fourth failed login by a second, and each further one by a second more."""
    start(server, "--plugin-load-add=connection_control.so", user="watch")

    async def problem(**keys: object) -> str:
        await asyncio.sleep(0.02)
        return (await probe(from_table(Check, {"protocol": "mysql", **keys}).on(server.port), 0.9, ADDRESS)).problem

    async def keep_checking(name: str, expected: str, **keys: object) -> None:
        end_s = time.monotonic() + 11
        while time.monotonic() < end_s:
            assert search(expected, await problem(**keys))
            assert int(server.ask(f"select count(*) from information_schema.processlist where user = '{name}'")) <= 1

    async def run() -> None:
        await keep_checking("gale", PASSES)
        await keep_checking("locked", alive(f"{DENIED}|connection_control"), user="locked")
        assert int(server.ask("show global status like 'Connection_control_delay_generated'").split()[1]) >= 6
        assert (
            len(server.ask("select * from information_schema.connection_control_failed_login_attempts").split()) <= 10
        )
        assert not +server.counters()
        assert server.open_session()
        async with asyncio.timeout(STARTS_WITHIN_S):
            server.ask("alter user locked identified by ''")
            while await problem(user="locked"):
                pass
            assert not await problem()
            server.process.send_signal(signal.SIGSTOP)
            while not (hung := await problem()):
                pass
            assert hung.startswith("no answer")
            server.process.send_signal(signal.SIGCONT)
            while await problem():
                pass
        server.process.kill()
        server.process.wait()
        assert cause_of(await problem()) == REFUSED

    asyncio.run(run())


def delaying_postgresql(server: Server) -> None:
    """auth_delay begins only when the check has its answer and leaves, and it does not grow."""
    start(server, "--shared_preload_libraries=auth_delay", "--auth_delay.milliseconds=1200")
    for keys in ({}, {"user": "watch"}, {"user": "trusted"}):
        rounds(server, PASSES, count=12, timeout_s=1, **keys)
        assert server.open_session()
        server.close_sessions()


def postgresql(server: Server) -> None:
    start(server)
    for keys in ({}, {"user": "trusted"}, {"user": "watch"}):
        rounds(server, PASSES, **keys)
    rounds(server, alive("pg_hba.conf rejects"), "pg_hba.conf rejects", count=3, user="nobody")
    full(server, "too many clients")

    assert server.open_session()
    server.stop()
    server.wait_for("received smart shutdown request")
    rounds(server, alive("is shutting down"), "is shutting down")
    assert server.sessions[0].works()
    stop(server)

    start(server, tls=True)
    rounds(server, PASSES)
    rounds(server, PASSES, "no encryption", count=1, user="watch")
    rounds(server, PASSES, count=10, user="watch")
    stop(server)

    # A standby without hot_standby answers like a server that starts, for as long as it runs.
    (server.folder / "data/standby.signal").touch()
    server.start("--hot_standby=off")
    server.wait_for("entering standby mode")
    recovering = "standby|WAL|recovery|redo|pg_wal|invalid record length"
    rounds(server, alive("the database system is"), f"the database system is|{recovering}")


def pgbouncer(server: Server) -> None:
    start(server)
    rounds(server, PASSES, "no such user")
    for user in ("trusted", "watch"):
        rounds(server, PASSES, user=user)
    full(server, "no more connections allowed", user="watch")
    stop(server)
    start(server, tls=True, user="watch")
    rounds(server, PASSES, user="watch")
    rounds(server, PASSES, "SSL required|no such user", count=1)
    rounds(server, PASSES, "no such user")
    assert server.open_session()


def redis(server: Redis) -> None:
    primary = {"role": "master", "user": "watch", "password": "Sesame"}
    start(server, **primary)
    rounds(server, PASSES, **primary)
    rounds(server, PASSES, password="word")
    assert not server.counters()
    rounds(server, alive("NOAUTH"))
    rounds(server, alive("WRONGPASS"), password="other")
    full(server, "max number of clients|reset by peer", **primary)

    # A demoted primary must lose its connections, even if it answers PING with an error. Nothing listens at port 1.
    server.ask("config", "set", "replica-serve-stale-data", "no")
    server.ask("replicaof", ADDRESS, 1)
    rounds(server, '^unexpected answer: "role:slave"', REPLICATING, **primary)
    rounds(server, alive("MASTERDOWN"), REPLICATING, count=3, role="replica", password="word")

    server.ask("replicaof", "no", "one")
    server.ask("debug", "populate", 100_000)
    server.ask("save")
    stop(server, **primary)
    server.start("--key-load-delay", "1000", "--loading-process-events-interval-bytes", "1024")
    check = problem_of(server, **primary)
    until(lambda: None if "LOADING" in (problem := check()) else problem, STARTS_WITHIN_S)
    rounds(server, alive("LOADING"), "RDB", count=10, **primary)
    stop(server, **primary)

    (server.folder / "dump.rdb").unlink()
    server.start(tls=True)
    until(lambda: None if server.is_ready() else "the start", STARTS_WITHIN_S)
    rounds(server, PASSES, tls=True, **primary)
    full(server, "closed|reset by peer|no TLS|max number of clients", tls=True, **primary)


def postfix(server: Server) -> None:
    start(server)
    rounds(server, PASSES)
    server.fill()
    check = problem_of(server, 0.2)
    until(lambda: None if shows_life(problem := check()) else problem, 5)
    assert all(session.works() for session in server.sessions)
    stop(server)
    start(server, tls=True)
    rounds(server, PASSES)
    rounds(server, PASSES, tls=465)


SERVERS = {
    "MySQL 8.4": (mysql, MySQL, CONDA / "mysql-server-8.4/bin/mysqld"),
    "MySQL 9": (mysql, MySQL, CONDA / "mysql-server-9/bin/mysqld"),
    "MySQL 8.4 with delays": (delaying_mysql, MySQL, CONDA / "mysql-server-8.4/bin/mysqld"),
    "MySQL 9 with delays": (delaying_mysql, MySQL, CONDA / "mysql-server-9/bin/mysqld"),
    "PostgreSQL with delays": (delaying_postgresql, PostgreSQL, CONDA / "postgresql-18/bin/postgres"),
    "MariaDB": (mysql, MariaDB, Path("/usr/sbin/mariadbd")),
    "Debian's PostgreSQL": (postgresql, PostgreSQL, Path(f"{POSTGRESQL}/postgres")),
    "PostgreSQL 18": (postgresql, PostgreSQL, CONDA / "postgresql-18/bin/postgres"),
    "PgBouncer": (pgbouncer, PgBouncer, Path("/usr/sbin/pgbouncer")),
    "Redis": (redis, Redis, Path("/usr/bin/redis-server")),
    "Valkey": (redis, Redis, CONDA / "valkey-server-9/bin/valkey-server"),
    "Postfix": (postfix, Postfix, Path("/usr/sbin/postfix")),
}


@pytest.fixture
def namespace() -> Iterator[str]:
    name = lab_prefix("gale-servers")
    netns.remove(name)
    netns.create(name)
    try:
        for command in ("ip link set lo up", f"ip address add {ADDRESS}/32 dev lo"):
            processes.run_command(processes.namespace_command(name, command.split()))
        yield name
    finally:
        processes.kill(processes.in_namespaces([name]))
        netns.remove(name)


@pytest.mark.parametrize("name", SERVERS)
def test_checks_do_no_harm_and_know_a_live_server(name: str, namespace: str) -> None:
    scenario, kind, program = SERVERS[name]
    if not (program.exists() and POSTGRESQL and all(map(shutil.which, ("mariadb", "redis-cli")))):
        pytest.skip(
            "scripts/install-test-servers; apt-get install mariadb-{client,server}-core pgbouncer postfix postgresql"
            " redis-server"
        )

    def run() -> None:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
            folder.chmod(0o755)
            scenario(kind(program, folder, stack))

    netns.inside(namespace, run)
