"""Tests that clients notice nothing when a load balancer returns that has been running without them.

Unlike in e2e/day, all machines are on one network, so the servers ask for the floating address by ARP. HAProxy with
keepalived goes through the same events. The faults are races, so each test has several rounds.
"""

import shutil
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPException
from pathlib import Path

import pytest

from e2e.pair.pairs import ADDRESS, GalePair, HaproxyPair, Pair
from e2e.parity.pair import FIRST, SECOND
from gale_lab.cluster import Lab
from gale_lab.switch_ports import uplink_down
from tests.support import haproxy
from tests.support.connections import POLL_TIMEOUT_S, UNANSWERED, await_served_by, connect, node_of, responding_nodes

WEB = (ADDRESS, 80)
USED, UNUSED = "node-0", "node-1"
ROUNDS, CUT_OFF_S, LATE_PORT_S, WATCHED_S = 3, 12, 14, 6
ADMIN_PORT = 9999
HAPROXY = f"""
global
    maxconn 500
    stats socket ipv4@127.0.0.1:{ADMIN_PORT} level admin
defaults
    timeout connect 5s
    timeout client 1h
    timeout server 1h
listen web
    bind {ADDRESS}:80 transparent
    balance roundrobin
    server {USED} {{used}}:80 check
    server {UNUSED} {{unused}}:80 check {{backup}}
"""
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    haproxy.NEEDS_HAPROXY,
    pytest.mark.skipif(not shutil.which("keepalived"), reason="apt-get install keepalived"),
]


@pytest.fixture(params=[GalePair, HaproxyPair])
def pair(request: pytest.FixtureRequest, lab: Lab, tmp_path: Path) -> Iterator[Pair]:
    with closing(request.param(lab, tmp_path)) as made:
        yield made


def set_up(pair: Pair, on_recovery: str = "") -> None:
    """Serve both servers. With `on_recovery`, the second one is a backup."""
    used, unused = pair.ip(USED), pair.ip(UNUSED)
    if isinstance(pair, GalePair):
        nodes = f'["{used}", {{ node = "{unused}", backup = {str(bool(on_recovery)).lower()} }}]'
        pair.set_up(f'[[service]]\nname = "web"\nport = 80\nnodes = {nodes}\non_recovery = "{on_recovery or "keep"}"')
    else:
        stay = "stick-table type ip size 2\nstick on dst\n" * (on_recovery == "stay")
        backup = "backup" * bool(on_recovery)
        pair.set_up(HAPROXY.format(used=used, unused=unused, backup=backup) + stay)
    pair.await_redundancy()


def set_drained(pair: Pair, name: str, is_drained: bool) -> None:
    """Drain the second server on this machine, or end that."""
    if isinstance(pair, GalePair):
        pair.machines[name].ctl(f"node {'drain' if is_drained else 'undrain'} {pair.ip(UNUSED)}")
    else:
        with connect(pair.lab, name, ("127.0.0.1", ADMIN_PORT)) as admin:
            admin.sendall(f"set server web/{UNUSED} state {'drain' if is_drained else 'ready'}\n".encode())
            assert not admin.recv(100).strip()


@contextmanager
def unnoticed(pair: Pair, holder: str) -> Iterator[None]:
    """Use ten open connections and 20 new ones a second, through the block and the reunion that follows it."""
    is_over = threading.Event()

    def keep_open() -> Counter[str]:
        try:
            with connect(pair.lab, "client", WEB) as connection:
                while not is_over.wait(0.2):
                    if (node := node_of(connection)) != USED:
                        return Counter([f"open on {node}"])
        except (OSError, HTTPException):
            return Counter(["broken"])
        return Counter()

    def keep_connecting() -> Counter[str]:
        requests = []
        while not is_over.wait(0.05):
            requests.append(pool.submit(responding_nodes, pair.lab, WEB, timeout_s=POLL_TIMEOUT_S))
        return Counter("failed" if node == UNANSWERED else node for request in requests for node in request.result())

    await_served_by(pair.lab, WEB, USED)
    with ExitStack() as stack:
        stack.enter_context(pair.address_stays_on(holder))
        with ThreadPoolExecutor(100) as pool:
            clients = [pool.submit(client) for client in (keep_connecting, *[keep_open] * 10)]
            try:
                time.sleep(1)
                yield
                pair.await_redundancy()
                time.sleep(WATCHED_S)
            finally:
                is_over.set()
                seen = sum((client.result() for client in clients), Counter[str]())
        assert seen.keys() == {USED}, seen


@pytest.mark.parametrize(("on_recovery", "reboots"), [("keep", False), ("stay", False), ("stay", True)])
def test_the_standby_returns_with_the_backup(lab: Lab, pair: Pair, on_recovery: str, reboots: bool) -> None:
    set_up(pair, on_recovery)
    for _ in range(ROUNDS):
        with unnoticed(pair, FIRST), uplink_down(lab.topology, SECOND, UNUSED):
            time.sleep(CUT_OFF_S)
            if reboots:
                pair.power_off(SECOND)
                pair.power_on(SECOND)
                time.sleep(CUT_OFF_S)


def test_a_reboot_reconnects_the_standby(lab: Lab, pair: Pair) -> None:
    """The standby has chosen the backup alone, and finds that choice on its disk."""
    set_up(pair, "stay")
    for _ in range(ROUNDS):
        with unnoticed(pair, FIRST):
            with uplink_down(lab.topology, SECOND, UNUSED):
                time.sleep(CUT_OFF_S)
                pair.power_off(SECOND)
            pair.power_on(SECOND)


@pytest.mark.parametrize(
    ("pair", "dying"), [(GalePair, "holder"), (GalePair, "standby"), (HaproxyPair, "standby")], indirect=["pair"]
)
def test_the_partner_boots_before_its_port_forwards(lab: Lab, pair: Pair, dying: str) -> None:
    """The partner knows nothing of the drain that the survivor has accepted meanwhile.

    keepalived's first holder has the higher priority, so it would take the address back even with `nopreempt`.
    """
    set_up(pair)
    survivor, dead = FIRST, SECOND
    for _ in range(ROUNDS):
        if dying == "holder":
            survivor, dead = dead, survivor
        await_served_by(lab, WEB, USED, UNUSED)
        pair.power_off(dead)
        pair.await_holder(survivor)
        if isinstance(pair, GalePair):
            pair.machines[survivor].ctl("cluster recover --temporary --yes")
        set_drained(pair, survivor, True)
        with unnoticed(pair, survivor), uplink_down(lab.topology, dead):
            pair.power_on(dead)
            time.sleep(LATE_PORT_S)
        set_drained(pair, survivor, False)
