"""Tests who can connect over real TLS, what each role may call, and that certificates can be renewed while in use."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest
from cryptography import x509
from structlog.testing import capture_logs

from gale.core.state.commands import AuditInfo
from gale.errors import RemoteError
from gale.net.identities import Role
from gale.net.tls import Credentials
from gale.rpc.audit import author_of_call
from gale.rpc.auth import _forbidden
from gale.rpc.client import Server, fetch_local_status, node_link, open_channel
from gale.rpc.handshake_failures import HandshakeFailures
from gale.rpc.v1 import node_pb2
from gale.runtime.log import Refusals
from tests.rpc.certificates import Folder, HeartbeatReceiver, echo, heartbeat, serving
from tests.support.timeouts import WAIT_S, eventually

API = "gale.v1.ManagementService"
OPEN = ("GetLocalStatus", "GetClusterStatus", "GetCounters")
NOT_FOR_NODES = ("GetFlows", "CountFlows", "GetFlowResets", "Explain", "GetTopClients")
# New methods start out closed.
ADMIN_ONLY = ("SetDrain", "KillFlows", "CapturePackets", "GetFlowHistory", "VerifyDataplane", "AddedTomorrow")
ADMIN_ONLY += ("GetBackup", "RestoreBackup", "ExportConfig")
METHODS = (*OPEN, *NOT_FOR_NODES, *ADMIN_ONLY)


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path / "tls")


async def call(address: str, credentials: Credentials | None, path: str) -> grpc.StatusCode:
    async with open_channel(Server(address, credentials)) as channel:
        try:
            await channel.unary_unary(path)(b"x", timeout=WAIT_S)
        except grpc.aio.AioRpcError as error:
            return error.code()
    return grpc.StatusCode.OK


async def checks(address: str, credentials: Credentials, *names: str) -> list[str]:
    """Send a check for each name on one stream, and return the phases in the replies."""

    async def words() -> AsyncIterator[node_pb2.Check]:
        for name in names:
            yield heartbeat(node=name)

    async with asyncio.timeout(WAIT_S), node_link(Server(address, credentials)) as link:
        return [reply.phase async for reply in link.checks(words())]


@pytest.mark.thorough("it waits for seconds")
@pytest.mark.parametrize("role", list(Role))
async def test_every_role_may_query_and_only_operators_and_load_balancers_may_change(
    folder: Folder, role: Role
) -> None:
    caller = folder.issue(role, "127.0.0.1" if role is Role.LOAD_BALANCER else "somebody")
    is_admin = role in (Role.OPERATOR, Role.LOAD_BALANCER)
    async with serving(folder.load_balancer(), echo(API, METHODS)) as address:
        codes = {method: await call(address, caller, f"/{API}/{method}") for method in METHODS}
    allowed = {*OPEN, *(NOT_FOR_NODES if role is not Role.NODE else ()), *(ADMIN_ONLY if is_admin else ())}
    assert {method for method, code in codes.items() if code is grpc.StatusCode.OK} == allowed
    assert set(codes.values()) <= {grpc.StatusCode.OK, grpc.StatusCode.PERMISSION_DENIED}


@pytest.mark.parametrize(
    ("role", "name", "giver"), [(Role.OPERATOR, "anna", "operator anna"), (Role.LOAD_BALANCER, "127.0.0.1", "eve")]
)
def test_only_a_load_balancer_may_forward_a_command_for_somebody_else(
    folder: Folder, role: Role, name: str, giver: str
) -> None:
    context = Mock(auth_context=lambda: {"x509_pem_cert": [folder.issue(role, name).pem()[1]]})
    assert author_of_call(context, "", "127.0.0.1:9090", behalf="eve") == AuditInfo(giver)


@pytest.mark.parametrize("client", ["plain TCP", "another authority", "expired"])
async def test_an_unauthenticated_client_is_refused_in_the_handshake(
    folder: Folder, tmp_path: Path, client: str
) -> None:
    match client:
        case "plain TCP":
            credentials = None
        case "another authority":
            other = Folder(tmp_path / "other")
            other.issue(Role.OPERATOR, "anna")
            (other.path / "anna.both").write_bytes(folder.ca.certificate + other.ca.certificate)
            credentials = Credentials(other.path / "anna.both", other.path / "anna.crt", other.path / "anna.key")
        case _:
            credentials = folder.issue(Role.OPERATOR, "anna")
            credentials.pem = pem_of_expired(folder, credentials)  # type: ignore[method-assign]
    async with serving(folder.load_balancer(), echo(API, METHODS)) as address:
        assert await call(address, credentials, f"/{API}/GetLocalStatus") is grpc.StatusCode.UNAVAILABLE
        remedy = "was this certificate issued by the CA" if credentials else r"requires TLS: add \[tls\]"
        with pytest.raises(RemoteError, match=f"it closes the connection.*{remedy}"):
            await fetch_local_status(Server(address, credentials), 20)


@pytest.mark.thorough("it waits for seconds")
async def test_failed_handshakes_are_counted_and_logged_once_a_second(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gale.rpc.handshake_failures.SETTLED_S", 0.5)
    anna = folder.issue(Role.OPERATOR, "anna")
    async with serving(folder.load_balancer(), echo(API, METHODS)) as address:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        with capture_logs() as lines:
            for _ in range(5):
                assert await call(address, anna, f"/{API}/GetLocalStatus") is grpc.StatusCode.OK
                _, writer = await asyncio.open_connection(*address.split(":"))
                writer.write(b"GET / HTTP/1.1\r\n\r\n")
                await asyncio.sleep(0.05)
                writer.transport.abort()
            await asyncio.sleep(2)
            _, writer = await asyncio.open_connection(*address.split(":"))
            await eventually(lambda: lines and lines[-1]["refused_so_far"] >= 6)
            took_s = loop.time() - began_s
            writer.transport.abort()
    assert {line["event"] for line in lines} == {"connection refused"}
    assert 2 <= len(lines) <= 1 + took_s
    assert lines[-1]["refused_so_far"] == 6


async def test_connections_from_the_same_source_port_are_counted_separately(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    called, counters = HandshakeFailures.called, set()

    def from_one_port(counter: HandshakeFailures, source: str, user_agent: str) -> None:
        counters.add(counter)
        called(counter, "ipv4:127.0.0.1:40000", user_agent)

    monkeypatch.setattr(HandshakeFailures, "called", from_one_port)
    anna = folder.issue(Role.OPERATOR, "anna")
    async with serving(folder.load_balancer(), echo(API, METHODS)) as address:
        for _ in range(3):
            await fetch_local_status(Server(address, anna), WAIT_S)
    assert [counter._new + counter._old for counter in counters] == [0]


async def test_using_a_certificate_with_a_server_without_tls_is_a_one_line_error(folder: Folder) -> None:
    anna = folder.issue(Role.OPERATOR, "anna")
    async with serving(None, echo(API, METHODS)) as address:
        with pytest.raises(RemoteError, match="TLS handshake failed: does that gale-lb"):
            await fetch_local_status(Server(address, anna), 20)


def pem_of_expired(folder: Folder, good: Credentials) -> Callable[[], tuple[bytes, bytes, bytes]]:
    """Return the PEM data of an expired certificate. gale's own client would refuse to load it, but others may not."""
    ca, _, _ = good.pem()
    with pytest.raises(Exception, match="expired on"):
        folder.issue(Role.OPERATOR, "anna", age_days=400)
    own = (ca, (folder.path / "anna.crt").read_bytes(), (folder.path / "anna.key").read_bytes())
    return lambda: own


