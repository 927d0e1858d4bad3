"""Lets the load balancers of a hand-written list use mutual TLS without an authority, as SSH does with host keys.

Each one makes a self-signed certificate, and *introduces* itself with it at the others' Raft ports, as one line of JSON
without TLS. The receiver remembers the first certificate from each listed address, and accepts another one only when an
operator admits it.

An introduction counts only if it comes from a port below 1024, which ordinary users cannot bind. They can listen on the
Raft port while gale-lb is stopped, however, so no certificate is ever taken from a reply. A machine that lacks a peer's
certificate asks the peer to call back instead.
"""

import asyncio
import math
import socket
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from gale.config.limits import limited_json
from gale.core.conditions import Condition, Severity
from gale.core.text.host_port import host_of, split_host_port
from gale.errors import HostError
from gale.net.certificate_files import read_pem
from gale.net.certificates import certificate_id, challenge, make_self_signed, signer, signer_of
from gale.net.identities import Identity, Role
from gale.net.source_ports import HIGHEST, SourcePorts
from gale.net.streams import write
from gale.net.tls import Credentials
from gale.runtime.files import write_durably
from gale.runtime.runner import on_disk

log = structlog.get_logger()

CONNECT_S = 0.4
REPLY_S = 2.0
REFUSED_RETRY_S = 1.0
REMEMBERED_S = 10.0  # A refusal is shown, and its certificate can be admitted, for so long after the last attempt.
END_OF_CERTIFICATE = "-----END CERTIFICATE-----\n"

REFUSED = Condition("peer's key", severity=Severity.WARNING)


class Introduction(msgspec.Struct, frozen=True):
    """An Introduction carries a load balancer's self-signed certificate."""

    certificates: str  # While it is turning [tls] on, the authority of that table follows its own certificate.
    signature: bytes  # The key of the first certificate has signed `certificates`.
    call_back: bool = False  # The sender asks for the receiver's certificate.


class Reply(msgspec.Struct, frozen=True):
    """A Reply answers an Introduction."""

    refusal: str = ""


