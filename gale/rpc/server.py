"""Opens the gRPC servers: one for each port, and one for the socket on this machine."""

import os
import shutil
import socket
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeAlias

import grpc

from gale.errors import HostError
from gale.net.rate_limit import Limits
from gale.net.tls import Credentials
from gale.rpc.auth import AuthInterceptor, WithoutCertificate
from gale.rpc.client import QUEUED_MAX_S
from gale.rpc.handshake_failures import HandshakeFailures
from gale.rpc.local_users import GROUP
from gale.rpc.relay import LOOPBACK, Relay
from gale.runtime.log import Refusals

GrpcServer: TypeAlias = grpc.aio.Server
"""Packages that must not import grpc use this name for the type of a server."""

OPTIONS = (
    ("grpc.so_reuseport", 0),  # a second gale-lb on the same port fails to start
    ("grpc.max_receive_message_length", 64 * 1024),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.server_handshake_timeout_ms", 2_000),
    ("grpc.server_max_unrequested_time_in_server", QUEUED_MAX_S),
    ("grpc.max_connection_idle_ms", 30_000),
    ("grpc.max_concurrent_streams", 32),  # This limit is for each connection.
    ("grpc.enable_channelz", 0),  # saves memory for each connection
    ("grpc.max_channel_trace_event_memory_per_node", 0),
    ("grpc.http2.bdp_probe", 0),  # keeps buffers small for fast senders
    ("grpc.http2.lookahead_bytes", 16 * 1024),
)


async def listen(
    addresses: Iterable[str],
    limits: Limits,
    credentials: Credentials | None = None,
    refusals: Refusals | None = None,
    plain: WithoutCertificate | None = None,
) -> grpc.aio.Server:
    """Return a server that is bound to "IP:PORT" or "unix:PATH" addresses, but is not started.

    `refusals` logs refused calls, and `plain` has the rules for callers without a certificate. Raises HostError if an
    address is in use.
    """
    server, secure = _server(limits, credentials, refusals or Refusals("connection refused"), plain)
    for address in addresses:
        await _bind(server, address, secure())
    return server


async def listen_with_optional_tls(
    relay: Relay, limits: Limits, credentials: Credentials, refusals: Refusals, plain: WithoutCertificate
) -> grpc.aio.Server:
    """Return a server that accepts the relay's connections, with and without TLS. It is not started."""
    server, secure = _server(limits, credentials, refusals, plain)
    relay.open(await _bind(server, f"{LOOPBACK}:0", secure()), await _bind(server, f"{LOOPBACK}:0", None))
    return server


def _server(
    limits: Limits, credentials: Credentials | None, refusals: Refusals, plain: WithoutCertificate | None
) -> tuple[grpc.aio.Server, Callable[[], grpc.ServerCredentials | None]]:
    """Return a server without ports, and a function that creates TLS credentials. Each port needs its own."""
    bounds = (
        ("grpc.max_allowed_incoming_connections", limits.connections),
        # gRPC cancels calls beyond this. The limit is high enough for all nodes to reconnect at once.
        ("grpc.server.max_pending_requests", limits.open_total),
        ("grpc.server.max_pending_requests_hard_limit", limits.open_total),
    )
    handshakes = HandshakeFailures(refusals) if credentials else None
    interceptor = AuthInterceptor(limits, handshakes, refusals, plain, credentials)
    server = grpc.aio.server(options=(*OPTIONS, *bounds), interceptors=(interceptor,))
    return server, lambda: _secure(credentials, handshakes) if credentials and handshakes else None


async def _bind(server: grpc.aio.Server, address: str, secure: grpc.ServerCredentials | None) -> int:
    """Add an address to a server, and return its port. Raises HostError."""
    try:
        return int(server.add_secure_port(address, secure) if secure else server.add_insecure_port(address))
    except RuntimeError as error:
        await server.stop(None)
        raise HostError(f"cannot listen on {address}: is another program using the port?") from error


def _secure(credentials: Credentials, handshakes: HandshakeFailures) -> grpc.ServerCredentials:
    """Return credentials that pick up changes of the certificate files. gRPC calls `changed` at every handshake."""
    current = credentials.pem()

    def changed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal current
        handshakes.arrived()
        if credentials.pem() is current:
            return None
        current = credentials.pem()
        return _configuration(current)

    return grpc.dynamic_ssl_server_credentials(_configuration(current), changed, require_client_authentication=True)


def _configuration(pem: tuple[bytes, bytes, bytes]) -> grpc.ServerCertificateConfiguration:
    ca, cert, key = pem
    return grpc.ssl_server_certificate_configuration([(key, cert)], ca)


async def listen_on_socket(path: Path | None, limits: Limits, refusals: Refusals) -> list[grpc.aio.Server]:
    """Return a list with one server on a Unix socket, or an empty list without a path.

    Only the socket's owner and GROUP may connect. Raises HostError.
    """
    if path is None:
        return []
    _remove_stale_socket(path)
    umask = os.umask(0o117)  # the socket never exists with wider permissions
    try:
        server = await listen([f"unix:{path}"], limits, None, refusals)
        _hand_to_group(path)
    except OSError as error:
        raise HostError(f"api.socket: {path}: {error.strerror}") from error
    finally:
        os.umask(umask)
    return [server]


def _hand_to_group(path: Path) -> None:
    """Give the socket to GROUP, or restrict it to its owner if that group does not exist. Raises OSError."""
    try:
        shutil.chown(path, group=GROUP)
    except LookupError:
        path.chmod(0o600)


def _remove_stale_socket(path: Path) -> None:
    """Prepare the folder of the socket, and check that no other program answers there. Raises HostError."""
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        if path.exists() and not path.is_socket():
            raise HostError(f"api.socket: {path} is not a socket: use a path that does not exist")
    except OSError as error:
        raise HostError(f"api.socket: {path}: {error.strerror}") from error
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except OSError:
            return
    raise HostError(f"api.socket: {path} is in use by another program: give each gale-lb its own path")
