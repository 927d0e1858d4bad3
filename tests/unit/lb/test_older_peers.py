"""Tests that a cluster's first configuration waits for load balancers that are too old to understand it."""

from dataclasses import replace

import pytest

import gale
from gale.core.config.shared_config import SharedConfig
from gale.core.state.commands import Announce
from tests.unit.check_rig import ME, A, Rig, named, rig_fixture  # noqa: F401

A6, PEER = "fd00::a", "10.0.0.2:9090"
FILES = {
    "server names": (f'service = [{{ name = "web", port = 443, server_names = ["a.example"] }}]\n{named(a=A)}', A),
    "SYN cookies": (f'service = [{{ name = "web", port = 80, syn_cookies = "auto" }}]\n{named(a=A)}', A),
    "only IPv6": (f'service = [{{ name = "web", port = 80, addresses = ["2001:db8::1"] }}]\n{named(a=A6)}', A6),
}


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])
@pytest.mark.parametrize(("file", "address"), FILES.values(), ids=FILES)
def test_the_first_configuration_enters_the_log_after_the_last_upgrade(
    rig: Rig, file: str, address: str, version: str
) -> None:
    rig.members = ME, PEER
    peer = Announce(0, PEER, "", version, SharedConfig(), False, False, rig.members)
    rig.loop.run_until_complete(rig.consensus.propose(peer))
    rig.load(file, wait_s=6)
    state = rig.lb.state
    assert not state.config_in_log
    assert state.shared == state.shared.as_of((0, 3))
    assert state.node_at(A6) is None
    assert f"{PEER} runs gale {version}" in rig.lb.local_status().problems["configuration"]

    rig.loop.run_until_complete(rig.consensus.propose(replace(peer, version=gale.__version__)))
    rig.wait(6)
    assert "configuration" not in rig.lb.local_status().problems
    assert rig.lb.state.shared.services == rig.lb.me.shared.services
    assert rig.lb.state.node_at(address)
