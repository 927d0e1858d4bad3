"""Tests ECMP with the manual's configurations for BIRD. The day with BGP also runs the one for FRR.

Every load balancer announces the same address, and a router spreads connections across them.
"""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from gale.core.floating.assignment import SOURCELESS_MS
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import assert_intact
from tests.support.commands import needs
from tests.support.connections import serving
from tests.support.faults import HostFaults
from tests.support.floating import is_leader, wait_for_standbys
from tests.support.labs import ROUTED
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal

pytestmark = [pytest.mark.release, needs("bird")]

OPTIONS = ROUTED
PAGE = Path(__file__).parents[1] / "docs/BGP.md"
LOAD_BALANCERS = {"lb-0": "10.77.1.10", "lb-1": "10.77.1.11", "lb-2": "10.77.1.12"}
ROUTER, SERVICE = "10.77.1.200", "10.77.9.50"
"""The lab's client acts as the router here."""
LAB_ADDRESSES = dict(
    zip(
        ("198.51.100.20", "203.0.113.1", "203.0.113.2", "203.0.113.3", "203.0.113.4"),
        (SERVICE, ROUTER, *LOAD_BALANCERS.values()),
        strict=True,
    )
)
FLOWS = 100


def with_lab_addresses(text: str) -> str:
    return re.sub(r"(203\.0\.113|198\.51\.100)\.\d+", lambda match: LAB_ADDRESSES[match[0]], text)


@pytest.fixture
def routing_daemons(lab: Lab, tmp_path: Path) -> Iterator[None]:
    """Run BIRD on each load balancer and on the router, configured as on the page."""
    lb_config, routers = re.findall(r"```text\n(router id .*?)```", PAGE.read_text(), re.DOTALL)
    with ExitStack() as stack:
        for name, address in {**LOAD_BALANCERS, "client": ROUTER}.items():
            file = tmp_path / f"{name}.conf"
            own = re.sub(r"203\.0\.113\.2\b", address, lb_config)
            file.write_text(with_lab_addresses(routers if name == "client" else own))
            bird = ["bird", "-f", "-c", str(file), "-s", str(file.with_suffix(".ctl"))]
            stack.enter_context(serving(lab, name, bird, file.with_suffix(".log")))
        yield


def missing_next_hops(lab: Lab, *names: str) -> str | None:
    """Return None once the router's next hops are exactly these load balancers."""
    routes = lab.run("client", ["ip", "route", "show", SERVICE, "proto", "bird"]).stdout
    gateways = set(re.findall(r"via (\S+)", routes))
    return None if gateways == {LOAD_BALANCERS[name] for name in names} else f"{names}, not {routes}"


@pytest.mark.discards
def test_connections_survive_when_the_router_redistributes_them(
    lab: Lab, routing_daemons: None, faults: HostFaults, tmp_path: Path
) -> None:
    lab.run("client", ["ip", "route", "delete", SERVICE])  # Remove the static route that the lab has added.
    lab.run("client", ["sysctl", "net.ipv4.fib_multipath_hash_policy=1"])
    # A load balancer that has lost its source address in a stall gets one again only after SOURCELESS_MS.
    until(lambda: missing_next_hops(lab, *LOAD_BALANCERS), STARTS_WITHIN_S + SOURCELESS_MS / 1_000)
    sessions = partial(lab.run, "client", ["birdc", "-s", f"{tmp_path}/client.ctl", "show", "bfd", "sessions"])
    until_equal(lambda: sessions().stdout.count(" Up "), len(LOAD_BALANCERS), STARTS_WITHIN_S)
    wait_for_standbys(lab)
    with clients.flows(lab, f"{SERVICE}:8080", FLOWS) as flows:
        faults.power_off("lb-1")
        until(lambda: missing_next_hops(lab, "lb-0", "lb-2"), STARTS_WITHIN_S)
        assert_intact(flows, within_s=STARTS_WITHIN_S)

        lab.stop("lb-2")
        until(lambda: missing_next_hops(lab, "lb-0"), STARTS_WITHIN_S)
        assert_intact(flows, within_s=STARTS_WITHIN_S)


def withdrawals(lab: Lab, name: str) -> int:
    return lab.log(name).count("public addresses are not announced")


def announces(lab: Lab, name: str) -> bool:
    return f" {SERVICE}/" in lab.run(name, ["ip", "address", "show", "lo"]).stdout


@pytest.mark.discards
def test_only_a_machine_that_cannot_serve_withdraws_its_routes(lab: Lab, faults: HostFaults) -> None:
    """A paused leader and a cut private link both make a lease late."""
    until(lambda: None if all(announces(lab, name) for name in LOAD_BALANCERS) else "all routes", STARTS_WITHIN_S)
    before = {name: withdrawals(lab, name) for name in LOAD_BALANCERS}
    for pause_s in (0.7, 3):
        leader = next(name for name in LOAD_BALANCERS if is_leader(lab, name))
        faults.pause(leader)
        time.sleep(pause_s)
        faults.resume(leader)
        time.sleep(2)
        others = sorted(LOAD_BALANCERS.keys() - {leader})
        assert [withdrawals(lab, name) - before[name] for name in others] == [0, 0], f"a pause of {pause_s} s"
        before[leader] = withdrawals(lab, leader)

    cut, survivor = others
    faults.cut(cut)
    until(lambda: "its withdrawal" if announces(lab, cut) else None, 1.5)
    faults.power_off(leader)
    time.sleep(6)
    assert (announces(lab, survivor), withdrawals(lab, survivor)) == (True, before[survivor]), "it has no quorum"
