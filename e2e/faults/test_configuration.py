"""Tests a rolling change of the configuration in a cluster that enforces equal ones."""

import time
from typing import Any

import pytest

from e2e.faults.results import Results
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import run_commands
from tests.support.ctl import Ctl
from tests.support.reconfigure import reconfigure
from tests.support.startup import restart
from tests.support.waiting import until

pytestmark = pytest.mark.release


IGNORED_WITHIN_S = 2.0


def entry(lab: Lab, asked: str, about: str) -> dict[str, Any]:
    """Return the entry for one load balancer in the status of another."""
    private = lab.topology.instance(about).private
    entries = (Ctl.of(lab, asked).json("cluster status", code=None) or {}).get("load_balancers", [])
    return next((entry for entry in entries if entry["address"].startswith(f"{private}:")), {})


def missing_ignored(lab: Lab, asked: str, about: str) -> str | None:
    """Return None once a load balancer's status shows another one as ignored and names the key that differs."""
    seen = entry(lab, asked, about)
    is_ignored = seen.get("role") == "ignored" and "checks_timeout" in seen.get("reason", "")
    return None if is_ignored else f"{about} is {seen} to {asked}"


def restart_with_change(lab: Lab, name: str) -> int:
    """Restart one load balancer with the new configuration, and return how many requests failed through the others."""
    others = [e for lb, e in zip(lab.topology.lbs, lab.topology.endpoints, strict=True) if lb.name != name]
    with lab.traffic(others, rate=100) as traffic:
        lab.configure(name, checks_timeout="2s")
        restart(lab, name)
        with lab.watch(0.05, inside=name, local=True) as alone:
            helpers.own_status(alone)
        time.sleep(0.5)
    return traffic.final.total.failed


@pytest.mark.fresh_lab
@pytest.mark.discards
def test_a_load_balancer_that_differs_is_ignored_until_the_others_have_changed_too(lab: Lab, results: Results) -> None:
    """The first step of a rolling change leaves one load balancer that differs. The last step restarts the leader."""
    reconfigure(lab, enforce_single_configuration=True)
    with lab.watch(0.1, local=True) as watch:
        first = helpers.leader(lab, watch)
    changed, other = helpers.others(lab, first)
    failed = restart_with_change(lab, changed)
    with lab.watch(0.05, inside=changed, local=True) as alone:
        helpers.own_status(alone)
        up_s = time.monotonic() - 0.5  # It has been up at least since its first reply.
        until(lambda: missing_ignored(lab, other, changed), within_s=10)
        took_s = time.monotonic() - up_s
        until(lambda: missing_ignored(lab, changed, other), within_s=10)
        before = helpers.own_status(alone)["applied_index"]
        calls = run_commands(lab, ["node-1"], 20, names=[first, other])
        refused = run_commands(lab, ["node-1"], 1, inside=changed)
        applied = helpers.own_status(alone)["applied_index"] - before
    is_logged = all("checks_timeout" in lab.log(name) for name in (changed, other, first))
    results.check(
        "configuration differs, enforced",
        "one starts with another checks_timeout",
        f"the others ignore it within {IGNORED_WITHIN_S:g} s, both sides say why; 0 commits from it, the others go on",
        f"ignored after {took_s:.1f} s; reason in every log: {'yes' if is_logged else 'no'}, in both statuses;"
        f" {len(calls.done())} of 20 commands committed through the others, {len(refused.done())} of 1 through it,"
        f" {applied} applied there",
        results.in_time(took_s <= IGNORED_WITHIN_S)
        and is_logged
        and (len(calls.done()), applied, refused.done()) == (20, 0, []),
    )

    failed += sum(restart_with_change(lab, name) for name in (other, first))
    with lab.watch(0.1) as watch:
        helpers.wait_routing(lab, watch, ["node-0"])
        until(lambda: missing_common_hash(watch), within_s=10)
    calls = run_commands(lab, ["node-1"], 5, clients=3)
    results.check(
        "rolling change",
        "all three, one after the other, equal ones enforced",
        "0 failed requests through the others; one configuration at the end",
        f"{failed} failed requests; one configuration, {len(calls.done())} of 15 commands committed",
        not failed and len(calls.done()) == 15,
    )


def missing_common_hash(watch: StatusFeed) -> str | None:
    """Return None once all three load balancers are members with the same configuration and no warning."""
    statuses = [report.status for report in watch.latest.values()]
    entries = [lb for status in statuses if status for lb in status["load_balancers"]]
    hashes, roles = {lb["config_hash"] for lb in entries}, {lb["role"] for lb in entries}
    reasons = {lb["reason"] for lb in entries}
    right = len(statuses) == 3 and len(hashes) == 1 and roles == {"leader", "follower"} and reasons == {""}
    return None if right else f"{hashes}, {roles}, {reasons}"
