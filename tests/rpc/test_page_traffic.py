"""Tests that the status page has the whole cluster's traffic, also if other load balancers hang or are older."""

import asyncio
import time
from dataclasses import replace
from typing import Any

import pytest

from gale.core.steps import at_once
from gale.rpc.fanout import HurriedFanout
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Counters, Traffic
from gale.web.page_traffic import ClusterTraffic, charts_data
from gale.web.site import Site
from tests.rpc.box import ADDRESS, Box, load_balancer, pair
from tests.rpc.floating import OTHER
from tests.rpc.page import PAIR, SECOND, IdlePeers, cluster, record_hour
from tests.rpc.web import json_at
from tests.support.timeouts import eventually

BOTH = (ADDRESS, OTHER)


@pytest.fixture(autouse=True)
def _uncached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.web.server.FRESH_S", 0)


async def get(site: Site, path: str = "/page.json", **query: str) -> Any:
    await asyncio.sleep(0.002)  # Readings are timed in milliseconds.
    return await json_at(site, path, **query)


def site_of(box: Box) -> Site:
    return Site(box.operator, {}, fanout=HurriedFanout(box.operator, BOTH, 1))


async def test_a_load_balancer_without_traffic_shows_that_of_its_peer_but_no_reset() -> None:
    async with pair() as (idle, busy):
        await eventually(lambda: all(box.consensus.state.shared.services for box in (idle, busy)))
        await idle.announced_to(busy)
        site, rates = site_of(idle), []
        for count in (10**12, 10**12 + 1_000, 7, 7):
            busy.dataplane.counted = Counters({}, {"default": Traffic(1, count)})
            (service,) = (await get(site))["services"]
            rates.append(service["cluster_traffic"]["in_bytes"])
        assert (rates[0], rates[2], rates[3], service["in_bytes"]) == (None, None, 0, 0)
        assert 0 < rates[1] <= 1_000_000
        record_hour(busy)
        here, there = [await get(one, "/charts.json", services="default nobody") for one in (site, site_of(busy))]
    assert here["points"]["default"][-50] in there["points"]["default"][-51:-48]  # A step may have begun meanwhile.
    assert min(here["points"]["default"][-50]) > 0
    assert list(here["lacking"]) == [ADDRESS]


async def test_a_hanging_peer_is_waited_for_once_and_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    held: list[asyncio.StreamWriter] = []
    hanging = await asyncio.start_server(lambda _, writer: held.append(writer), "127.0.0.1", 0)
    async with load_balancer(BOTH) as box:
        api = f"127.0.0.1:{hanging.sockets[0].getsockname()[1]}"
        await box.add_peer("0.8.0", api=api)
        site = site_of(box)
        monkeypatch.setattr("gale.rpc.fanout.ASK_OTHERS_S", 0.05)
        await get(site)
        monkeypatch.setattr("gale.rpc.fanout.ASK_OTHERS_S", 60)
        monkeypatch.setattr("gale.web.site.ASK_COUNTERS_S", 60)
        async with asyncio.timeout(10):
            page, charts = await get(site), await get(site, "/charts.json")
        hanging.close()
        for writer in held:
            writer.close()
    assert (page["missing_traffic"], charts["points"]) == ([OTHER], {"": []})
    assert [lb["serving"] for lb in page["load_balancers"]][1] == "unreachable"


async def test_a_service_has_no_figures_while_its_holder_may_be_a_silent_load_balancer() -> None:
    async with cluster(PAIR, (SECOND,)) as box:
        site = Site(box.operator, {}, fanout=IdlePeers(box, (SECOND,)))
        box.consensus.connected -= {SECOND}
        assert (await get(site))["services"][0]["cluster_traffic"] is not None
        box.consensus.quorum = False
        status = box.operator.local_status
        box.operator.local_status = lambda: replace(status(), leases={})
        page = await get(site, service="web")
    assert (page["services"][0]["cluster_traffic"], page["nodes"][0]["cluster_traffic"]) == (None, None)
    assert (page["details"]["members"][0]["cluster_open"], page["unheld_addresses"]) == (None, ["203.0.113.10"])


def test_an_older_peer_adds_its_rates_and_what_it_cannot_report_is_unknown() -> None:
    def parts(time_ms: int, **old: Any) -> list[pb.Counters]:
        web = {"web": pb.Traffic(in_bytes=time_ms)}
        new: dict[str, Any] = {"open_by_service": {"web": 2}, "open_by_member": {"web a": 2}, "history_ages_ms": [0]}
        return [pb.Counters(address=lb, time_ms=time_ms, services=web, **more) for lb, more in (("a", new), ("b", old))]

    traffic = ClusterTraffic(parts(2_000, open_by_service={"web": 3}), ClusterTraffic(parts(1_000)))
    assert traffic.service("web") == {"in_bytes": 2_000, "out_bytes": 0, "flows": 0, "open": 5}
    assert traffic.member_open("web", "a") is None
    assert ClusterTraffic(parts(0, open_by_service={"web": 0})).member_open("web", "a") == 2
    assert ClusterTraffic(parts(0)).service("web")["open"] is None
    assert ClusterTraffic(parts(60_000), traffic).service("web")["in_bytes"] is None
    recent = parts(0)
    recent[0].history_ages_ms[:] = [60_000 + round(1_000 * time.time()) % 30_000]
    assert "b" in at_once(charts_data(recent, ["web"]))["lacking"]
