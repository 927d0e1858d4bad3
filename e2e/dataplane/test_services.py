"""Tests that one edited file and one reload change all load balancers, without disturbing other services."""

import time

import pytest

from gale_lab.cluster import Lab
from gale_lab.topology import NODE_HTTP_PORT
from tests.support import clients
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER, VIRTUAL
from tests.support.reconfigure import reconfigure, reconfigured, without_firewalls
from tests.support.reconfigure import reload as reload_file
from tests.support.startup import start
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release

OPTIONS = VIRTUAL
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
            if (clients.missing_answer(lab, endpoint, 20) is None) != served:
                return f"{endpoint} is served: {served}"
        return None

    until(missing, STARTS_WITHIN_S)


def count_replacements(lab: Lab) -> int:
    return sum(lab.log(lb.name).count("new programs") for lb in lab.topology.lbs)


@pytest.mark.lab(CLUSTER)
def test_a_service_that_cannot_work_is_reported_and_disturbs_no_other(lab: Lab) -> None:
    file, replacements = lab.store.config("lb-0"), count_replacements(lab)

    def missing_report() -> str | None:
        words = "service six: 2001:db8::80 in mode l4 needs an IPv6 address"
        status = Ctl.of(lab, "lb-1").json("cluster status", code=(0, 1))
        return None if all(words in str(lb) for lb in status["load_balancers"]) else words

    with lab.traffic(rate=10) as traffic, clients.flows(lab, lab.topology.endpoints[1], 10) as old:
        with reconfigured(lab):
            file.write_text(file.read_text() + IMPOSSIBLE + SHOP)
            reload_file(lab, "lb-0")
            until_served(lab, *(f"{lb.public}:7000" for lb in lab.topology.lbs))
            until(missing_report, STARTS_WITHIN_S, pause_s=0.1)
            assert count_replacements(lab) == replacements
        clients.wait_for_round(old, time.monotonic())
    assert not old.broken
    assert traffic.final.total.failed == 0


@pytest.mark.discards
def test_services_and_floating_addresses_come_and_go(lab: Lab) -> None:
    reconfigure(lab, modes=("l4", "l2"))  # The nodes must set up their tunnels when the service in l3 is added.
    file, names = lab.store.config("lb-0"), [lb.name for lb in lab.topology.lbs]
    first, shop = file.read_text(), [f"{lb.public}:7000" for lb in lab.topology.lbs]

    def reload(*tables: str) -> None:
        file.write_text(first + "".join(tables))
        reload_file(lab, "lb-0")

    untouched = [clients.endpoint_of(lab, mode, 4, name) for mode in lab.options.modes for name in names]
    replacements = count_replacements(lab)
    with (
        without_firewalls(lab),
        lab.traffic(untouched, rate=10) as traffic,
        clients.flows(lab, untouched[1], 10) as old,
    ):
        reload(SHOP)
        until_served(lab, *shop)
        assert clients.curl(lab, shop[2], 10) == {"node-1": 10}
        assert count_replacements(lab) == replacements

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