class KnownPeers:
    """KnownPeers exchanges introductions, and makes `credentials` trust the certificates that it has accepted.

    `own_file` holds this machine's key and certificate, and is created if necessary. `known` has the stored
    certificates by IP address, and an empty text for a peer that may still run a release without them. `save` stores
    them again. `configured` has the files of [tls] while that is optional. Creating this raises HostError.
    """

    FIRST_BYTE = b"{"  # No Raft frame and no TLS handshake begins like an introduction.

    def __init__(
        self,
        me: str,
        members: Collection[str],
        own_file: Path,
        known: Mapping[str, str],
        save: Callable[[Mapping[str, str]], None],
        configured: Credentials | None = None,
    ) -> None:
        ip = host_of(me)
        self._addresses = {host_of(member): member for member in members if member != me}
        self._known = dict(known)
        self.changes = 0  # This counts the certificates that were accepted since the start.
        self._save = save
        self._saving = asyncio.Lock()
        self._ports = SourcePorts(ip)
        own = _own_certificate(own_file, Identity(Role.LOAD_BALANCER, ip))
        self.credentials = configured or Credentials(own_file, own_file, own_file)
        self._has_authority = configured is not None
        self.certificate, self._sign = _first(own.decode()), signer(own)
        certificates = self.certificate + (configured.pem()[0].decode() if configured else "")
        self._own = Introduction(certificates, self._sign(certificates.encode()))
        self.unconfirmed = set(self._addresses if configured else ())
        """With these peers, TLS may fail although their certificates are known, so introductions are repeated."""
        self._refusals: dict[str, tuple[float, str, str]] = {}  # the time, the text and any waiting certificates
        self.credentials.peers_without_tls = {peer for peer in self._addresses if known.get(peer) == ""}
        self._trust()

    def sign_challenge(self, nonce: bytes, agent: str) -> bytes:
        """Prove this load balancer's certificate to the agent at an address (gale/node/known_load_balancers.py)."""
        return self._sign(challenge(nonce, agent))

    async def prepare(self, address: str) -> None:
        """Exchange certificates with the peer at "IP:PORT", if either may lack the other's. Raises OSError."""
        ip = host_of(address)
        if not self._known.get(ip) or ip in self.unconfirmed:
            await self._introduce(address, call_back=True)

    async def _introduce(self, address: str, call_back: bool) -> None:
        """Send an introduction. A peer that does not list this machine, or speaks only TLS, sends no reply."""
        ip, line = host_of(address), msgspec.json.encode(msgspec.structs.replace(self._own, call_back=call_back))
        with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as link:
            try:
                self._ports.bind(link)
            except PermissionError as error:
                self._note(ip, f"this load balancer cannot introduce itself to {ip}: {error.strerror}")
                raise
            loop = asyncio.get_running_loop()
            await asyncio.wait_for(loop.sock_connect(link, split_host_port(address)), CONNECT_S)
            try:
                await loop.sock_sendall(link, line + b"\n")
                reply = msgspec.json.decode(await asyncio.wait_for(loop.sock_recv(link, 512), REPLY_S), type=Reply)
            except (ConnectionError, msgspec.DecodeError):
                return
        if reply.refusal:
            self._note(ip, f"{ip} refuses this load balancer, and answers {reply.refusal!r}")
            await asyncio.sleep(REFUSED_RETRY_S)
            raise ConnectionResetError(reply.refusal)
        self.unconfirmed.discard(ip)

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer an introduction whose FIRST_BYTE has been read. Raises ValueError if it is refused, or OSError."""
        ip, port = writer.get_extra_info("peername") or ("", 0)
        line = self.FIRST_BYTE + await asyncio.wait_for(reader.readline(), REPLY_S)
        offer = msgspec.json.decode(limited_json(line), type=Introduction)
        if ip not in self._addresses:
            raise ValueError("its address is not in load_balancer_quorum.addresses")
        if port > HIGHEST:
            raise ValueError(f"it introduces itself from port {port}, which any user of that machine can use")
        signed = offer.certificates.encode()
        if signer_of(signed, offer.signature, signed) != Identity(Role.LOAD_BALANCER, ip):
            raise ValueError("it introduces itself with the certificate of another machine")
        known = self._known.get(ip)
        if known and _first(known) != _first(offer.certificates):
            remedy = f"if you have reinstalled it, run gale-ctl cluster admit {ip} on another load balancer"
            refusal = f"the machine at {ip} has another key than before: {remedy}"
            self._note(ip, refusal, offer.certificates)
            write(writer, msgspec.json.encode(Reply(refusal)))
            return
        try:
            await self._remember(ip, offer.certificates)
        except HostError as error:
            raise ValueError(f"its certificate cannot be stored: {error}") from error
        if offer.call_back:
            with suppress(OSError):
                await self._introduce(self._addresses[ip], call_back=False)
        write(writer, msgspec.json.encode(Reply()))

    async def admit(self, ip: str, dry_run: bool = False) -> bool:
        """Accept the new certificate that a peer is offering, and return whether there was one. Raises HostError."""
        at_s, _, certificates = self._refusals.get(ip, (-math.inf, "", ""))
        if not certificates or time.monotonic() > at_s + REMEMBERED_S:
            return False
        if not dry_run:
            await self._remember(ip, certificates)
        return True

    async def _remember(self, ip: str, certificates: str) -> None:
        async with self._saving:
            if self._known.get(ip) != certificates:
                await on_disk(self._save, self._known | {ip: certificates})
                self._known[ip] = certificates
                self.changes += 1
                self._trust()
                log.info("load balancer's certificate remembered", load_balancer=ip)
        self.credentials.peers_without_tls.discard(ip)
        self._refusals.pop(ip, None)

    def _trust(self) -> None:
        """Pass the known certificates to the credentials.

        A machine that has left the list still gets through the handshake, so that it can learn that it was removed.
        """
        listed = filter(None, map(self._known.get, self._addresses))
        self.peer_certificates = [certificate_id(_first(known)) for known in listed]
        trusted = (
            known if ip in self._addresses and not self._has_authority else _first(known)
            for ip, known in self._known.items()
            if known
        )
        self.credentials.trust("".join(trusted).encode(), unlisted=self._known.keys() - self._addresses.keys())

    def _note(self, ip: str, text: str, certificates: str = "") -> None:
        if self._refusals.get(ip, (0, ""))[1] != text:
            log.warning(text)
        self._refusals[ip] = time.monotonic(), text, certificates

    def conditions(self) -> Iterator[Condition]:
        """Yield a warning for each introduction that has failed recently, in either direction."""
        for ip, (at_s, text, _) in self._refusals.items():
            if time.monotonic() <= at_s + REMEMBERED_S:
                yield REFUSED.because(text, subject=ip)


def _first(certificates: str) -> str:
    return "".join(certificates.partition(END_OF_CERTIFICATE)[:2])


def _own_certificate(path: Path, who: Identity) -> bytes:
    """Return this machine's certificate followed by its key. Make both if there are none for its address."""
    if path.exists() and Credentials(path, path, path).who == who:
        return read_pem(path)
    pair = make_self_signed(who)
    try:
        write_durably(path, pair.certificate + pair.key)
    except OSError as error:
        raise HostError(f"{path}: cannot be written: {error.strerror}") from error
    return pair.certificate + pair.key
