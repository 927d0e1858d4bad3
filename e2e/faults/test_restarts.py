"""Tests that bans and drains survive when all three load balancers go down at once."""

from typing import Any

import pytest

from e2e.faults.results import Results
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from tests.support import disks, helpers
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.reconfigure import reconfigure
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release


NAMES = ("lb-0", "lb-1", "lb-2")


def ban_states(watch: StatusFeed, server: str) -> dict[str, Any]:
    """Return each node's phase and the end of its ban, as one load balancer reports them."""
    report = watch.latest.get(server)
    nodes = report.status["nodes"] if report and report.status and report.status["quorum"] else []
    return {node["id"]: (node["phase"], node["banned_until"]) for node in nodes}


def agreed_states(lab: Lab, watch: StatusFeed) -> dict[str, Any]:
    """Wait until all load balancers report the same phases and bans, and return them."""
    until(
        lambda: None if all_agree(lab, watch) else f"one answer: {[ban_states(watch, s) for s in lab.servers]}",
        STARTS_WITHIN_S,
    )
    return ban_states(watch, lab.servers[0])


def all_agree(lab: Lab, watch: StatusFeed) -> bool:
    states = [ban_states(watch, server) for server in lab.servers]
    return bool(states[0]) and all(state == states[0] for state in states)


@pytest.mark.discards
def test_bans_and_drains_survive_a_crash_and_a_power_cut_of_all_load_balancers(
    lab: Lab, faults: HostFaults, results: Results
) -> None:
    reconfigure(lab, black_list_after_fails=1, black_list_expiry="120s")
    for name in NAMES:
        lab.stop(name)
        if not disks.can_mount():
            faults.use_own_disk(name)
        lab.start(name)
    with lab.watch(0.1) as watch:
        until(lambda: helpers.missing_routing(lab, watch), within_s=STARTS_WITHIN_S)
        lab.kill("node-2")
        Ctl.of(lab)("node drain node-1")
        until(
            lambda: None if ban_states(watch, lab.servers[0]).get("node-2", ("",))[0] == "banned" else "the ban",
            within_s=10,
        )
        before = agreed_states(lab, watch)
        lab.start("node-2")
        for name in NAMES:
            lab.kill(name)
        for name in NAMES:
            lab.start(name)
        helpers.wait_caught_up(watch, lab.servers, STARTS_WITHIN_S)
        killed = agreed_states(lab, watch)
        if not disks.can_mount():
            faults.cut_power(*NAMES)
            for name in NAMES:
                lab.start(name)
            helpers.wait_caught_up(watch, lab.servers, STARTS_WITHIN_S)
        powerless = agreed_states(lab, watch)
    assert before["node-1"][0] == "draining"
    kept = [after == before for after in (killed, powerless)]
    results.check(
        "bans and drains",
        f"kill -9 of all three, then {'a power cut' if not disks.can_mount() else 'nothing: no disks can be mounted'}",
        "bans and drains are the same after each",
        f"{'the same' if all(kept) else f'{before}, then {killed}, then {powerless}'}",
        all(kept),
    )
