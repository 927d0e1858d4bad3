"""Tests the status page: its data, who may give commands through it, and its use in a real Chromium."""

import json
import ssl
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gale.lb.connection_log.recorder import DROPPING
from gale.net.identities import Identity, Role
from gale.rpc.v1 import api_pb2 as pb
from gale.web.http import Request, Response
from gale.web.page_data import NODES_MAX, NodeFilter, PageData, Snapshot
from gale.web.site import Site
from tests.rpc.certificates import Folder
from tests.rpc.page import (
    HOSTILE,
    ME,
    OPERATOR,
    PAIR,
    SECOND,
    THIRD,
    IdlePeers,
    cluster,
    connect,
    forward,
    many_services,
    record_hour,
    shown,
    text,
)
from tests.rpc.web import OTHER, json_at
from tests.rpc.web import shown as web
from tests.support.browser import CHROMIUM
from tests.support.timeouts import eventually
from tests.unit.statuses import many_nodes

AT_ANY_SPEED = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium (Debian: chromium)")
pytestmark = [pytest.mark.thorough("many servers"), pytest.mark.timeout(120)]


async def send_drain(site: Site, headers: dict[str, str] | None = None, body: object = None, **about: Any) -> Response:
    """Send a drain command as the page does, with the given headers, body or request fields replaced."""
    own = {
        "host": "lb:5556",
        "origin": "https://lb:5556",
        "sec-fetch-site": "same-origin",
        "content-type": "application/json",
        "x-gale-order": "1",
    }
    asked = {"node": "web-1", "drain": True} if body is None else body
    sent = {name: value for name, value in {**own, **(headers or {})}.items() if value}
    request = Request("POST", "/order", headers=sent, body=json.dumps(asked).encode(), who=OPERATOR)
    return await site.answer(replace(request, **about))


async def test_the_page_data_describes_the_cluster() -> None:
    async with cluster() as box:
        forward(box, 1)
        site = Site(box.operator, {})
        answer = await site.answer(Request("GET", "/page.json"))
        data = json.loads(b"".join(answer.pieces))
    assert answer.kind == "application/json"
    assert (data["address"], data["may_order"], data["who"], data["unready"]) == (ME, False, "", [])
    assert data["cluster"]["leader"] == ME
    assert [(lb["address"], lb["heard"]) for lb in data["load_balancers"]] == [
        (ME, True),
        (SECOND, True),
        (THIRD, False),
    ]
    assert [(row["name"], row["nodes"], row["flows"]) for row in data["services"]] == [
        ("web", 3, 100),
        ("dns", 3, 0),
    ]
    assert {row["name"]: row["packets"] for row in data["verdicts"]}["no_room"] == 2
    assert (data["phases"]["routing"], data["phases"]["failed"], data["found"]) == (3, 1, 4)
    worst, first, *_ = data["nodes"]
    assert (worst["name"], worst["phase"]) == ("web-4", "failed")
    assert worst["why"] == f"does not serve: GET / says 503 {HOSTILE}"
    assert (first["name"], first["in_packets"]) == ("web-1", 900)
    assert [row["sequence"] for row in data["events"]] == sorted(
        (event["sequence"] for event in data["events"]), reverse=True
    )


async def test_the_verdict_of_the_page_includes_the_problems_of_other_load_balancers() -> None:
    class Troubled(IdlePeers):
        async def local_statuses(self) -> dict[str, Any]:
            unanswered = {"answers": "new flows of web get no answer"}
            return {SECOND: pb.LocalStatus(address=SECOND, problems=unanswered, attachments={"eth0": "tc"})}

    async with cluster() as box:
        data = await json_at(Site(box.operator, {}, fanout=Troubled(box, (SECOND,))))
    problems = {problem["text"]: problem["impact"] for problem in data["problems"]}
    assert problems[f"On {SECOND}: new flows of web get no answer."] == "in_doubt"