async def handshake(address: str, folder: Folder, stem: str, most: ssl.TLSVersion) -> tuple[str, int]:
    """Do a TLS handshake without gRPC. Return the TLS version and the serial number of the server's certificate."""
    context = ssl.create_default_context(cafile=folder.path / "ca.crt")
    context.load_cert_chain(folder.path / f"{stem}.crt", folder.path / f"{stem}.key")
    context.maximum_version = most
    context.set_alpn_protocols(["h2"])
    host, _, port = address.rpartition(":")
    async with asyncio.timeout(WAIT_S):
        reader, writer = await asyncio.open_connection(host, int(port), ssl=context, server_hostname=host)
        try:
            await reader.readexactly(9)  # the server's first HTTP/2 frame: it has taken our certificate
            tls = writer.get_extra_info("ssl_object")
            return tls.version(), x509.load_der_x509_certificate(tls.getpeercert(True)).serial_number
        finally:
            writer.transport.abort()


async def test_tls_1_2_is_refused_in_the_handshake_and_in_a_call(folder: Folder) -> None:
    folder.issue(Role.OPERATOR, "anna")
    async with serving(folder.load_balancer(), echo(API, METHODS)) as address:
        assert (await handshake(address, folder, "anna", ssl.TLSVersion.TLSv1_3))[0] == "TLSv1.3"
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await handshake(address, folder, "anna", ssl.TLSVersion.TLSv1_2)
    context = Mock(auth_context=lambda: {"ssl_tls_version": [b"TLSv1.2"], "x509_pem_cert": [b""]})
    assert _forbidden(f"/{API}/GetLocalStatus", context) == "TLS 1.3 only"


async def test_a_node_can_send_checks_only_under_its_own_name(folder: Folder) -> None:
    gate = HeartbeatReceiver()
    web, anna = folder.issue(Role.NODE, "web-1"), folder.issue(Role.OPERATOR, "anna")
    async with serving(folder.load_balancer(), gate=gate) as address:
        assert await checks(address, web, "web-1", "web-1") == ["routing", "routing"]
        with pytest.raises(RemoteError, match=r"refused: node name 'web-2': the certificate is for node web-1"):
            await checks(address, web, "web-1", "web-2")
        with pytest.raises(RemoteError, match="Checks is not allowed for operator anna"):
            await checks(address, anna, "anna")
        async with node_link(Server(address, folder.issue(Role.READER, "grafana"))) as link:
            with pytest.raises(
                RemoteError, match=r"refused: GetConfig is not allowed for reader grafana: .* role node$"
            ):
                await link.get_config("0.1.0", 5)
    assert gate.checks == {"web-1": 3}


