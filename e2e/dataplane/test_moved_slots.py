"""Tests that load balancers learn from each other where the l2 and l3 connections in a moved slot belong.

All slots of a node move when it stops, and some move when it starts again. Connections that were already open stay on
their previous node, and newer ones belong to the slot's new owner.
"""

import time
from contextlib import ExitStack

import pytest

from gale_lab.cluster import Lab
from tests.support import clients, helpers
from tests.support.clients import FlowFeed, assert_intact, endpoint_of
from tests.support.faults import HostFaults
from tests.support.floating import holder, wait_for_new_holder, wait_for_standbys
from tests.support.labs import SITE
from tests.support.reconfigure import reconfigure
from tests.support.waiting import STARTS_WITHIN_S

pytestmark = [pytest.mark.release, pytest.mark.discards]

LEARNING_S = 20.0
OPTIONS = SITE
DIRECT_MODES = ("l2", "l3")
FLOWS = 60
REPLICATED_S = 3.0
"""This is long enough for the load balancers to replicate what they have learned, even on a busy machine."""


def test_pinned_connections_survive_the_death_of_the_holder(lab: Lab, faults: HostFaults) -> None:
    """The holder dies once while the slots are still learning, and once afterwards."""
    reconfigure(lab, learning_time=f"{LEARNING_S:g}s")
    wait_for_standbys(lab)
    with lab.watch(0.05) as watch, ExitStack() as stack:

        def opened() -> list[FlowFeed]:
            return [stack.enter_context(clients.flows(lab, endpoint_of(lab, mode, 4), FLOWS)) for mode in DIRECT_MODES]

        lab.stop("node-1")
        helpers.wait_removed(lab, "node-1")
        before_move = opened()
        lab.start("node-1")
        helpers.wait_routing(lab, watch)
        after_move, moved_s = opened(), time.monotonic()
        assert all(kept.rounds[0].nodes.get("node-1") for kept in after_move), "no slot has moved"
        for pause_s in (0.0, LEARNING_S):
            time.sleep(max(0.0, moved_s + pause_s - time.monotonic()) + REPLICATED_S)
            assert_intact(*before_move, *after_move, within_s=STARTS_WITHIN_S)
            gone = holder(lab)
            faults.power_off(gone)
            wait_for_new_holder(lab, gone)
            assert not helpers.removed_nodes(watch, moved_s, clients.nodes(lab)), "a node's own connections end with it"
            assert_intact(*before_move, *after_move, within_s=STARTS_WITHIN_S)
            faults.repair()
            lab.start(gone)
            helpers.wait_routing(lab, watch)
