"""Tests the ranking of clients in gale-ctl and on the status page, and the page's totals of members."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from gale.errors import RemoteError
from gale.net.identities import Identity, Role
from gale.rpc.client import Server, ask
from gale.rpc.v1 import api_pb2 as pb
from gale.types import PacketSample
from gale.web.http import Request
from gale.web.page_traffic import ClusterTraffic
from gale.web.site import Site
from tests.rpc.box import ADDRESS, GONE, SHARED, Box, load_balancer, pair
from tests.rpc.ctl import ctl
from tests.rpc.page import PAIR, SECOND, cluster, shown, text
from tests.support.browser import CHROMIUM
from tests.support.timeouts import eventually

pytestmark = pytest.mark.thorough("many servers")

LOADER, TALKER, OPENER = "198.51.100.1", "2001:db8:1234:5678:9abc:def0:1234:5678", "198.51.100.3"
SAMPLES = [
    PacketSample(LOADER, "default", 1_500, True, False, 10),
    PacketSample(LOADER, "default", 40, False, False, 2),
    PacketSample(TALKER, "default", 50, False, False, 100),
    PacketSample(OPENER, "default", 60, False, True, 4),
]
FROM_THE_PAGE = Request(
    "GET", "/clients.json", headers={"x-gale-order": "1"}, source="127.0.0.1", who=Identity(Role.READER, "anna")
)


def sampling(box: Box, samples: list[PacketSample] = SAMPLES) -> AsyncMock:
    box.operator.sample_packets = sample = AsyncMock(return_value=samples)
    return sample


@pytest.mark.parametrize(
    ("by", "order"),
    [("bytes", [LOADER, TALKER, OPENER]), ("packets", [TALKER, LOADER, OPENER]), ("connections", [OPENER])],
)
async def test_clients_are_ranked_by_weighted_samples(by: str, order: list[str]) -> None:
    async with load_balancer() as box:
        sample = sampling(box)
        result = json.loads(await ctl(box, "client top --service default --duration 500ms -o json --by", by))
    sample.assert_awaited_once_with("default", 0.5)
    assert [row["address"] for row in result["clients"]] == order
    assert (result["estimated"], result["samples"]) == (True, 4)
    if by == "bytes":
        per_s = {"in_bytes": 160, "out_bytes": 30_000, "in_packets": 4, "out_packets": 20, "flows": 0}
        share = round(15_080 / 20_320, 4)
        assert result["clients"][0] == {"address": LOADER, "share": share, "per_s": per_s, "limited_by": []}


async def test_a_response_has_the_leaders_of_each_measure_and_the_total_of_all() -> None:
    async with load_balancer() as box:
        sampling(box, [*SAMPLES, PacketSample("192.0.2.9", "default", 40, False, True, 1)])
        (part,) = (await ask(box.api, "GetTopClients", pb.GetTopClientsRequest(limit=1), 3)).load_balancers
    assert (set(part.clients), part.total.flows) == ({LOADER, TALKER, OPENER}, 5)


async def test_a_client_that_leads_only_in_the_sum_of_the_load_balancers_is_first() -> None:
    async with pair() as (asked, other):
        for box, own in ((asked, LOADER), (other, OPENER)):
            sampling(box, [replace(SAMPLES[2], client=own), replace(SAMPLES[2], weight=60)])
        lines = (await ctl(asked, "client top --limit 1")).splitlines()
    assert lines[1].split()[:2] == [TALKER, "37.5%"]
    assert lines[2:] == ["This is an estimate from 4 sampled packets in 2s."]


async def test_the_ranking_says_that_it_lacks_the_replies_of_direct_server_return() -> None:
    async with load_balancer(shared=replace(SHARED, services=(replace(SHARED.services[0], mode="l3"),))) as box:
        sampling(box, SAMPLES)
        assert "Replies in modes l2 and l3 bypass gale" in await ctl(box, "client top")


async def test_a_load_balancer_that_is_down_or_too_old_is_named() -> None:
    old = grpc.aio.server()  # It knows no call.
    api = f"127.0.0.1:{old.add_insecure_port('127.0.0.1:0')}"
    await old.start()
    async with load_balancer((ADDRESS, GONE)) as box:
        sampling(box, [])
        await box.add_peer("0.8.0", api=api)
        too_old = await ctl(box, "client top")
        await old.stop(None)
        down = await ctl(box, "client top")
    assert too_old.startswith("no bytes of clients were seen")
    assert f"not included: {GONE}: its version of gale is too old" in too_old
    assert f"not included: {GONE}: {api}: no connection" in down


async def test_an_invalid_request_samples_nothing() -> None:
    async with load_balancer() as box:
        sample = sampling(box)
        assert "no service is called shop: there are default" in await ctl(box, "client top --service shop", code=1)
        with pytest.raises(RemoteError, match="duration 1h: 100ms to 10s is allowed"):
            await ask(box.api, "GetTopClients", pb.GetTopClientsRequest(duration_ms=3_600_000), 3)
    assert "100ms to 10s is allowed" in await ctl(Server("127.0.0.1:1"), "client top --duration 11s", code=2)
    sample.assert_not_called()


@pytest.mark.parametrize(
    ("has_tls", "role", "source", "is_allowed"),
    [
        (True, Role.READER, "192.0.2.1", True),
        (True, Role.NODE, "127.0.0.1", False),
        (True, None, "127.0.0.1", False),
        (False, None, "127.0.0.1", False),
        (False, None, "192.0.2.1", False),
    ],
)
async def test_the_page_shows_clients_only_to_visitors_whom_the_api_would_tell(
    has_tls: bool, role: Role | None, source: str, is_allowed: bool
) -> None:
    request = replace(FROM_THE_PAGE, who=role and Identity(role, "somebody"), source=source)
    async with load_balancer() as box:
        sample = sampling(box)
        credentials = Mock(why_revoked=lambda *_: "") if has_tls else None
        site = Site(box.operator, {}, credentials)
        page = json.loads(b"".join((await site.answer(replace(request, path="/page.json"))).pieces))
        assert (await site.answer(replace(request, headers={}))).code == 403
        sample.assert_not_called()
        answer = await site.answer(request)
    assert (page["may_rank_clients"], sample.called, LOADER.encode() in answer.pieces[0]) == (is_allowed,) * 3


async def test_visitors_share_one_sampling_and_the_next_follows_a_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.web.page_clients.REST_S", 0.5)
    for_one = replace(FROM_THE_PAGE, query={"service": "default"})
    async with load_balancer() as box:
        sample, site = sampling(box), Site(box.operator, {})
        answers = await asyncio.gather(*map(site.answer, [FROM_THE_PAGE] * 20 + [for_one]))
        answers.append(await site.answer(FROM_THE_PAGE))
        assert ([answer.code for answer in answers], sample.call_count) == ([200] * 20 + [429, 200], 1)

        async def is_sampled() -> bool:
            return (await site.answer(for_one)).code == 200

        await eventually(is_sampled)
    assert sample.call_args.args[0] == "default"


def test_the_totals_of_a_member_are_those_of_all_load_balancers() -> None:
    totals = {"web a": pb.MemberTotals(traffic=pb.Traffic(in_bytes=1, out_bytes=2, flows=3), retries=4, errors=5)}
    traffic = ClusterTraffic([*(pb.Counters(address=lb, member_totals=totals) for lb in "xy"), pb.Counters()])
    assert traffic.member_totals("web", "a") == {"in_bytes": 2, "out_bytes": 4, "flows": 6, "retries": 8, "errors": 10}
    assert set(traffic.member_totals("dns", "a").values()) == {0}


async def test_members_have_no_totals_while_a_load_balancer_is_too_old_to_report_them() -> None:
    async with cluster() as box:
        answer = await Site(box.operator, {}).answer(Request("GET", "/page.json", {"service": "web"}))
    assert {member["cluster_totals"] for member in json.loads(answer.pieces[0])["details"]["members"]} == {None}


@pytest.mark.release
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium (Debian: chromium)")
async def test_the_page_samples_only_at_the_press_of_a_button_and_fits_a_phone(tmp_path: Path) -> None:
    first, fits = text("#client-rows th"), "document.documentElement.scrollWidth <= 360"
    async with shown(tmp_path, True, PAIR, peers=(SECOND,), drops=0) as (box, page, url):
        sample = sampling(box)
        box.consensus.connected -= {SECOND}
        await page.open(url, 360, 740, phone=True)
        await page.until(f"{text('#totals')}.includes('bit/s')")
        sample.assert_not_called()
        await page.value("$('clients-service').value = 'web'; $('sample').focus()")
        await page.press("Enter")
        await page.until(f"{first} === '{LOADER}'")
        said = await page.value(text("#clients-said"))
        assert "an estimate from 4 sampled packets of web" in said
        assert f"{SECOND} is not included" in said
        await page.value("$('clients-by').value = 'packets'; $('clients-by').dispatchEvent(new Event('change'))")
        assert (await page.value(first), await page.value(fits)) == (TALKER, True)
        sample.assert_awaited_once_with("web", 2)
        await page.value("document.querySelector('#service-rows button').click()")
        await page.until(f"{text('#member-rows [data-key=web-1] [data-name=bytes]')}.endsWith('B out')")
        assert page.complaints == []
