"""Tests the limits of a pair with real servers, beside HAProxy with keepalived, while the holder's machine dies."""

import logging
import os
import random
import re
import shutil
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from itertools import accumulate
from tempfile import TemporaryDirectory

import pytest

from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import FIRST
from e2e.comparison.peers import Peers
from e2e.comparison.product import Service
from e2e.limits.clients import FIRST_SYN_S, PLACES, Gauge, await_free, crowd, dial, spread
from e2e.pair import conftest as pair_fixtures
from e2e.pair.site import ADDRESS
from e2e.parity.backends import DATABASE_PORT, query, start_session
from tests.support.commands import run
from tests.support.connections import ask, is_answered, serving
from tests.support.databases import POSTGRESQL
from tests.support.listed_nodes import mismatch
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [
    pytest.mark.release,
    pytest.mark.parametrize("pair", [Gale, Peers], indirect=True),
    pytest.mark.skipif(
        not (POSTGRESQL and all(map(shutil.which, ("curl", "haproxy", "keepalived", "nginx")))),
        reason="apt-get install curl haproxy keepalived nginx postgresql",
    ),
]
log = logging.getLogger(__name__)
lab, pair = pair_fixtures.lab, pair_fixtures.pair

SERVER, DATABASE, WEB = "node-0", (ADDRESS, DATABASE_PORT), (ADDRESS, 8000)
BEFORE_S, AFTER_S = 6, 10
LONG_SESSIONS, CHECKS = PLACES // 2, 3  # Both machines check the server, and the holder also checks its return path.
BURST, PERIOD_S, OPEN_MAX, KEPT = 20, 2, 10, 6
GREEDY, *MODEST = (f"10.77.8.{host}" for host in range(1, 102))


def set_up(pair, port, gale_keys, haproxy_lines):
    pair.set_up(Service("limited", port, (SERVER,), gale_keys, haproxy_lines))
    pair.await_redundancy()


def restart(pair):
    pair.restart(FIRST)
    pair.await_redundancy()


def failover(pair):
    pair.power_off(pair.holder())


@pytest.fixture
def database_log(lab, tmp_path):
    """Run PostgreSQL with room for PLACES sessions and the health checks, which log in as another user."""
    file = tmp_path / "postgresql.log"
    script = (
        f"PATH={POSTGRESQL}:$PATH; initdb -N -A trust . && echo 'host all all all trust' >>pg_hba.conf && "
        "echo 'create user health\ncreate database health' | postgres --single -F -D . && "
        f"exec postgres -D . -k '' -h '*' -F -N {PLACES + CHECKS} -c superuser_reserved_connections=0"
        " -c dynamic_shared_memory_type=sysv -c log_connections=on -c log_disconnections=on"
    )
    as_postgres = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--reset-env"]
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        shutil.chown(folder, "postgres")
        with serving(lab, SERVER, [*as_postgres, "env", "-C", folder, "sh", "-c", script], file):
            until(lambda: None if "ready to accept" in (text := file.read_text()) else text, STARTS_WITHIN_S, 0.2)
            yield file


def most_sessions(text):
    events = re.findall(r"(connection authorized|disconnection):.* user=postgres", text)
    return max(accumulate(-1 if event == "disconnection" else 1 for event in events))


def use_database(pair, file, event):
    """Run three times as many clients as there are places through an event, and return what happened."""
    outcomes, waits, skipped = [], [], len(file.read_text())

    def session(transactions, is_over):
        if is_over.wait(random.uniform(0, 0.5)):
            return
        began_s, failure = time.monotonic(), "refused"
        try:
            with dial(DATABASE, 120) as sock, sock.makefile("rb") as reader:
                start_session(sock, reader)
                waits.append(time.monotonic() - began_s)
                failure = "lost"
                for _ in range(transactions):
                    query(sock, reader, "select txid_current()")
                    outcomes.append("transactions")
                    if is_over.wait(0.1):
                        break
                sock.sendall(b"X\0\0\0\4")
        except OSError:
            outcomes.append(failure)

    with crowd(pair.lab, [partial(session, 10_000)] * LONG_SESSIONS):
        until(lambda: None if len(waits) == LONG_SESSIONS else f"the long sessions: {Counter(outcomes)}", 10)
        with crowd(pair.lab, [partial(session, 3)] * (3 * PLACES - LONG_SESSIONS)):
            time.sleep(BEFORE_S)
            before, earlier = file.read_text()[skipped:], outcomes.count("transactions")
            event(pair)
            time.sleep(AFTER_S)
            later = outcomes.count("transactions") - earlier
    text = file.read_text()[skipped:]
    found = {
        "too many clients": text.count("too many clients"),
        "most sessions": most_sessions(text),
        "refused": outcomes.count("refused"),
        "lost": outcomes.count("lost"),
    }
    log.warning("%s, %s: %s", pair.name, event.__name__, found)
    log.warning("transactions: %d before, %d after; %d waits: %s", earlier, later, len(waits), spread(waits))
    assert (most_sessions(before), before.count("too many clients")) == (PLACES, 0)
    return found


