"""Tests that one edited file and one reload change all load balancers, without disturbing other services."""

import json
import os
import signal
import time

import pytest

from e2e.dataplane import clients
from e2e.faults.startup import start
from gale_lab.cluster import Lab
from gale_lab.topology import NODE_HTTP_PORT
from tests.support.commands import gale
from tests.support.labs import lenient_lab
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.thorough("a lab of its own"), pytest.mark.discards]

OPTIONS = lenient_lab(nodes=2, modes=("l4", "l2"), virtual=True)
SHOP = f"""
[[service]]
name = "shop"
addresses = ["10.77.1.10", "10.77.1.11", "10.77.1.12"]
port = 7000
nodes = ["node-1:{NODE_HTTP_PORT}"]
"""
FLOATING = f"""
[[floating_address]]
public = ["10.77.1.61"]
source = ["10.77.2.61"]
ranges = ["10.77.1.64/30"]

[[service]]
name = "floats"
addresses = ["10.77.1.61", "10.77.1.65"]
port = 7001
target_port = {NODE_HTTP_PORT}
"""
TUNNELLED = f"""
[[floating_address]]
public = ["10.77.1.60"]

[[service]]
name = "tunnelled"
addresses = ["10.77.1.60"]
port = {NODE_HTTP_PORT}
mode = "l3"
"""
IMPOSSIBLE = """
[[service]]
name = "six"
addresses = ["2001:db8::80"]
port = 7002
"""


def until_served(lab: Lab, *endpoints: str, served: bool = True) -> None:
    def missing() -> str | None:
        lab.check_running()
        for endpoint in endpoints:
            words = [
                "curl",
                "--silent",
                "--fail-early",
                "--max-time",
                "1",
                "--header",
                "Connection: close",
                f"http://{endpoint}/[1-20]",
            ]
            if (lab.run("client", words).returncode == 0) != served:
                return f"{endpoint} is served: {served}"
        return None

    until(missing, STARTS_WITHIN_S)


def test_services_and_floating_addresses_come_and_go(lab: Lab) -> None:
    file, names = lab.store.config("lb-0"), [lb.name for lb in lab.topology.lbs]
    first, shop = file.read_text(), [f"{lb.public}:7000" for lb in lab.topology.lbs]

    def reload(*tables: str) -> None:
        file.write_text(first + "".join(tables))
        os.kill(lab.running("lb-0")["lb"].pid, signal.SIGHUP)

    def until_status_contains(words: str) -> None:
        def missing() -> str | None:
            status = json.loads(gale(lab, "lb-1", "ctl", "cluster", "status", "-o", "json").stdout)
            return None if all(words in str(lb) for lb in status["load_balancers"]) else words

        until(missing, STARTS_WITHIN_S)

    untouched = [clients.endpoint_of(lab, mode, 4, name) for mode in OPTIONS.modes for name in names]
    with lab.traffic(untouched, rate=10) as traffic, clients.flows(lab, untouched[1], 10) as old:
        reload(IMPOSSIBLE, SHOP)
        until_served(lab, *shop)
        assert clients.curl(lab, shop[2], 10) == {"node-1": 10}
        until_status_contains("service six: 2001:db8::80 in mode l4 needs an IPv6 address")
        assert not any("new programs" in lab.log(name) for name in names)

        reload(SHOP, FLOATING)
        until_served(lab, "10.77.1.61:7001", "10.77.1.65:7001")
        with clients.flows(lab, shop[1], 10) as new, clients.flows(lab, "10.77.1.61:7001", 10) as floating:
            reload(TUNNELLED, SHOP, FLOATING)
            until_served(lab, f"10.77.1.60:{NODE_HTTP_PORT}")
            lab.stop("lb-1")
            start(lab, "lb-1")  # Its own file has none of these changes.
            reload(SHOP, FLOATING)
            until_served(lab, f"10.77.1.60:{NODE_HTTP_PORT}", served=False)
            for kept in (new, floating):
                clients.wait_for_round(kept, time.monotonic())

        reload()
        until_served(lab, *shop, "10.77.1.61:7001", served=False)
        for name in (*names, "node-0"):
            until(
                lambda name=name: "addresses go" if "10.77.1.6" in lab.run(name, ["ip", "address"]).stdout else None,
                STARTS_WITHIN_S,
            )
        clients.wait_for_round(old, time.monotonic())
    assert not [*old.broken, *new.broken, *floating.broken]
    assert traffic.final is not None
    assert traffic.final.total.failed == 0
