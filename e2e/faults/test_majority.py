"""Tests that a majority of the load balancers removes a node, and that each decides alone if there is no quorum."""

import time
from collections import Counter

import pytest

from e2e.faults.results import Results
from gale_lab import view
from gale_lab.clients.feed import StatusFeed, TrafficFeed
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint
from tests.support import helpers
from tests.support.faults import HostFaults
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release


CHECKS_TIMEOUT_S = 1.0
NODES = ("node-0", "node-1", "node-2")


def removed_nodes(lab: Lab, watch: StatusFeed, names: list[str], since_s: float) -> set[str]:
    """Return the nodes that any of these load balancers has reported as not receiving traffic since `since_s`."""
    queried = set(helpers.servers(lab, names))
    reports = [report for report in watch.since(since_s) if report.server in queried]
    assert reports
    return {node for report in reports for node, phase in view.phases(report).items() if phase != "routing"}


def cut_private_link(lab: Lab, faults: HostFaults, name: str, away_s: float) -> tuple[set[str], int]:
    """Cut a load balancer's private link for a while. Return the nodes that the others removed, and the new
    failures."""
    with lab.watch(0.05) as watch:
        until(lambda: missing_passed_checks(lab, watch), within_s=10)
        rest = helpers.others(lab, name)
        before, removed_before = fails(watch, lab.servers[0]), logged_removals(lab, rest)
        faults.cut(name)
        time.sleep(away_s)
        faults.heal(name)
        time.sleep(CHECKS_TIMEOUT_S)
        until(lambda: missing_passed_checks(lab, watch), within_s=10)
        after = fails(watch, lab.servers[0])
        removed = {node for _, node in logged_removals(lab, rest) - removed_before}
        return removed, sum(after.values()) - sum(before.values())


def missing_passed_checks(lab: Lab, watch: StatusFeed) -> str | None:
    """Return None once every node has passed enough checks at every load balancer.

    If the next link were cut sooner, two load balancers at once would lack passed checks for the nodes.
    """
    if missing := helpers.missing_routing(lab, watch):
        return missing
    for report in watch.latest.values():
        for node in report.status["nodes"] if report.status else ():
            if len(node["checks"]) < len(lab.servers) or len(set(node["checks"].values())) > 1:
                return f"{node['id']} has passed {node['checks']}"
    return None


def logged_removals(lab: Lab, names: list[str]) -> Counter[tuple[str, str]]:
    """Count the removals of each node in these load balancers' logs. Unlike polling, this misses no brief removal."""
    return Counter(
        (name, node)
        for name in names
        for node in NODES
        for _, change in helpers.transitions(lab, name, node)
        if change.startswith("routing -> ")
    )


def fails(watch: StatusFeed, server: str) -> dict[str, int]:
    status = watch.last_reply[server].status
    assert status is not None
    return {node["id"]: node["fails"] for node in status["nodes"]}


def test_a_cut_private_link_of_one_load_balancer_removes_no_node(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    away_s = 20 if long else 2
    rounds = [cut_private_link(lab, faults, lb, away_s) for lb in (("lb-0", "lb-1", "lb-2") if long else ("lb-0",))]
    lost = set[str]().union(*(removed for removed, _ in rounds))
    counted = sum(new_failures for _, new_failures in rounds)
    results.check(
        "majority health",
        f"private link of a load balancer cut for {away_s} s, rounds: {len(rounds)}",
        "no node is removed",
        f"removed: {sorted(lost) or 'none'}, {counted} node failures counted",
        not lost and not counted,
    )


def test_a_node_is_kept_if_one_load_balancer_misses_its_checks_and_removed_if_two_do(
    lab: Lab, faults: HostFaults, results: Results
) -> None:
    with lab.watch(0.05) as watch:
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
        began_s = time.monotonic()
        faults.drop_packets("node-1", "lb-0")
        time.sleep(CHECKS_TIMEOUT_S + 1)
        by_one = removed_nodes(lab, watch, ["lb-0", "lb-1", "lb-2"], began_s)
        faults.drop_packets("node-1", "lb-1")
        cut_s = time.monotonic()
        until(lambda: view.missing_for_removal(watch.latest, lab.servers, "node-1"), within_s=10)
        took_s = time.monotonic() - cut_s
        faults.end_packet_loss()
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
    within_s = CHECKS_TIMEOUT_S + 0.5
    results.check(
        "majority health",
        "a node unheard by one, then by two of three",
        f"kept, then removed within {within_s} s",
        f"after one: {sorted(by_one) or 'kept'}, after two: removed in {took_s:.2f} s",
        not by_one and results.in_time(took_s <= within_s),
    )


def test_the_last_of_three_forwards_and_routes_around_a_node_that_dies(
    lab: Lab, faults: HostFaults, results: Results
) -> None:
    through = endpoint(lab.topology.instance("lb-2"))
    with lab.watch(0.05) as watch:
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
        with lab.traffic([through], rate=300) as traffic:
            until(
                lambda: None if traffic.totals and traffic.totals[through].ok > 100 else "requests",
                within_s=STARTS_WITHIN_S,
            )
            began_s = time.monotonic()
            for name in ("lb-0", "lb-1"):
                lab.kill(name)
            time.sleep(1.5)
            until(lambda: missing_answers(traffic, began_s), within_s=10)
            killed_s = time.monotonic()
            alone = traffic.between(began_s, killed_s)
            lab.kill("node-1")
            time.sleep(CHECKS_TIMEOUT_S + 2)
            until(lambda: missing_answers(traffic, last_failure(traffic, killed_s)), within_s=10)
            around_s = last_failure(traffic, killed_s) - killed_s
        for name in ("lb-0", "lb-1"):
            lab.start(name)
        until(lambda: view.missing_for_removal(watch.latest, lab.servers, "node-1"), within_s=STARTS_WITHIN_S)
        lab.start("node-1")
        until(lambda: helpers.missing_routing(lab, watch), within_s=STARTS_WITHIN_S)
    within_s = CHECKS_TIMEOUT_S + 0.5
    results.check(
        "degraded mode",
        "two of three killed, then a node",
        f"0 failed requests before the node dies; it is avoided within {within_s} s",
        f"{alone.failed} of {alone.ok} requests failed; the last request to the dead node began after {around_s:.2f} s",
        not alone.failed and results.in_time(around_s <= within_s),
    )


def missing_answers(traffic: TrafficFeed, begin_s: float) -> str | None:
    return None if traffic.between(begin_s).ok > 100 else "a hundred requests that are answered"


def last_failure(traffic: TrafficFeed, begin_s: float) -> float:
    """Return when the last failed request started, or `begin_s` if none failed."""
    failures = [f for sample in traffic.samples.copy() for tally in sample.endpoints.values() for f in tally.listed]
    return max([begin_s, *(failure.started_s for failure in failures)])