async def test_open_connections_are_on_the_page_and_in_the_metrics() -> None:
    async with cluster() as box:
        connect(box, "web", "web-1", 7)
        connect(box, "web", "web-2", 2, "opening")
        connect(box, "web", "web-2", 50, "ended")
        connect(box, "dns", "web-1", 3)  # In l3, only the few connections in moved slots are known.

        async def counted() -> bool:
            return bool((await box.operator.open_connections()).services)

        await eventually(counted)
        site = Site(box.operator, {})
        data = await json_at(site, service="web")
        metrics = b"".join((await site.answer(Request("GET", "/metrics"))).pieces).decode().splitlines()
    assert [(row["name"], row["open"]) for row in data["services"]] == [("web", 9), ("dns", None)]
    assert [(row["name"], row["state"], row["open"]) for row in data["details"]["members"]] == [
        ("web-4", "failed", 0),
        ("web-1", "healthy", 7),
        ("web-2", "healthy", 2),
        ("web-3", "healthy", 0),
    ]
    assert [line for line in metrics if "open_connections{" in line] == [
        'gale_service_open_connections{service="web"} 9.0',
        'gale_member_open_connections{member="web-1",service="web"} 7.0',
        'gale_member_open_connections{member="web-2",service="web"} 2.0',
        'gale_member_open_connections{member="web-3",service="web"} 0.0',
    ]


async def test_ten_thousand_nodes_are_limited_to_one_page_and_can_be_searched() -> None:
    many = many_nodes(10_000)
    moment, picture = Snapshot(1.0, many.state, many.local, many.counters), PageData()
    drawn = await picture.draw(moment, NodeFilter.of({}))
    assert (drawn["found"], len(drawn["nodes"])) == (10_000, NODES_MAX)
    drawn = await picture.draw(moment, NodeFilter.of({"find": "WEB-9999", "phase": "routing"}))
    assert [node["name"] for node in drawn["nodes"]] == ["web-9999"]
    assert (await picture.draw(moment, NodeFilter.of({"phase": "failed"})))["found"] == 0


async def test_an_operator_can_drain_and_the_event_says_who_and_why() -> None:
    async with cluster() as box:
        site = Site(box.operator, {})
        answer = await send_drain(site, body={"node": "web-1", "drain": True, "why": "new disk"})
        assert (answer.code, answer.body) == (200, "web-1: draining\n")
        last = box.consensus.state.transitions[-1]
        assert (last.subject, last.after, last.who) == ("node web-1", "draining", "operator anna")
        assert last.cause.endswith("new disk")
        assert (await send_drain(site, body={"node": "web-1", "drain": False})).body == "web-1: routing\n"
        assert (await send_drain(site, body={"node": "nobody", "drain": True})).code == 409
        box.consensus.quorum = False
        assert (await send_drain(site)).code == 503