def test_postgresql_at_its_max_connections(lab, pair, database_log):
    keys = f'max_connections = {PLACES}\ncheck = {{ protocol = "postgresql", user = "health" }}'
    set_up(
        pair, DATABASE_PORT, keys, f"option pgsql-check user health\ntimeout queue 1m\ndefault-server maxconn {PLACES}"
    )
    if isinstance(pair, Peers):
        # The server keeps the sessions of the dead proxy, of which the other one knows nothing.
        found = use_database(pair, database_log, failover)
        assert found["too many clients"]
        assert found["lost"] >= LONG_SESSIONS
        return
    await_free(lab, DATABASE, within_s=STARTS_WITHIN_S)
    for event in (restart, failover):
        found = use_database(pair, database_log, event)
        assert found == {"too many clients": 0, "most sessions": PLACES, "refused": 0, "lost": 0}
        await_free(lab, DATABASE)
    for machine in pair.hosts.values():
        assert not re.findall(r".*\bfrom=routing.*", machine.log.read_text()), "a full member has not failed"


@pytest.fixture
def nginx(lab, tmp_path):
    temporary = "".join(f"{kind}_temp_path .; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (tmp_path / "nginx.conf").write_text(
        "daemon off; user root; pid pid; events { worker_connections 200; }"
        f"http {{ {temporary} access_log off; server {{ listen {WEB[1]}; return 200 {SERVER}; }} }}"
    )
    with serving(lab, SERVER, ["nginx", "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr"], tmp_path / "nginx"):
        yield


@pytest.mark.usefixtures("nginx")
def test_nginx_under_a_greedy_client(lab, pair):
    keys = f'client_max_rate = "{BURST}/{PERIOD_S}s"\nclient_max_connections = {OPEN_MAX}'
    rules = (  # The client is tracked after the test, so that refused attempts do not count, as in gale.
        f"stick-table type ip size 1k expire 1m store conn_cur,conn_rate({PERIOD_S}s)\n"
        f"tcp-request connection reject if {{ src_conn_rate ge {BURST} }} || {{ src_conn_cur ge {OPEN_MAX} }}\n"
        "tcp-request connection track-sc0 src"
    )
    run(lab, "client", "ip route add local 10.77.8.0/24 dev lo")
    for host in pair.hosts.values():
        host.shell(f"ip route add 10.77.8.0/24 via {pair.ip('client')}")
    set_up(pair, WEB[1], keys, rules)
    until(lambda: None if is_answered(lab, WEB) else "an answer", STARTS_WITHIN_S, pause_s=0.2)
    greedy, attempts, served, failures, latencies = Gauge(), [], [], [], []

    def grab(requests, is_over):
        attempts.append(began_s := time.monotonic())
        with suppress(OSError, HTTPException), dial(WEB, 0.2, GREEDY) as sock:
            ask(sock)
            served.append(time.monotonic())
            with greedy:
                for _ in range(requests):
                    if is_over.wait(0.2):
                        break
                    ask(sock)
        is_over.wait(began_s + 0.2 - time.monotonic())

    def browse(source, is_over):
        is_over.wait(random.uniform(0.5, 1.5))
        began_s = time.monotonic()
        try:
            with dial(WEB, 5, source) as sock:
                assert ask(sock).decode() == SERVER
            latencies.append(time.monotonic() - began_s)
        except (OSError, HTTPException) as error:
            failures.append(error)

    began_s = time.monotonic()
    with crowd(lab, [partial(grab, 10_000)] * KEPT + [partial(browse, source) for source in MODEST]):
        until(lambda: mismatch(greedy.now, KEPT), 5)
        with crowd(lab, [partial(grab, 1)] * 40):
            time.sleep(BEFORE_S)
            # Each of HAProxy's threads may pass the test before another one has tracked its connection.
            racing = 0 if isinstance(pair, Gale) else os.cpu_count() - 1
            assert OPEN_MAX <= greedy.peak <= OPEN_MAX + racing
            assert not failures
            assert max(latencies) < FIRST_SYN_S, "no modest client has had to wait"
            failover(pair)
            died_s = time.monotonic()
            time.sleep(AFTER_S)
    took_s = time.monotonic() - began_s
    name, later = pair.name, sum(at_s > died_s for at_s in served)
    log.warning("%s: the greedy client got %d of %d connections in %.1f s", name, len(served), len(attempts), took_s)
    log.warning("it got %d of them after the failover, and had at most %d open", later, greedy.peak)
    log.warning("modest clients: %d failures, %d requests: %s", len(failures), len(latencies), spread(latencies))
    assert len(served) <= 2 * BURST + took_s * BURST / PERIOD_S, "each machine allows one burst"
    assert later >= AFTER_S * BURST / PERIOD_S * 0.7
    if isinstance(pair, Gale):  # With HAProxy, the client counts broken connections until it uses them.
        assert (greedy.peak, failures) == (OPEN_MAX, [])
