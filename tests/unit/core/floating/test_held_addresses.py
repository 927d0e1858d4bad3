"""Tests that a joining machine is only told to probe addresses that a holder answers for."""

from dataclasses import replace

import pytest

import gale
from gale.core.config.shared_config import FloatingAddress, Service, SharedConfig
from gale.core.floating.held_addresses import HeldAddresses, held_addresses
from gale.core.state.cluster_state import ClusterState, Floating
from gale.core.state.commands import Announce, SetAlive
from tests.unit.strategies import ADDRESS, LOAD_BALANCERS, put

HOLDER = LOAD_BALANCERS[0]


def cluster(address: FloatingAddress = ADDRESS, mode: str = "l4", holder: str = HOLDER) -> ClusterState:
    shared = SharedConfig(services=(Service("web", 80, 80, mode=mode),), floating=(address,))
    state, _ = put(ClusterState(), Announce(0, HOLDER, "", gale.__version__, shared, False, True, LOAD_BALANCERS))
    return replace(state, floating={address.name: Floating(holder)})


CASES = {
    "both sides": (cluster(), HeldAddresses(ADDRESS.public, ADDRESS.source)),
    "no service in mode l4": (cluster(mode="l2"), HeldAddresses(ADDRESS.public)),
    "its own source": (cluster(replace(ADDRESS, source=ADDRESS.public)), HeldAddresses(ADDRESS.public)),
    "routed": (cluster(replace(ADDRESS, routed=True)), HeldAddresses((), ADDRESS.source)),
    "no holder": (cluster(holder=""), HeldAddresses()),
    "a dead holder": (put(cluster(), SetAlive(0, HOLDER, False))[0], HeldAddresses()),
}


@pytest.mark.parametrize(("state", "expected"), CASES.values(), ids=CASES)
def test_addresses_that_must_answer(state: ClusterState, expected: HeldAddresses) -> None:
    assert held_addresses(state) == expected
