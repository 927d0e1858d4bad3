"""Floating addresses: whatever happens to their holder, open connections go on, and no two load balancers answer."""

import json
import subprocess
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import pytest

from e2e.faults import scenes
from e2e.faults.floating import Scene, ctl, has_moved, holder, leads, settled, under_flows
from e2e.faults.results import Results
from e2e.labs import SITE
from e2e.tools.faults import HostFaults
from e2e.waiting import until
from gale.lab.cluster import Lab

pytestmark = pytest.mark.thorough("a lab of its own")

OPTIONS = SITE
FLOWS, FLOWS_SHORT = 1_000, 200
SETTLES_S = 3.0
DOWNLOAD = 200 << 20  # takes seconds


def judge(results: Results, scenes: Sequence[Scene], what: str, how: str, bound_s: float) -> None:
    broken, opened = sum(scene.broken for scene in scenes), sum(scene.flows.rounds[0].opened for scene in scenes)
    twice = sum(scene.answers.twice for scene in scenes)
    asked = sum(len(scene.answers.by_question) for scene in scenes)
    longest_s = max(scene.longest_s() for scene in scenes)
    answered = all(scene.answers.answered for scene in scenes)
    results.judge(
        "failover",
        f"{what}: {how}",
        f"none breaks or waits over {bound_s:g} s; no ARP request is answered twice",
        f"{broken} of {opened} broke, longest wait {longest_s:.2f} s; {twice} of {asked} answered twice",
        not broken and results.in_time(longest_s <= bound_s) and not twice and answered,
    )


@pytest.fixture
def count(long: bool) -> int:
    return FLOWS if long else FLOWS_SHORT


def test_the_machine_of_the_holder_dies(lab: Lab, faults: HostFaults, results: Results, count: int, long: bool) -> None:
    leading, following = list[Scene](), list[Scene]()
    for _ in range(20 if long else 2):
        gone = settled(lab)
        of_its_kind = leading if leads(lab, gone) else following
        with under_flows(lab, count) as scene:
            faults.isolate(gone)
            lab.kill(gone)
            until(partial(has_moved, lab, gone), within_s=20)
            time.sleep(SETTLES_S)
        of_its_kind.append(scene)
        faults.repair()
        lab.start(gone)
        lab.wait_routing(30)
    for scenes_, role, bound_s in ((following, "it was a follower", 1.0), (leading, "it was the leader", 2.0)):
        if scenes_:
            how = f"{count} connections, {role}, rounds: {len(scenes_)}"
            judge(results, scenes_, "the holder's machine dies", how, bound_s)


@pytest.mark.long_form
def test_downloads_go_on_when_the_machine_of_the_holder_dies(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    """Their clients only answer what arrives, so the new holder must know the flows. Short: e2e/test_site.py."""
    gone, (at,) = settled(lab), lab.topology.endpoints
    loads = 100 if long else 20
    words = ["curl", "--silent", "--max-time", "60", "--output", "/dev/null"]
    command = lab.command("east", [*words, "--write-out", "%{size_download}", f"http://{at}/bytes/{DOWNLOAD}"])
    running = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(loads)]
    time.sleep(1.0)
    faults.isolate(gone)
    lab.kill(gone)
    assert all(download.poll() is None for download in running), "they ended before the fault"
    whole = sum(int(download.communicate()[0]) == DOWNLOAD for download in running)
    how = f"the holder's machine dies: {loads} downloads"
    results.judge("failover", how, "all of them whole", f"{whole} whole", whole == loads)
    faults.repair()
    lab.start(gone)
    lab.wait_routing(30)


def test_the_holders_program_is_killed_or_paused(lab: Lab, faults: HostFaults, results: Results, count: int) -> None:
    name = settled(lab)
    with under_flows(lab, count) as scene:
        lab.kill(name)
        time.sleep(SETTLES_S)
        lab.start(name)
        time.sleep(SETTLES_S)
    judge(results, [scene], "gale-lb of the holder is killed", f"{count} connections", 0.3)
    name = settled(lab)
    with under_flows(lab, count) as scene:
        faults.pause(name)
        time.sleep(SETTLES_S)
        faults.resume(name)
        time.sleep(SETTLES_S)
    judge(results, [scene], "gale-lb of the holder is paused", f"{count} connections", 0.3)


def test_load_balancers_are_restarted_one_by_one(lab: Lab, results: Results, count: int) -> None:
    """As for an upgrade."""
    settled(lab)
    with under_flows(lab, count) as scene:
        for lb in lab.topology.lbs:
            lab.stop(lb.name)
            lab.start(lb.name)
            lab.wait_routing(30)
    judge(results, [scene], "all load balancers are restarted, one by one", f"{count} connections", 0.3)


