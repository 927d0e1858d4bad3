"""Changes the list of load balancers under load, one at a time, as docs/CLUSTERS.md describes."""

import re
from collections.abc import Sequence
from dataclasses import replace

import pytest

from e2e.faults.results import Results
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint
from tests.support import helpers
from tests.support.clients import run_commands, run_operators
from tests.support.labs import BARE, CLUSTER
from tests.support.startup import restart
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release


OPTIONS = replace(CLUSTER, load_balancers=5, members=3, checks_timeout="3s", checks_before_routing=1)


def endpoints(lab: Lab, names: Sequence[str]) -> list[str]:
    return [endpoint(lab.topology.instance(name)) for name in names]


def rolling_restart(lab: Lab, running: Sequence[str], members: Sequence[str]) -> int:
    """Restart the running load balancers one by one with a new list. Return the failed requests through the others."""
    failed = 0
    for name in running:
        others = [other for other in running if other != name]
        with lab.traffic(endpoints(lab, others), rate=100) as traffic:
            lab.configure(name, members)
            restart(lab, name)
            helpers.settle(lab, running)
        failed += traffic.final.total.failed
    wait_for_list(lab, members)
    return failed


def wait_for_list(lab: Lab, members: Sequence[str]) -> None:
    """Wait until this list is in force. That happens a moment after the quorum is back."""

    def missing() -> str | None:
        *_, in_force = "none", *re.findall(r"list of load balancers changed.* to=(.*) cause=", lab.log(members[0]))
        listed = {helpers.name_of(lab, address) for address in re.findall(r"([\d.]+):", in_force)}
        return None if listed == set(members) else f"the list in force is {in_force}"

    until(missing, STARTS_WITHIN_S, pause_s=0.1)


def reconfigure_nodes(lab: Lab, members: Sequence[str]) -> None:
    """Restart the nodes one by one, so that they send their checks to the new list of load balancers."""
    for node in lab.topology.node_instances:
        lab.configure(node.name, members)
        restart(lab, node.name)
        with lab.watch(0.1) as watch:
            helpers.wait_routing(lab, watch, [node.name])


def count_commits(lab: Lab, names: Sequence[str]) -> int:
    """Send five commands for each of these load balancers, and return how many succeeded."""
    calls = run_commands(lab, ["node-1"], len(names), names=names, clients=5)
    with run_operators(lab, ["node-1"], names=names, kinds=["undrain"], interval_s=0.1) as undrain:
        undrain.wait_for_commit(within_s=10)
    return len(calls.done())


@pytest.mark.discards
def test_a_fourth_and_a_fifth_load_balancer_join_under_load(lab: Lab, results: Results, long: bool) -> None:
    """The short form adds only the fourth. In the end, one or two of the original load balancers are killed."""
    members, failed, committed, sent = ["lb-0", "lb-1", "lb-2"], 0, 0, 0
    for new in ("lb-3", "lb-4") if long else ("lb-3",):
        grown = [*members, new]
        lab.configure(new, grown)
        lab.start(new)
        failed += rolling_restart(lab, members, grown)
        helpers.settle(lab, grown)
        reconfigure_nodes(lab, grown)
        members = grown
        committed, sent = committed + count_commits(lab, members), sent + 5 * len(members)
    killed = members[: len(members) - 3]
    for name in killed:
        lab.kill(name)
    rest = [name for name in members if name not in killed]
    helpers.settle(lab, rest)
    alone = count_commits(lab, rest)
    results.check(
        "membership",
        f"3 to {len(members)} load balancers, each list rolled out one by one, then {len(killed)} killed",
        "0 failed requests through the others; all commit, and so does the majority that is left",
        f"{failed} failed requests; {committed} of {sent} commands committed, and after the last step {alone} of 15",
        not failed and committed == sent and alone == 15,
    )


@pytest.mark.discards
@pytest.mark.lab(BARE)
def test_a_cluster_grows_from_one_to_three_and_shrinks_again_under_load(lab: Lab, results: Results) -> None:
    """The first one restarts between the starts of the two new ones. Its programs stay attached and keep forwarding."""
    names = ["lb-0", "lb-1", "lb-2"]
    with lab.traffic(endpoints(lab, names[:1]), rate=100) as traffic:
        for name in ("lb-1", "lb-0", "lb-2"):
            lab.configure(name, names)
            restart(lab, name)
            helpers.settle(lab, ["lb-0"])
        helpers.settle(lab, names)
        wait_for_list(lab, names)
        grown = count_commits(lab, names)
        for stays in (names[:2], names[:1]):
            lab.stop(names[len(stays)])
            for name in stays:
                lab.configure(name, stays)
                restart(lab, name)
            helpers.settle(lab, stays)
            wait_for_list(lab, stays)
        alone = count_commits(lab, names[:1])
    failed = traffic.final.total.failed
    results.check(
        "membership",
        "1 to 3 load balancers and back to 1, one restart after the other",
        "0 failed requests through the first; all three commit, then the one that is left",
        f"{failed} failed requests; {grown} of 15 commands committed, and after the last step {alone} of 5",
        not failed and grown == 15 and alone == 5,
    )


def test_a_list_that_differs_by_more_than_one_is_explained(lab: Lab, results: Results) -> None:
    helpers.settle(lab, ["lb-0", "lb-1", "lb-2"])
    lab.configure("lb-2", ["lb-2", "lb-3", "lb-4"])
    lab.stop("lb-2")
    before = len(lab.log("lb-2"))
    lab.start("lb-2")
    until(lambda: "lb-2 runs" if lab.running("lb-2") else None, STARTS_WITHIN_S)
    lines = lab.log("lb-2")[before:].strip().splitlines()
    lab.configure("lb-2")
    results.check(
        "membership",
        "two entries of the list change at once",
        "refused at the start in one line",
        f"`{lines[-1]}`" if lines else "nothing",
        bool(lines) and lines[-1].startswith("gale-lb: ") and "load_balancer_quorum" in lines[-1],
    )
