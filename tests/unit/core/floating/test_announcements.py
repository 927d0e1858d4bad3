"""Tests when floating addresses are announced, probed for and defended."""

import pytest

from gale.core.floating.announcements import (
    ARP_PER_SECOND,
    CONFLICT_MS,
    DISCOVERY_MS,
    QUIET_AFTER_MS,
    FrameKind,
)
from gale.core.floating.without_quorum import ASK_MS, SILENT_MS, UNLEASED_MS
from tests.unit.core.floating.port import ADDRESS, OTHER, Port


def holder() -> Port:
    port = Port()
    port.announcing.hold(0, 0)
    port.run(20_000)
    port.sent.clear()
    return port


def test_an_address_is_announced_often_at_first_and_then_periodically() -> None:
    port = Port()
    port.announcing.set_addresses(port.targets[1:], (), 0)
    port.announcing.hold(0, 0)
    port.run(30_000)
    assert port.announced() == [0, 20, 100, 300, 1_000, 3_000, 13_000, 23_000]
    assert [message for *_, message in port.sent[:3]] == [FrameKind.REQUEST, FrameKind.REPLY, FrameKind.PROBE]


def test_a_standby_asks_for_the_holders_after_a_boot_and_when_the_quorum_returns() -> None:
    port = Port(2)
    for number in range(2):
        port.announcing.ask_for_holder(number)
    port.run(20_000)
    assert {address for at_ms, address, _ in port.sent if at_ms == 0} == {target.address for target in port.targets}
    port.run(5_000, quorum=False, answered={0, 1})
    port.run(20_000)
    assert [at_ms // 1_000 for at_ms, address, _ in port.sent if address.startswith("10.")] == [0, 0, 25, 25]


@pytest.mark.parametrize(("count", "within_ms"), [(1, 2_100), (4, 4_000), (20, 12_000)])
def test_without_a_quorum_all_are_taken_below_the_limit_of_switches(count: int, within_ms: int) -> None:
    port = Port(count)
    port.run(within_ms, quorum=False)
    assert all(port.announced(target.address) for target in port.targets)
    port.run(10_000, quorum=False)
    assert port.most_a_second <= ARP_PER_SECOND


def test_by_default_64_floating_addresses_are_announced_at_once_and_then_keep_the_budget() -> None:
    port = Port(64, arp_per_second=None)
    for number in range(64):
        port.announcing.hold(number, 0)
    port.run(20)
    assert [address for _, address, _ in port.sent] == [target.address for target in port.targets]
    port.sent.clear()
    for _ in range(100):
        for target in port.targets:
            port.announcing.record_claim(target.address, OTHER, False, port.now_ms)
        port.run(100)
    assert port.most_a_second == ARP_PER_SECOND


def test_a_holder_is_probed_rarely_and_its_addresses_are_taken_when_it_dies() -> None:
    """Some addresses wait longer for their probe than a silent one waits to be taken."""
    port = Port(20)
    port.run(6_000, quorum=False, answered=range(20))
    assert {message for *_, message in port.sent} == {FrameKind.PROBE}
    port.sent.clear()
    port.run(10_000, quorum=False, answered=range(20))
    assert len(port.sent) == 10
    port.run(15_000, quorum=False, answered={7})
    assert port.taken == set(range(20)) - {7}


def test_without_a_quorum_it_yields_only_to_load_balancers() -> None:
    port = Port()
    port.run(DISCOVERY_MS, quorum=False, answered={0}, by_other_machine=True)
    assert not port.taken, "it may be an earlier version"
    port.run(2 * SILENT_MS, quorum=False, answered={0}, by_other_machine=True)
    assert (port.taken, port.announcing.conflicts) == ({0}, {ADDRESS: OTHER})
    port.announcing.record_claim(ADDRESS, OTHER, True, port.now_ms)
    port.run(ASK_MS, quorum=False)
    assert not port.taken


def test_a_machine_that_is_cut_off_stops_announcing_until_that_has_ended() -> None:
    port = Port()
    port.is_cut_off = True
    port.run(40_000, quorum=False)
    assert port.announced()[-1] - port.announced()[0] <= QUIET_AFTER_MS
    assert port.announcing.is_quiet(port.now_ms + UNLEASED_MS), "its steps may pause until the kernel stops answering"
    port.is_cut_off = False
    port.run(1_000, quorum=False)
    assert port.announced()[-1] >= 40_000


@pytest.mark.parametrize("has_rebooted", [False, True])
def test_a_load_balancer_is_recognised_after_a_long_split(has_rebooted: bool) -> None:
    port = Port()
    port.is_cut_off = has_rebooted
    port.run(400_000, quorum=False)
    port.sent.clear()
    port.announcing.record_claim(ADDRESS, OTHER, False, port.now_ms, was_load_balancer=not has_rebooted)
    port.run(ASK_MS, quorum=False)
    assert (port.taken, port.announced()) == (set(), [])


def test_a_claim_is_answered_at_once_and_shown_for_a_while() -> None:
    port = holder()
    port.announcing.record_claim(ADDRESS, OTHER, False, port.now_ms)
    port.run(CONFLICT_MS)
    assert (port.announced()[0], port.announcing.conflicts) == (20_000, {ADDRESS: OTHER})
    port.run(1_000)
    assert not port.announcing.conflicts


def test_a_machine_that_was_there_first_is_found() -> None:
    port = Port()
    port.announcing.hold(0, 0)
    for _ in range(20):
        port.run(3_000, answered={0}, by_other_machine=True)
        assert port.announcing.conflicts == {ADDRESS: OTHER}


def test_two_defenders_cause_no_storm() -> None:
    port = holder()
    for _ in range(500):
        port.announcing.record_claim(ADDRESS, OTHER, False, port.now_ms)
        port.run(20)
    assert 10 < len(port.announced()) < 45


def test_late_frames_of_the_last_holder_are_no_conflict() -> None:
    port = Port()
    port.announcing.hold(0, 0)
    port.announcing.record_claim(ADDRESS, OTHER, True, 30)
    assert not port.announcing.conflicts


@pytest.mark.parametrize("long_ago", [False, True], ids=["known", "silent for long"])
def test_a_load_balancer_that_returns_and_yields_is_no_conflict(long_ago: bool) -> None:
    port = holder()
    for _ in range(5):
        port.announcing.record_claim(ADDRESS, OTHER, not long_ago, port.now_ms, was_load_balancer=True)
        port.run(200)
        assert not port.announcing.conflicts
    assert port.announced()[0] == 20_000, "the holder defends the address at once"
    port.run(10_000)
    assert not port.announcing.conflicts


def test_a_load_balancer_that_does_not_yield_is_a_conflict() -> None:
    port = holder()
    for _ in range(5):
        port.announcing.record_claim(ADDRESS, OTHER, True, port.now_ms)
        port.run(1_000)
    assert port.announcing.conflicts == {ADDRESS: OTHER}


@pytest.mark.parametrize("quorum", [True, False], ids=["after a move", "during a search"])
def test_probes_of_neighbours_and_other_frames_share_the_budget_without_starving(quorum: bool) -> None:
    port = Port(3)
    for number in range(3 if quorum else 0):
        port.announcing.hold(number, 0)
    probed_ms = []
    for _ in range(80):
        port.run(100, quorum=quorum)
        if port.announcing.spend_on_neighbour_probe(port.targets[0].port, port.now_ms):
            probed_ms.append(port.now_ms)
    assert all(len(port.announced(target.address)) > 1 for target in port.targets)
    assert {ms // 1_000 for ms in probed_ms} >= set(range(8))
    all_ms = probed_ms + [ms for ms, *_ in port.sent]
    assert max(sum(0 <= ms - first < 1_000 for ms in all_ms) for first in all_ms) == ARP_PER_SECOND
