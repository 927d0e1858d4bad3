"""Tests that clients notice nothing when a load balancer returns that has been running without them.

Unlike in e2e/day, all machines are on one network, so the servers ask for the floating address by ARP. HAProxy with
keepalived goes through the same events. The faults are races, so each test has several rounds.
"""

import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from e2e.comparison.clients import Clients, Connection, HttpSession, ask_once
from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import FIRST, SECOND
from e2e.comparison.peers import Peers
from e2e.comparison.product import Product, Service
from e2e.pair.site import ADDRESS
from gale_lab.cluster import Lab
from gale_lab.switch_ports import uplink_down
from tests.support import haproxy
from tests.support.connections import POLL_TIMEOUT_S, await_served_by

WEB = (ADDRESS, 80)
USED, UNUSED = "node-0", "node-1"
ROUNDS, CUT_OFF_S, LATE_PORT_S, WATCHED_S = 3, 12, 14, 6
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    haproxy.NEEDS_HAPROXY,
    pytest.mark.skipif(not shutil.which("keepalived"), reason="apt-get install keepalived"),
]
both_products = pytest.mark.parametrize("pair", [Gale, Peers], indirect=True)


def set_up(pair: Product, on_recovery: str = "") -> None:
    """Serve both servers. With `on_recovery`, the second one is a backup."""
    keys = f'on_recovery = "{on_recovery or "keep"}"'
    stay = "stick-table type ip size 2\nstick on dst" * (on_recovery == "stay")
    pair.set_up(Service("web", 80, (USED, UNUSED), keys, stay, backup=UNUSED if on_recovery else ""))
    pair.await_redundancy()


@contextmanager
def unnoticed(pair: Product, holder: str) -> Iterator[None]:
    """Use ten open connections and 20 new ones a second, through the block and the reunion that follows it."""
    await_served_by(pair.lab, WEB, USED)
    open_session = partial(HttpSession, WEB, POLL_TIMEOUT_S)
    with pair.address_stays_on(holder), Clients(pair.name, "web", pair.lab.topology.client.namespace) as clients:
        clients.keep_requesting(partial(ask_once, open_session), interval_s=0.05)
        for number in range(10):
            clients.keep_busy(Connection(clients, f"busy {number}", open_session))
        time.sleep(1)
        yield
        pair.await_redundancy()
        time.sleep(WATCHED_S)
    seen = Counter(request.error or request.server for request in clients.requests)
    assert seen.keys() == {USED}, seen


@both_products
@pytest.mark.parametrize(("on_recovery", "reboots"), [("keep", False), ("stay", False), ("stay", True)])
def test_the_standby_returns_with_the_backup(lab: Lab, pair: Product, on_recovery: str, reboots: bool) -> None:
    set_up(pair, on_recovery)
    for _ in range(ROUNDS):
        with unnoticed(pair, FIRST), uplink_down(lab.topology, SECOND, UNUSED):
            time.sleep(CUT_OFF_S)
            if reboots:
                pair.power_off(SECOND)
                pair.power_on(SECOND)
                time.sleep(CUT_OFF_S)


@both_products
def test_a_reboot_reconnects_the_standby(lab: Lab, pair: Product) -> None:
    """The standby has chosen the backup alone, and finds that choice on its disk."""
    set_up(pair, "stay")
    for _ in range(ROUNDS):
        with unnoticed(pair, FIRST):
            with uplink_down(lab.topology, SECOND, UNUSED):
                time.sleep(CUT_OFF_S)
                pair.power_off(SECOND)
            pair.power_on(SECOND)


@pytest.mark.parametrize(
    ("pair", "dying"), [(Gale, "holder"), (Gale, "standby"), (Peers, "standby")], indirect=["pair"]
)
def test_the_partner_boots_before_its_port_forwards(lab: Lab, pair: Product, dying: str) -> None:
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
        if isinstance(pair, Gale):
            pair.hosts[survivor].ctl("cluster recover --temporary --yes")
        pair.set_drained(UNUSED, True)
        with unnoticed(pair, survivor), uplink_down(lab.topology, dead):
            pair.power_on(dead)
            time.sleep(LATE_PORT_S)
        pair.set_drained(UNUSED, False)
