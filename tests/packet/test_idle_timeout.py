"""Test how a service's `idle_timeout` changes the expiry of flows in the packet path.

The parity suite has the resets, and test_flow_sync.py has what happens with a floating address.
"""

from dataclasses import replace

import pytest

from gale.dataplane.flows.table import flow_filter, matching_flows, table_slices
from gale.dataplane.listening import directory_map
from gale.dataplane.listening.listeners import assign_numbers
from gale.linux.bpf import jiffies
from gale.types import FlowChoice
from tests.packet.balancer import SETTINGS, Balancer
from tests.packet.packets import SPORT, FrameBuilder

TCP, UDP = FrameBuilder(4, "tcp"), FrameBuilder(4, "udp")
DAY_S = 86_400
RIVAL = "198.51.100.99"


def is_listed_as_open(balancer: Balancer) -> bool:
    wanted = flow_filter(FlowChoice(), balancer.maps.directory, lambda _: None)
    parts = table_slices(balancer.returns.map)
    (state,) = (state for part in parts for _, state in matching_flows(part, wanted, jiffies.now()))
    return state != "ended"


TCP_CASES = pytest.mark.parametrize(
    ("timeout_s", "idle_s", "is_kept"),
    [
        (0, DAY_S, False),
        (24 * DAY_S, 23 * DAY_S, True),
        (24 * DAY_S, 25 * DAY_S, False),
        (10, 3_600, True),  # The entry waits for gale-lb, which needs it for the resets.
    ],
)


@TCP_CASES
def test_an_idle_connection_keeps_its_port(balancer: Balancer, timeout_s: int, idle_s: int, is_kept: bool) -> None:
    balancer.set_idle_timeout(timeout_s)
    balancer.establish(TCP)
    balancer.idle(idle_s)
    assert is_listed_as_open(balancer) == is_kept
    assert balancer.public(TCP.from_client("S", client=RIVAL)).verdict == "opened"
    (holder,) = (entry for entry in balancer.returns.entries() if entry.source_port == SPORT)
    assert (holder.client != RIVAL) == is_kept


@TCP_CASES
def test_new_flows_prefer_free_entries_to_that_of_an_idle_connection(
    balancer: Balancer, timeout_s: int, idle_s: int, is_kept: bool
) -> None:
    """A copy of the idle connection's entry lies where a second client's flow would go first."""
    balancer.set_idle_timeout(timeout_s)
    newcomer = TCP.from_client("S", sport=SPORT + 1)
    balancer.public(newcomer)
    (first_choice,) = balancer.flows.indexes()
    balancer.forget_flows()
    balancer.establish(TCP)
    balancer.idle(idle_s)
    (index,) = balancer.flows.indexes()
    balancer.flows.map[first_choice] = balancer.flows.map[index]
    assert balancer.public(newcomer).verdict == "opened"
    (entry,) = (entry for entry in balancer.flows.entries() if entry.index == first_choice)
    assert (entry.client_port == SPORT) == is_kept


@pytest.mark.parametrize(
    ("is_answered", "timeout_s", "idle_s", "verdict"),
    [
        (True, 0, 600, "opened"),
        (True, 3_600, 600, "forwarded"),
        (True, 3_600, 3_700, "opened"),
        (True, 5, 10, "opened"),
        (False, 0, 600, "opened"),
        (False, 3_600, 600, "forwarded"),
        (False, 5, 10, "opened"),
    ],
)
def test_a_udp_flow_lasts_for_the_timeout(
    balancer: Balancer, is_answered: bool, timeout_s: int, idle_s: int, verdict: str
) -> None:
    if is_answered:
        balancer.establish(UDP)
    else:
        assert balancer.public(UDP.from_client()).verdict == "opened"
    balancer.set_idle_timeout(timeout_s)  # It applies to open flows too.
    balancer.idle(idle_s)
    assert is_listed_as_open(balancer) == (verdict == "forwarded")
    assert balancer.public(UDP.from_client()).verdict == verdict


def test_a_handshake_does_not_get_the_timeout(balancer: Balancer) -> None:
    balancer.set_idle_timeout(DAY_S)
    assert balancer.public(TCP.from_client("S")).verdict == "opened"
    balancer.idle(600)
    assert not is_listed_as_open(balancer)
    assert balancer.public(TCP.from_client("S")).verdict == "opened"


@pytest.mark.parametrize("timeout_s", [0, 1, 24 * DAY_S])
def test_the_next_start_reads_the_timeout_back(balancer: Balancer, timeout_s: int) -> None:
    balancer.set_idle_timeout(timeout_s)
    entries = directory_map.read(balancer.table("directory")[0]).entries
    assert {entries[number].idle_timeout_s for number in balancer.maps.directory.entries} == {timeout_s}


def test_connections_to_a_former_target_port_follow_the_timeout() -> None:
    listener = SETTINGS.listeners[0]
    before = assign_numbers([listener], ("web",))
    after = assign_numbers([replace(listener, target_port=1, idle_timeout_s=DAY_S)], ("web",), before, before.entries)
    assert list(after.idle_timeouts_s.values()) == [DAY_S, DAY_S]
