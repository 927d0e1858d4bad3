"""Tests that polls leave the kernel alone while it reports no change, and still miss none."""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from unittest import mock

import pytest

from bench.kernel_maps import _open_maps
from gale.core.steps import at_once
from gale.dataplane.next_hops import tracker
from gale.linux.netlink import client, events
from gale.linux.netlink.events import Freshness
from gale.types import FlowChoice
from tests.packet.network import NODE, Network, eventually, namespace
from tests.packet.two_balancers import (
    FOR_EVER_MS,
    SECOND_PRIVATE,
    Cluster,
    connections,
    in_ms,
    mirror_between,
    running_pair,
    settled,
)

WITHIN_S = 8.0
MAC = "02:00:00:00:00:99"

pytestmark = pytest.mark.thorough("it builds networks")


@pytest.fixture(autouse=True)
def without_rereading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "REREAD_S", 600)


@pytest.fixture
def freshness(net: Network) -> Iterator[Freshness]:
    with closing(Freshness()) as freshness:
        assert freshness.has_expired
        eventually(lambda: stays_fresh(freshness), WITHIN_S)
        yield freshness


def stays_fresh(freshness: Freshness, meanwhile: Callable[[], object] = object) -> bool:
    with freshness.renewing():
        meanwhile()
    return not freshness.has_expired


def requests_of(poll: Callable[[], object]) -> int:
    with mock.patch.object(client, "_pack", wraps=client._pack) as pack:
        poll()
    return pack.call_count


def test_a_change_during_the_requests_is_noticed_also_after_events_were_lost(
    net: Network, freshness: Freshness
) -> None:
    def change(number: int) -> None:
        net.ip(net.balancer, "address", "add", f"192.0.2.{number}/32", "dev", "lo")

    for number in range(1, 20):
        change(number)
    assert freshness.has_expired
    eventually(lambda: stays_fresh(freshness), WITHIN_S)
    assert not stays_fresh(freshness, lambda: change(20))


def test_requests_are_repeated_after_a_failure(freshness: Freshness) -> None:
    with pytest.raises(OSError, match="no reply"):
        stays_fresh(freshness, mock.Mock(side_effect=OSError("no reply")))
    assert freshness.has_expired


def test_requests_are_repeated_after_a_while(freshness: Freshness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "REREAD_S", 0)
    assert not stays_fresh(freshness)


def test_the_sweep_of_next_hops_pauses_and_finishes_a_round_after_a_change(
    net: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sweep() -> None:
        hops.sweep()
        at_once(hops.resolve_stale())

    monkeypatch.setattr(tracker, "SWEEP_MAX", 2)  # One sweep takes one address.
    net.ip(net.balancer, "neigh", "replace", NODE, "lladdr", MAC, "dev", "private", "nud", "permanent")
    net.ip(net.balancer, "route", "add", "192.0.2.0/24", "via", NODE)
    numbers = 1, 2, 3
    with closing(tracker.NextHopTracker(mock.Mock())) as hops:
        for number in numbers:
            hops.put(number, f"192.0.2.{number}", "")
        eventually(lambda: requests_of(sweep) == 0, WITHIN_S)
        net.ip(net.balancer, "route", "change", "192.0.2.0/24", "via", NODE, "mtu", "1300")
        for _ in numbers:
            sweep()
        assert {hops.next_hops(number)[0].mtu for number in numbers} == {1300}


@pytest.fixture
def cluster(bpf: None) -> Iterator[Cluster]:
    with running_pair() as cluster, namespace(cluster[0].first.balancer):
        yield cluster


def test_an_idle_data_plane_asks_only_for_what_causes_no_event(cluster: Cluster) -> None:
    """That is the list of added MAC addresses and the XDP features of each side."""
    pair, *both = cluster
    eventually(lambda: requests_of(both[0].refresh_neighbours) <= 4, WITHIN_S)
    eventually(lambda: requests_of(lambda: mirror_between(*both)) == 0, WITHIN_S)
    permanent = "lladdr", MAC, "dev", "private", "nud", "permanent"
    pair.first.ip(pair.first.balancer, "neigh", "replace", SECOND_PRIVATE, *permanent)
    mirror_between(*both)
    assert MAC in [bytes(peer.macs)[:6].hex(":") for peer in both[0].sharing.mirror._state.peers]


def test_a_killed_flow_counts_as_activity(cluster: Cluster) -> None:
    pair, holder, _ = cluster
    holder.serve_address(0, in_ms(FOR_EVER_MS))
    settled(pair, pair.first)
    with ExitStack() as stack, mock.patch.object(holder.sharing, "_forwarded", int):
        connections(pair, stack, 1)
        before = holder.sharing.activity()
        assert asyncio.run(holder.flows.kill(FlowChoice())) == 1
        assert holder.sharing.activity() != before


def test_no_mapping_keeps_a_large_map_of_released_programs() -> None:
    with running_pair() as (pair, first, _), namespace(pair.first.balancer):
        first.refresh_neighbours()
        own = {table.id: name for name, table in first._program.maps.items()}
    first.release()
    assert not [own[number] for number, size in _open_maps(os.getpid()).items() if number in own and size > 500_000]
