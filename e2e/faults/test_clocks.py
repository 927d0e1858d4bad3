"""Tests that jumps of the wall clock neither affect the health of nodes nor change when a ban ends."""

import time

import pytest

from e2e.faults.results import Results
from gale_lab import view
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.faults import HostFaults
from tests.support.reconfigure import reconfigure
from tests.support.waiting import until

pytestmark = pytest.mark.release


EXPIRY_S = 5.0
JUMP_S = 300


@pytest.mark.discards
def test_clock_jumps_ban_no_node_and_do_not_move_the_end_of_a_ban(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    reconfigure(lab, black_list_after_fails=1, black_list_expiry=f"{EXPIRY_S:g}s")
    for lb in lab.topology.lbs:
        lab.stop(lb.name)
        faults.use_fake_clock(lb.name)
        lab.start(lb.name)
    strobes = 100 if long else 10
    with lab.watch(0.05) as watch:
        helpers.wait_routing(lab, watch)
        began_s = time.monotonic()
        lab.kill("node-2")
        until(lambda: None if phases_of(watch, "node-2") == {"banned"} else "a ban everywhere", within_s=10)
        banned_s = time.monotonic()
        lab.start("node-2")
        for lb in lab.topology.lbs:
            for jump in (JUMP_S, -JUMP_S):
                faults.shift_clock(lb.name, jump)
                time.sleep(0.3)
        for strobe in range(strobes):
            for lb in lab.topology.lbs:
                faults.shift_clock(lb.name, JUMP_S if strobe % 2 else -JUMP_S)
            time.sleep(0.05)
        for lb in lab.topology.lbs:
            faults.shift_clock(lb.name, 0)
        until(lambda: None if ban_lifted_at(watch, banned_s) else "the end of the ban", within_s=4 * EXPIRY_S)
        lifted_s = ban_lifted_at(watch, banned_s) - banned_s
        lost = helpers.removed_nodes(watch, began_s, {"node-0", "node-1"})
    early_s, late_s = 1.0, 1.0
    results.check(
        "clock jumps",
        f"every wall clock by ±{JUMP_S} s, then there and back {strobes} times",
        f"0 nodes removed or banned; a ban of {EXPIRY_S:g} s ends -{early_s:g} to +{late_s:g} s after that",
        f"removed: {sorted(lost) or 'none'}; the ban was lifted after {lifted_s:.1f} s",
        not lost
        and lifted_s + banned_s - began_s >= EXPIRY_S
        and results.in_time(-early_s <= lifted_s - EXPIRY_S <= late_s),
    )


def ban_lifted_at(watch: StatusFeed, banned_s: float) -> float:
    """Return when the last load balancer first reported the ban as lifted, or 0 if one has not done so yet.

    That moment may lie in the period in which the clocks still jump.
    """
    ended: dict[str, float] = {}
    for report in watch.since(banned_s):
        if report.status and view.phases(report).get("node-2") != "banned":
            ended.setdefault(report.server, report.at_s)
    return max(ended.values()) if len(ended) == len(watch.latest) else 0.0


def phases_of(watch: StatusFeed, node: str) -> set[str]:
    return {view.phases(report).get(node, "unknown") for report in watch.latest.values() if report.status}
