"""Defines join tokens and the protocol of the join port, at which machines get and renew their certificates.

The gRPC ports refuse a client without a certificate during the handshake, so new machines need a port of their own. A
connection there uses TLS 1.3, and carries one line of JSON in each direction. A new machine connects twice:

1. It asks for the authority's certificate. It cannot verify the server yet, so it sends no secret, and it accepts the
   certificate only if its public key has the fingerprint that is part of the token.
2. It connects again, and verifies that this authority has certified the server as a load balancer. Only then does it
   send the token's secret, together with the public key for which it wants a certificate.

Before it asks for a certificate, a new load balancer asks for the floating addresses, on a verified connection of its
own. That changes nothing in the cluster, so it can still give up if it is on the wrong network.

A node that renews its certificate makes only the second connection, and shows that certificate instead of a token.
"""

import asyncio
import re
import secrets
import ssl
from dataclasses import dataclass, field
from typing import Any, Self

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from gale.config.limits import limited_json
from gale.core.floating.held_addresses import HeldAddresses
from gale.core.text.host_port import split_host_port
from gale.errors import ConfigError, ErrorKind, NoAnswerError, RefusedError, RemoteError
from gale.net.certificate_files import CERTIFICATE_ERRORS
from gale.net.certificates import fingerprint
from gale.net.released_texts import kind_of_refusal
from gale.net.streams import write

REQUEST_MAX = 4 << 10
REPLY_MAX = 16 << 20  # A load balancer is sent the shared part of lb.toml.
TIMEOUT_S = 20.0
_TOKEN = re.compile(r"([0-9a-f]{8})\.([0-9a-f]{32})\.([0-9a-f]{32})")


@dataclass(frozen=True, slots=True)
class Token:
    """A Token is what an operator passes to a new machine. It is written as ID.SECRET.AUTHORITY."""

    id: str
    secret: str = field(repr=False)
    authority: str = ""  # the fingerprint of the authority's public key

    @classmethod
    def generate(cls) -> Self:
        return cls(secrets.token_hex(4), secrets.token_hex(16))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a token. Raises ConfigError, whose message does not repeat the text."""
        if not (match := _TOKEN.fullmatch(text.strip())):
            raise ConfigError(
                "--token: this is not a whole token, which has 74 characters in three parts: copy it again"
            )
        return cls(*match.groups())

    @staticmethod
    def resembles(text: str) -> bool:
        """Return whether a text contains a token, for example because it was typed in the wrong place."""
        return bool(_TOKEN.search(text))

    @property
    def text(self) -> str:
        return f"{self.id}.{self.secret}.{self.authority}"


class AuthorityRequest(msgspec.Struct, tag="authority", frozen=True):
    """An AuthorityRequest asks for the authority's certificate, which is public.

    With a token for load balancers, it also asks for `held`, `one_interface` and the floating addresses in `shared`.
    Versions before 0.7 ignore the token, whereas they would log a new kind of request as a refused join.
    """

    token_id: str = ""
    secret: str = ""


class JoinRequest(msgspec.Struct, tag="join", frozen=True):
    """A JoinRequest offers a token in exchange for a certificate."""

    role: str  # "lb" or "node"
    name: str  # A node's name. A load balancer gives its private address, from which it must also connect.
    token_id: str
    secret: str
    public_key: str  # in PEM form


class RenewalRequest(msgspec.Struct, tag="renew", frozen=True):
    """A RenewalRequest asks for a new certificate with the name and key of the connection's client certificate."""

    # gale-node 0.5 takes the lifetime from the certificate, so it would renew one that begins in 1970 without end.
    accepts_any_begin: bool = False


Request = AuthorityRequest | JoinRequest | RenewalRequest


class Reply(msgspec.Struct, frozen=True, omit_defaults=True):
    """A Reply answers any request. It has either a refusal, or those fields that the request needs."""

    refusal: str = ""
    kind: str = ""  # This is the ErrorKind of the refusal.
    authority: str = ""  # This and the next two fields are in PEM form.
    certificate: str = ""
    authority_key: str = ""  # Only a new load balancer gets it.
    load_balancers: tuple[str, ...] = ()  # These are the "IP:PORT" of their Raft ports.
    ports: dict[str, int] = {}  # These are the keys of [private_interface] that name ports.
    one_interface: bool = False  # The load balancer that replies has one interface for clients and nodes.
    shared: dict[str, Any] = {}  # A new load balancer gets these tables for its lb.toml.
    held: HeldAddresses | None = None
    public_networks: tuple[str, ...] = ()  # With BGP, these are the subnets of its public interface.


async def ask(address: str, context: ssl.SSLContext, request: Request, source: str = "") -> Reply:
    """Send one request to the join port at "IP:PORT". Raises RemoteError, also if the reply is a refusal."""
    host, port = split_host_port(address)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(
                host, port, ssl=context, limit=REPLY_MAX, local_addr=(source, 0) if source else None
            )
            try:
                write(writer, msgspec.json.encode(request) + b"\n")
                line = await reader.readuntil(b"\n")
            finally:
                writer.transport.abort()
        reply = msgspec.json.decode(limited_json(line), type=Reply)
    except ssl.SSLCertVerificationError as error:
        remedy = "give a load balancer's own private address, and check this machine's clock"
        raise RemoteError(f"{address}: its certificate is not accepted ({error.verify_message}): {remedy}") from error
    except (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, asyncio.IncompleteReadError) as error:
        remedy = "it admits only a few attempts at once, so wait a moment and try again; its log has the reason"
        raise RemoteError(f"{address}: it has closed the connection: {remedy}", kind=ErrorKind.TRY_AGAIN) from error
    except (ssl.SSLError, msgspec.DecodeError, asyncio.LimitOverrunError) as error:
        raise RemoteError(f"{address}: it does not answer like the join port of a gale-lb: {error}") from error
    except OSError as error:
        remedy = "does a gale-lb of the cluster run there, and is the port open in its firewall?"
        remedy += " Give a load balancer's own private address, not a floating address"
        what = "no answer in time" if isinstance(error, TimeoutError) else "no connection"
        raise NoAnswerError(f"{address}: {what}: {remedy}") from error
    if reply.refusal:
        raise RefusedError(f"refused: {reply.refusal}", server=address, kind=kind_of_refusal(reply.kind, reply.refusal))
    return reply


async def pinned_context(address: str, token: Token) -> ssl.SSLContext:
    """Fetch the authority that a token names, and return a context that trusts nothing else. Raises RemoteError."""
    unverified = _client_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    reply = await ask(address, unverified, AuthorityRequest())
    try:
        offered = x509.load_pem_x509_certificates(reply.authority.encode())
        pinned = [certificate for certificate in offered if fingerprint(certificate) == token.authority]
    except CERTIFICATE_ERRORS:
        pinned = []
    if not pinned:
        raise RemoteError(
            f"{address}: its authority is not the one in the token, so the token was not sent: the token is mistyped or"
            " from another cluster, or another machine poses as this load balancer"
        )
    context = _client_context()
    context.load_verify_locations(cadata=pinned[0].public_bytes(Encoding.DER))
    return context


def _client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context