@pytest.mark.lab(replace(OPTIONS, prefer="lb-0"))
def test_the_address_returns_to_the_load_balancer_that_it_prefers(lab: Lab, results: Results, count: int) -> None:
    until(lambda: None if holder(lab) == "lb-0" else "lb-0 to hold the address", within_s=100)
    lab.stop("lb-0")
    until(partial(has_moved, lab, "lb-0"), within_s=20)
    lab.start("lb-0")
    with under_flows(lab, count) as scene:
        until(lambda: None if holder(lab) == "lb-0" else "lb-0 to hold the address", within_s=100)
        time.sleep(SETTLES_S)
    judge(results, [scene], "the address returns to the load balancer that it prefers", f"{count} connections", 0.3)


def test_an_operator_moves_the_address_and_drains_its_holder(lab: Lab, results: Results, count: int) -> None:
    name = settled(lab)
    (address,) = lab.topology.endpoints
    to = str(lab.topology.instance(scenes.others(lab, name)[0]).private)
    with under_flows(lab, count) as scene:
        ctl(lab, name, "address", "move", address.partition(":")[0], to)
        time.sleep(SETTLES_S)
    judge(results, [scene], "the address is moved", f"{count} connections", 0.3)
    drained = settled(lab)
    with under_flows(lab, count) as scene:
        ctl(lab, drained, "cluster", "drain", str(lab.topology.instance(drained).private))
        assert holder(lab) != drained
        time.sleep(SETTLES_S)
    ctl(lab, drained, "cluster", "undrain", str(lab.topology.instance(drained).private))
    judge(results, [scene], "the holder is drained", f"{count} connections", 0.3)


@pytest.mark.parametrize("interface", ["public", "private"])
def test_a_cable_of_the_holder_is_pulled(
    lab: Lab, faults: HostFaults, results: Results, count: int, interface: str
) -> None:
    """The private one also cuts a leader off, and others must elect one first."""
    name = settled(lab)
    elects = interface == "private" and leads(lab, name)
    with under_flows(lab, count) as scene:
        faults.unplug(name, interface)
        until(
            lambda: None if holder(lab, scenes.others(lab, name)[0]) not in ("", name) else "a new holder", within_s=20
        )
        time.sleep(SETTLES_S)
    how = f"{count} connections{', it was the leader' if elects else ''}"
    judge(results, [scene], f"the holder's {interface} cable is pulled", how, 2.0 if elects else 1.0)


def test_the_holder_is_cut_off_from_the_others(lab: Lab, faults: HostFaults, results: Results, count: int) -> None:
    name = settled(lab)
    with under_flows(lab, count) as scene:
        faults.part([name], scenes.others(lab, name))
        until(
            lambda: None if holder(lab, scenes.others(lab, name)[0]) not in ("", name) else "a new holder", within_s=20
        )
        time.sleep(SETTLES_S)
    judge(results, [scene], "the holder is cut off from the others", f"{count} connections, cables up", 1.0)


def test_a_router_sends_packets_to_another_load_balancer(lab: Lab, results: Results, count: int) -> None:
    """It knows the flows. What is new, it sends on to the holder."""
    name, (at,) = settled(lab), lab.topology.endpoints
    other = scenes.others(lab, name)[0]
    link = json.loads(lab.run(other, ["ip", "-json", "link", "show", "public"]).stdout)[0]
    neighbour = ["ip", "neighbour", "replace", at.partition(":")[0], "dev", "public"]
    with under_flows(lab, count) as scene:
        lab.run("router-0", [*neighbour, "lladdr", link["address"], "nud", "permanent"])
        time.sleep(SETTLES_S)
        lab.run("router-0", [*neighbour, "nud", "stale"])
    judge(results, [scene], "a router sends packets to another load balancer", f"{count} connections", 0.3)


def test_two_of_three_die(lab: Lab, faults: HostFaults, results: Results, count: int) -> None:
    """The last one has no majority, and takes the address after it has found that nobody answers for it."""
    name = settled(lab)
    gone = [name, scenes.others(lab, name)[0]]
    with under_flows(lab, count, answer_within_s=30) as scene:
        for each in gone:
            faults.isolate(each)
            lab.kill(each)
        time.sleep(6.0 + SETTLES_S)
    judge(results, [scene], "two of three die, the holder among them", f"{count} connections", 6.0)
    faults.repair()
    for each in gone:
        lab.start(each)
    lab.wait_routing(30)