async def test_an_operators_certificate_is_enough_over_tls_and_none_is_not(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    own = folder.issue(Role.LOAD_BALANCER, OTHER)
    body = json.dumps({"node": "web-1", "drain": True})
    async with cluster() as box, web(box, own) as site:
        lines = [
            "POST /order HTTP/1.1",
            f"Host: {OTHER}:{site.port}",
            f"Origin: https://{OTHER}:{site.port}",
            "Content-Type: application/json",
            "X-Gale-Order: 1",
            f"Content-Length: {len(body)}",
            "Connection: close",
        ]
        request = "\r\n".join([*lines, "", body])
        anybody = ssl.create_default_context(cadata=(tmp_path / "ca.crt").read_text())
        assert (await site.ask(request, OTHER, anybody))[0] == 403
        assert (await site.ask(request))[0] == 403
        code, _, reply = await site.ask(request, OTHER, folder.issue(Role.OPERATOR, "anna").client_context())
        assert (code, reply, box.consensus.state.transitions[-1].who) == (200, "web-1: draining\n", "operator anna")


REFUSED: tuple[tuple[dict[str, Any], int], ...] = (
    ({"who": None}, 403),
    ({"who": Identity(Role.READER, "grafana")}, 403),
    ({"who": Identity(Role.NODE, "web-1")}, 403),
    ({"headers": {"x-gale-order": ""}}, 403),
    ({"headers": {"content-type": "text/plain"}}, 403),
    ({"headers": {"content-type": "application/x-www-form-urlencoded"}}, 403),
    ({"headers": {"origin": "https://evil.example"}}, 403),
    ({"headers": {"origin": "http://lb:5556"}}, 403),
    ({"headers": {"origin": "https://lb:5557"}}, 403),
    ({"headers": {"origin": "null"}}, 403),
    ({"headers": {"origin": ""}}, 403),
    ({"headers": {"sec-fetch-site": "cross-site"}}, 403),
    ({"headers": {"sec-fetch-site": "same-site"}}, 403),
    ({"body": ["web-1"]}, 400),
    ({"body": {"node": "web-1"}}, 400),
    ({"body": {"node": "web-1", "drain": "yes"}}, 400),
    ({"body": {"node": "web-1", "drain": True, "force": True}}, 400),
    ({"body": {"node": "../x", "drain": True}}, 400),
    ({"method": "GET"}, 405),
)


async def test_commands_from_other_roles_or_origins_or_with_a_bad_body_are_refused() -> None:
    async with cluster() as box:
        site, before = Site(box.operator, {}), box.consensus.state
        for change, code in REFUSED:
            assert (await send_drain(site, **change)).code == code, change
        assert box.consensus.state is before


@pytest.mark.release
@needs_chromium
async def test_the_page_is_live_and_loads_nothing_from_other_sites(tmp_path: Path) -> None:
    async with shown(tmp_path, rights=False) as (box, page, url):
        await page.open(url, 1180, 900)
        await page.until(f"{text('#age')} === 'live'")
        await page.until(f"{text('#service-rows')}.includes('bit/s')")
        assert THIRD in await page.value(text("#wrong"))
        await page.until(f"!$('drops').hidden && {text('#drops')}.includes('no_room')")
        assert HOSTILE in await page.value(text("#node-rows"))
        assert await page.value("document.images.length") == 0
        assert "gale-ctl node drain" in await page.value(text("#rights"))
        assert await page.value("document.querySelectorAll('#node-rows button').length") == 0
        assert await page.value("document.getElementById('warnings').hidden")
        box.controller.conditions.report(DROPPING.because("the connection log has dropped 7 records"))
        await page.until(f"{text('#warnings')}.includes('dropped 7 records')")
        assert not await page.value("document.getElementById('warnings').hidden")
        box.consensus.quorum = False
        await page.until(f"{text('#wrong')}.includes('NO QUORUM')")
        box.consensus.quorum = True
        await page.until(f"!{text('#wrong')}.includes('NO QUORUM')")
        await page.open(url, 390, 844, phone=True, dark=True)
        await page.until(f"{text('#age')} === 'live'")
        assert await page.value("document.documentElement.scrollWidth") <= 390
        assert {asked.removeprefix(url).partition("?")[0] for asked in page.asked} == {
            "",
            "page.css",
            "page.js",
            "icon.svg",
            "page.json",
            "charts.json",
        }
        assert page.complaints == []
        await page.call("Network.emulateNetworkConditions", offline=True, **AT_ANY_SPEED)
        await page.until(f"{text('#age')}.includes('does not answer')")
        await page.call("Network.emulateNetworkConditions", offline=False, **AT_ANY_SPEED)
        await page.until(f"{text('#age')} === 'live'")


@pytest.mark.release
@needs_chromium
async def test_a_keyboard_is_enough_to_find_a_node_and_drain_it(tmp_path: Path) -> None:
    async with shown(tmp_path, rights=True) as (box, page, url):
        await page.open(url, 1180, 900)
        await page.until("document.querySelectorAll('#node-rows button').length === 4")
        await page.press("Tab")
        assert await page.value("document.activeElement.className") == "skip"
        await page.press("Enter", "Tab")
        assert await page.value("document.activeElement.id") == "find"
        await page.write("web-2")
        await page.until("document.querySelectorAll('#node-rows tr').length === 1")
        await page.press("Tab", "Tab")
        assert await page.value("document.activeElement.ariaLabel") == "Drain web-2"
        await page.press("Enter")
        await page.until("document.querySelector('#ask').open")
        await page.press("Escape")
        await page.until("!document.querySelector('#ask').open")
        assert await page.value("document.activeElement.ariaLabel") == "Drain web-2"
        await page.press("Enter")
        assert await page.value("document.activeElement.id") == "why"
        await page.write("new disk")
        await page.press("Tab", "Tab", "Enter")
        await page.until(f"{text('#said')} === 'web-2: draining'")
        assert str(box.phase("web-2")) == "draining"
        await page.until(f"{text('#event-rows tr')}.includes('new disk')")
        assert "routing" not in await page.value("document.body.innerText")
        assert await page.value("document.activeElement.ariaLabel") == "Undrain web-2"
        assert page.complaints == []


@pytest.mark.release
@needs_chromium
@pytest.mark.timeout(300)
async def test_a_thousand_services_can_be_searched_sorted_and_opened_on_a_phone(tmp_path: Path) -> None:
    names = "[...document.querySelectorAll('#service-rows th')].map((cell) => cell.textContent)"
    fits = "document.documentElement.scrollWidth <= 360 && details.scrollWidth <= details.clientWidth"

    async def enter(field: str, value: str, event: str) -> list[str]:
        await page.value(f"$('{field}').value = '{value}'; $('{field}').dispatchEvent(new Event('{event}'))")
        return list(await page.value(names))

    async with shown(tmp_path, rights=False, shared=many_services(1_000)) as (box, page, url):
        connect(box, "shop-500", "web-2", 1_234)
        await page.open(url, 360, 740, phone=True)
        await page.until(f"{text('#totals')}.includes('1,234') && {text('#service-rows')}.includes('bit/s')")
        assert await page.value(text("#matching")) == "1,000 services, 25 shown"
        assert (await page.value(names))[:4] == ["only-on-web-4", "x" * 64, "with-backup", "shop-3"]
        verdict = f"NOT SERVING 2 of 1,000 services (only-on-web-4, {'x' * 64})"
        assert (await page.value(text("#standing"))).startswith(verdict)
        assert "Service only-on-web-4 has no healthy member (1 failed)" in await page.value(text("#wrong"))
        failure = f"Member web-4 has failed in only-on-web-4, with-backup: GET / says 503 {HOSTILE}"
        await page.until(f"{text('#wrong')}.includes('{failure}')")
        await page.value("$('more-services').click()")
        assert len(await page.value(names)) == 50
        assert (await enter("sort", "open", "change"))[0] == "shop-500"
        await enter("sort", "traffic", "change")
        await page.until(f"{names}[0] === 'shop-999'")
        await page.until("document.querySelector('#service-rows .line').getTotalLength() > 0")
        await enter("sort", "name", "change")
        assert await enter("search", "SHOP 203.0.113.199:", "input") == [f"shop-{n}" for n in range(198, 1_000, 199)]
        for word, first in (("ONG4.ex", "long" * 15 + "4.example"), ("a.b.wild.example", "*.wild.example")):
            await enter("search", word, "input")
            await page.until(f"{text('#service-rows')}.includes(',8000-8100{first}, ')")
            assert await page.value(names) == ["x" * 64]
        assert "and 3 more" in await page.value(text("#service-rows"))
        assert await enter("search", "8050", "input") == ["x" * 64]
        assert await page.value(fits)
        assert await enter("search", "backup", "input") == ["with-backup"]
        assert "1 healthy1 failed1 backup" in await page.value(text("#service-rows"))
        await page.value("document.querySelector('#service-rows button').focus()")
        await page.press("Enter")
        await page.until(f"{text('#member-rows')}.includes('backup')")
        backup = "[...document.querySelectorAll('#member-rows [data-key=web-2] td')].map((cell) => cell.innerText)"
        state, *_, opened, _ = await page.value(backup)
        assert (state.splitlines()[0], opened) == ("backup", "0")
        assert HOSTILE in await page.value(text("#member-rows tr"))
        assert "balanceleast_connections" in await page.value(text("#settings"))
        assert await page.value(f"{fits} && document.images.length === 0")
        await page.press("Escape")
        await page.until("!details.open && document.activeElement.textContent === 'with-backup'")
        assert page.complaints == []


@pytest.mark.release
@needs_chromium
async def test_the_first_screen_shows_the_pair_an_hour_of_traffic_and_what_is_missing(tmp_path: Path) -> None:
    roles = "[...document.querySelectorAll('#load-balancers .pill')].map((pill) => pill.textContent).join()"
    async with shown(tmp_path, False, PAIR, peers=(SECOND,), drops=0) as (box, page, url):
        record_hour(box)
        await page.open(url, 1280, 800)
        await page.until(f"{roles} === 'active,standby' && {text('#totals')}.includes('bit/s')")
        assert "holds 203.0.113.10" in await page.value(text("#load-balancers tr"))
        await page.until("document.querySelector('#service-rows .line').getAttribute('d').split('L').length > 100")
        assert await page.value("document.querySelector('#service-rows tr').getBoundingClientRect().bottom") < 800
        assert await page.value(f"$('drops').hidden && !$('packets').open && {text('#missing')} === ''")
        await page.value("document.querySelector('#service-rows button').click()")
        await page.until(f"{text('#member-rows [data-key=web-1]')}.includes('agent is serving')")
        assert "agent is not serving" in await page.value(text("#member-rows [data-key=web-4]"))
        assert f"that {ME} has seen since it started" in await page.value(text("#counted-by"))
        box.consensus.connected = frozenset({ME})
        await page.until(f"{roles} === 'active,unreachable' && {text('#missing')}.includes('traffic of {SECOND}')")
        assert "no figures" in await page.value(text("#load-balancers"))
        assert page.complaints == []