@pytest.mark.parametrize("source", ["", "127.0.0.5"])
@pytest.mark.parametrize("impostor", ["another authority", "a node", "another load balancer"])
async def test_a_caller_refuses_a_server_that_is_not_the_expected_load_balancer(
    folder: Folder, tmp_path: Path, impostor: str, source: str
) -> None:
    match impostor:
        case "another authority":
            server = Folder(tmp_path / "other").load_balancer()
        case "a node":
            server = folder.issue(Role.NODE, "web-1")
        case _:
            server = folder.load_balancer()
    anna = folder.issue(Role.OPERATOR, "anna")
    # A load balancer's certificate is always valid for 127.0.0.1, but not for the rest of the loopback network.
    host = "127.0.0.2" if impostor == "another load balancer" else "127.0.0.1"
    async with serving(server, echo(API, METHODS), host=host) as address:
        with pytest.raises(RemoteError, match="untrusted server: its certificate was not issued by our CA"):
            await fetch_local_status(Server(address, anna, source=source), 2)


async def test_certificates_are_renewed_while_streams_go_on(folder: Folder) -> None:
    server, web = folder.load_balancer(), folder.issue(Role.NODE, "web-1")
    asked: asyncio.Queue[None] = asyncio.Queue()

    async def words() -> AsyncIterator[node_pb2.Check]:
        while True:
            await asked.get()
            yield heartbeat(node="web-1")

    async with (
        asyncio.timeout(WAIT_S),
        serving(server, gate=HeartbeatReceiver()) as address,
        node_link(Server(address, web)) as link,
    ):
        replies = link.checks(words())
        asked.put_nowait(None)
        assert (await anext(replies)).phase == "routing"
        _, before = await handshake(address, folder, "web-1", ssl.TLSVersion.TLSv1_3)

        folder.load_balancer()
        _, after = await handshake(address, folder, "web-1", ssl.TLSVersion.TLSv1_3)
        assert after != before
        asked.put_nowait(None)
        assert (await anext(replies)).phase == "routing"

        (folder.path / "127.0.0.1.crt").write_text("half a certificate")
        assert (await handshake(address, folder, "web-1", ssl.TLSVersion.TLSv1_3))[1] == after
        assert await checks(address, web, "web-1") == ["routing"]
        asked.put_nowait(None)
        assert (await anext(replies)).phase == "routing"


async def test_certificates_of_an_authority_that_is_no_longer_trusted_are_refused(
    folder: Folder, tmp_path: Path
) -> None:
    """This is how a stolen key is locked out: a new CA is trusted together with the old one, and then alone."""
    new = Folder(tmp_path / "new")
    server, old_web = folder.load_balancer(), folder.issue(Role.NODE, "web-1")
    both = folder.ca.certificate + new.ca.certificate
    async with serving(server, gate=HeartbeatReceiver()) as address:
        (folder.path / "ca.crt").write_bytes(both)
        (new.path / "ca.crt").write_bytes(both)
        new_web = new.issue(Role.NODE, "web-1")
        assert await checks(address, new_web, "web-1") == ["routing"]
        assert await checks(address, old_web, "web-1") == ["routing"]

        new.load_balancer()
        for name in ("127.0.0.1.key", "127.0.0.1.crt"):
            (folder.path / name).write_bytes((new.path / name).read_bytes())
        server.pem()
        assert await checks(address, old_web, "web-1") == ["routing"]
        old = Credentials(new.path / "ca.crt", folder.path / "web-1.crt", folder.path / "web-1.key")
        (folder.path / "ca.crt").write_bytes(new.ca.certificate)
        assert await checks(address, new_web, "web-1") == ["routing"]
        with pytest.raises(RemoteError, match="it closes the connection"):
            await checks(address, old, "web-1")


async def test_a_source_port_that_is_used_again_later_is_no_refusal(monkeypatch) -> None:
    monkeypatch.setattr("gale.rpc.handshake_failures.SETTLED_S", 0.01)
    monkeypatch.setattr("gale.rpc.handshake_failures.FORGOTTEN_S", 0.01)
    refusals = Refusals("refused")
    failures = HandshakeFailures(refusals)
    for calls, refused in ((True, 0), (True, 0), (False, 1)):
        failures.arrived()
        await asyncio.sleep(0)
        if calls:
            failures.called("ipv4:10.0.0.2:40000")
        for _ in range(4):
            await asyncio.sleep(0.02)
        assert refusals.count == refused
