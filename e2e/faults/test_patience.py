"""Tests with real kernels how a starved daemon and a dead machine are treated, in pairs and beside the last release."""

import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support import helpers, released
from tests.support.connections import web_page
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import (
    POLL_S,
    holder,
    is_leader,
    move_address,
    under_flows,
    wait_for_holder,
    wait_for_new_holder,
)
from tests.support.labs import SITE, lenient_lab
from tests.support.startup import run_code_from
from tests.support.waiting import until, until_equal

OPTIONS = SITE
PAIR = lenient_lab(load_balancers=2, nodes=2, floating=True, site=True)
FLOWS = 100
STOP_S = 0.7
SETTLES_S = 3.0


def term(lab: Lab, asked: str) -> int:
    return int(Ctl.of(lab, asked).json("cluster status", code=(0, 1))["term"])


def private(lab: Lab, name: str) -> str:
    return str(lab.topology.instance(name).private)


def wait_until_apart(lab: Lab) -> str:
    """Return the holder, once it is not the leader."""
    name = wait_for_holder(lab)
    until(lambda: "another leader" if is_leader(lab, name) else None, within_s=20, pause_s=POLL_S)
    return name


def run_release(lab: Lab, name: str, tree: Path) -> None:
    """Restart a load balancer with 0.6.0, the last release with long leases and without frequent beacons."""
    released.unpack(tree, "0.6.0")
    lab.stop(name)
    HostFaults(lab).detach(name)
    run_code_from(lab, name, tree)
    lab.start(name)
    until_equal(partial(web_page, lab, name, "/readyz"), "ready\n", within_s=180)
    time.sleep(SETTLES_S)  # It loads its programs once more, with the cluster's secret.


def move(lab: Lab, to: str) -> None:
    def missing() -> str | None:
        move_address(lab, to, code=(0, 1, 3))
        return None if holder(lab, to) == to else f"{to} to hold the address"

    until(missing, within_s=30, pause_s=POLL_S)


@pytest.mark.release
def test_daemons_that_stop_for_a_moment_cause_no_move_and_no_election(lab: Lab, faults: HostFaults) -> None:
    name = wait_until_apart(lab)
    before = term(lab, name)
    with under_flows(lab, FLOWS) as load:
        for stopped in helpers.others(lab):
            faults.pause(stopped)
            time.sleep(STOP_S)
            faults.resume(stopped)
            time.sleep(1)
    assert (holder(lab), term(lab, name), load.broken, load.answers.twice) == (name, before, 0, 0)
    assert any("failovers and elections wait longer" in lab.store.log(lb).read_text() for lb in helpers.others(lab))


@pytest.mark.release
@pytest.mark.lab(PAIR)
def test_the_stand_in_of_a_pair_keeps_the_connections_that_it_has_opened(lab: Lab, faults: HostFaults) -> None:
    name = wait_for_holder(lab)
    (standby,) = helpers.others(lab, name)
    with under_flows(lab, FLOWS) as load:
        time.sleep(SETTLES_S)
        faults.isolate(name)
        time.sleep(1.2)
        faults.repair()
        time.sleep(SETTLES_S)
    assert (holder(lab), load.broken, load.answers.twice, load.traffic.final.total.failed) == (standby, 0, 0, 0)
    assert "it was replaced without a quorum" in lab.store.log(standby).read_text()


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(replace(released.FLOATING, modes=("l4",)))
def test_two_never_answer_in_a_cluster_of_mixed_versions(lab: Lab, faults: HostFaults, tmp_path: Path) -> None:
    """An old holder gets the short leases of a new leader, and a new holder the long ones of an old leader."""
    old, new, _ = helpers.others(lab)
    run_release(lab, old, tmp_path)
    for leader, victim in ((new, old), (old, new), (old, old)):
        for cause in (faults.pause, lambda name: faults.partition([name], helpers.others(lab, name))):
            move(lab, victim)
            Ctl.of(lab, leader)("cluster transfer", private(lab, leader))
            time.sleep(SETTLES_S)
            with under_flows(lab, FLOWS) as load:
                cause(victim)
                wait_for_new_holder(lab, victim)
                faults.repair()
                time.sleep(SETTLES_S)
            assert len(set().union(*load.answers.by_request)) > 1
            assert (load.answers.twice, load.broken) == (0, 0), f"{leader} led, and {victim} held"


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(PAIR)
def test_a_partner_of_version_0_6_is_not_taken_for_dead(lab: Lab, faults: HostFaults, tmp_path: Path) -> None:
    """It sends no frequent beacons, so its silence on the public link says nothing for the first second."""
    old, new = helpers.others(lab)
    run_release(lab, old, tmp_path)
    move(lab, old)
    with under_flows(lab, FLOWS) as load:
        time.sleep(SETTLES_S)
        faults.partition([old], [new])
        time.sleep(1.5)
        faults.repair()
        time.sleep(SETTLES_S)
    assert len(set().union(*load.answers.by_request)) == 1
    assert (holder(lab, new), load.broken) == (old, 0)
