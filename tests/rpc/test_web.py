"""Tests the HTTP server of gale-lb with real requests on loopback, including malformed and slow ones."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Drain
from gale.errors import HostError
from gale.net.identities import Role
from gale.runtime.log import Refusals
from gale.types import Counters, Traffic
from gale.web import http
from gale.web.http import BODY_MAX, BOUNDS, HEAD_MAX, Request, Response
from gale.web.server import create_listeners, own_names, resolve_web_addresses
from tests.rpc.box import Box, load_balancer
from tests.rpc.certificates import Folder
from tests.rpc.web import OTHER, Shown, served, shown
from tests.support.timeouts import WAIT_S, eventually


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    info = NodeInfo("web", "10.1.0.1")
    async with load_balancer() as box:
        await eventually(lambda: box.gate.check(info, serving=True).phase == "routing")
        await eventually(lambda: bool(box.dataplane.view.owners("default")))
        yield box


@pytest.fixture
async def site(box: Box) -> AsyncIterator[Shown]:
    async with shown(box) as site:
        yield site


async def test_metrics_are_served(box: Box, site: Shown) -> None:
    box.dataplane.counted = Counters({"forwarded": 9}, {"default": Traffic(1, 2, 3, 4, 5)}, {1: Traffic(7)})
    code, headers, body = await site.get("/metrics")
    assert (code, headers["content-type"]) == (200, "text/plain; version=0.0.4; charset=utf-8")
    assert int(headers["content-length"]) == len(body)
    lines = body.splitlines()
    for line in (
        "gale_ready 1.0",
        'gale_packets_total{action="redirect",verdict="forwarded"} 9.0',
        'gale_service_nodes{service="default"} 1.0',
        'gale_node_packets_total{direction="in",node="web"} 7.0',
        'gale_refused_total{port="web"} 0.0',
    ):
        assert line in lines
    assert any(line.startswith("process_resident_memory_bytes ") for line in lines)
    assert "gale_node_" not in (await site.get("/metrics?nodes=no"))[2]
    assert (await site.get("/metrics?nodes=some"))[0] == 400


async def test_metrics_are_cached_between_requests(box: Box, site: Shown, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.web.server.FRESH_S", 60)
    box.dataplane.counted = Counters({"forwarded": 1})
    first, _ = await asyncio.gather(site.get("/metrics"), site.get("/metrics"))
    box.dataplane.counted = Counters({"forwarded": 2})
    assert (await site.get("/metrics"))[2] == first[2]
    monkeypatch.setattr("gale.web.server.FRESH_S", 0)
    assert 'verdict="forwarded"} 2.0' in (await site.get("/metrics"))[2]


async def test_healthz_follows_the_control_loop_and_readyz_follows_forwarding(box: Box, site: Shown) -> None:
    assert (await site.get("/healthz"))[::2] == (200, "ok\n")
    assert (await site.get("/readyz"))[::2] == (200, "ready\n")
    box.consensus.connected |= {"another"}
    box.consensus.quorum = False
    assert (await site.get("/readyz"))[::2] == (200, "ready, without a quorum: forwarding continues\n")
    box.consensus.ready = False
    assert (await site.get("/readyz"))[::2] == (503, "it has not caught up with the Raft log since it started\n")
    assert (await site.get("/healthz"))[0] == 200


async def test_a_load_balancer_that_reaches_no_healthy_node_is_not_ready(box: Box, site: Shown) -> None:
    box.consensus.quorum = False  # Without a quorum, the log keeps the node healthy.
    box.dataplane.no_route_reason = "private is down"
    code, _, body = await site.get("/readyz")
    assert (code, body) == (503, "it cannot reach any healthy node (1 in total): private is down\n")
    box.dataplane.no_route_reason = ""
    await eventually(lambda: "no contact with any node" in " ".join(box.controller.local_status().not_ready_reasons))


async def test_a_load_balancer_whose_kernel_refuses_writes_is_not_ready(
    box: Box, site: Shown, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(box.dataplane, "refuse", lambda write: True)
    await box.operator.commit_command(Drain(0, "web", True))
    await eventually(lambda: bool(box.controller.local_status().problems))
    code, _, body = await site.get("/readyz")
    assert (code, body) == (503, "the committed state cannot be written to the kernel: refused on request: SetSlots\n")


async def test_unknown_paths_and_methods_are_refused_and_head_gets_only_the_headers(site: Shown) -> None:
    assert (await site.get("/etc/passwd"))[0] == 404
    assert (await site.get("/../metrics"))[0] == 404
    code, headers, _ = await site.get("/metrics", "POST")
    assert (code, headers["allow"]) == (405, "GET, HEAD")
    code, headers, body = await site.get("/metrics", "HEAD")
    assert (code, body) == (200, "")
    assert int(headers["content-length"]) > 1_000
    assert headers["x-content-type-options"] == "nosniff"
    assert abs((datetime.now(UTC) - parsedate_to_datetime(headers["date"])).total_seconds()) < 60
    assert headers["date"].endswith("GMT")


@pytest.mark.parametrize("address", ["127.0.0.1", OTHER], ids=["loopback", "private"])
async def test_without_tls_a_foreign_host_is_refused(site: Shown, address: str) -> None:
    for target, host, code in (
        ("/healthz", "localhost", 200),
        ("/healthz", "127.0.0.1:5556", 200),
        ("/healthz", "[::1]:5556", 200),
        ("/healthz", "LB-0.example.:5556", 200),
        ("/healthz", f"{socket.gethostname()}:5556", 200),
        ("/healthz", "evil.example:5556", 421),
        ("/healthz", "localhost.evil.example", 421),
        ("/healthz", "[", 421),
        ("/healthz", "", 421),
        ("http://localhost/healthz", "evil.example", 200),
        ("http://evil.example/healthz", "localhost", 421),
        ("//localhost/healthz", "localhost", 404),
        ("/healthz?a=%5B", "localhost", 200),
    ):
        request = f"GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
        assert (await site.ask(request, address))[0] == code, request
    assert (await site.ask("GET /readyz HTTP/1.0\r\n\r\n", address))[0] == 200


def test_own_names_include_the_mdns_name() -> None:
    assert own_names("LB-0.example") == {"localhost", "lb-0.example", "lb-0.local"}


async def test_one_connection_serves_several_requests(site: Shown) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    async with asyncio.timeout(WAIT_S):
        for _ in range(3):
            writer.write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await reader.readuntil(b"ok\n")).startswith(b"HTTP/1.1 200")
    writer.close()
    assert site.refusals.count == 0


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        ("\x00\x01\x02\x03 no HTTP\r\n\r\n", 400),
        ("GET /metrics HTTP/1.1\r\n\r\n", 400),
        ("GET /metrics HTTP/1.1\r\nHost: localhost\r\nX: " + "x" * (HEAD_MAX + 1), 431),
        (
            f"POST /metrics HTTP/1.1\r\nHost: localhost\r\nContent-Length: {BODY_MAX + 1}\r\n\r\n"
            + "x" * (BODY_MAX + 1),
            413,
        ),
        ("POST /metrics HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        ("GET http://[/metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (f"GET /metrics?{'a=1&' * 11} HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (f"POST /order HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n{'x' * 1_000_000}", 413),
        ("POST /order HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 5000\r\n\r\n", 413),
    ],
)
async def test_a_malformed_request_is_refused_and_counted(site: Shown, sent: str, code: int) -> None:
    assert (await site.ask(sent))[0] == code
    await eventually(lambda: site.refusals.count == 1)
    assert (await site.get("/healthz"))[0] == 200


async def test_expect_100_continue_is_answered(site: Shown) -> None:
    head = "POST /order HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    async with asyncio.timeout(WAIT_S):
        writer.write(head.encode())
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 \r\n\r\n"
        writer.write(b"{}")
        assert (await reader.readline()).startswith(b"HTTP/1.1 403")
    writer.close()


async def test_a_slow_or_idle_client_is_disconnected(site: Shown, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "READ_S", 0.2)
    monkeypatch.setattr(http, "IDLE_S", 0.2)
    for sent, refused in ((b"", 0), (b"GET /metrics HT", 1), (b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n", 1)):
        reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
        writer.write(sent)
        async with asyncio.timeout(WAIT_S):
            await reader.read(-1)
        writer.transport.abort()
        await eventually(lambda: site.refusals.count == refused)  # noqa: B023


async def test_a_client_that_does_not_read_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def long(request: Request) -> Response:
        return Response([b"x" * (1 << 20)] * 64)

    monkeypatch.setattr(http, "WRITE_S", 0.2)
    async with served(long) as site:
        reader, writer = await asyncio.open_connection("127.0.0.1", site.port, limit=1_024)
        try:
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await reader.readuntil(b"\r\n")
            await eventually(lambda: site.refusals.count == 1)
        finally:
            writer.transport.abort()


async def test_one_address_gets_its_share_of_the_connections_and_no_more(site: Shown) -> None:
    held = [await asyncio.open_connection("127.0.0.1", site.port) for _ in range(BOUNDS.per_source + 8)]
    try:
        await eventually(lambda: site.refusals.count == 8)
    finally:
        for _, writer in held:
            writer.transport.abort()

    async def answered() -> bool:
        try:
            return (await site.get("/healthz"))[0] == 200
        except (ConnectionError, IndexError):
            return False

    await eventually(answered)


async def test_tls_accepts_clients_without_a_certificate_and_loopback_stays_plain(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    own = folder.issue(Role.LOAD_BALANCER, OTHER)
    anybody = ssl.create_default_context(cadata=(tmp_path / "ca.crt").read_text())
    request = "GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    async with load_balancer() as box, shown(box, own) as site:
        await eventually(lambda: bool(box.dataplane.attachments))
        assert (await site.ask(request))[0] == 200
        assert (await site.ask(request, OTHER, anybody))[0] == 200
        assert (await site.ask(request, OTHER, folder.issue(Role.READER, "grafana").client_context()))[0] == 200
        assert site.refusals.count == 0
        untrusted = Folder(tmp_path / "other").issue(Role.OPERATOR, "eve").client_context()
        untrusted.load_verify_locations(tmp_path / "ca.crt")
        with pytest.raises((ssl.SSLError, ConnectionError, IndexError)):
            await site.ask(request, OTHER, untrusted)
        with pytest.raises((ConnectionError, IndexError)):
            await site.ask(request, OTHER)
        await eventually(lambda: site.refusals.count == 2)
        await asyncio.sleep(1)  # a line a second
        with capture_logs() as lines:
            _, writer = await asyncio.open_connection(OTHER, site.port)
            writer.close()
            await eventually(lambda: site.refusals.count == 3)
        assert [line["reason"] for line in lines] == ["no TLS: the client disconnected early"]
        assert "gale_certificate_expiry_timestamp_seconds 1." in (await site.get("/metrics"))[2]


async def test_a_revoked_certificate_is_refused(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    own, removed = folder.issue(Role.LOAD_BALANCER, OTHER), folder.issue(Role.LOAD_BALANCER, "127.0.0.9")
    request = "GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    async with load_balancer() as box, shown(box, own) as site:
        assert (await site.ask(request, OTHER, removed.client_context()))[0] == 200
        box.consensus.state = replace(box.consensus.state, revoked=frozenset({removed.who.key}))
        box.controller.admissions().guard(own, False, ())
        code, _, body = await site.ask(request, OTHER, removed.client_context())
    assert (code, "its certificate is revoked" in body) == (403, True)


def test_web_address_selects_the_listening_addresses() -> None:
    assert resolve_web_addresses("off", "192.168.1.2") == ()
    assert resolve_web_addresses("loopback", "192.168.1.2") == ("127.0.0.1",)
    assert resolve_web_addresses("private", "192.168.1.2") == ("127.0.0.1", "192.168.1.2")
    assert resolve_web_addresses("10.9.0.2", "192.168.1.2") == ("127.0.0.1", "10.9.0.2")
    with pytest.raises(HostError, match=r"web.address: cannot listen on 203.0.113.9:2000"):
        next(create_listeners(["203.0.113.9"], 20_000, Refusals("refused"), None))
