"""Provides mutual TLS 1.3 between gale's programs: the identities in certificates, and the TLS contexts.

A certificate names its holder in one URI: gale:lb:192.168.1.2, gale:node:web-1, gale:operator:NAME or gale:reader:NAME.
Only certificates issued by the configured `ca` are accepted. Replaced files are picked up without a restart.
"""

import hashlib
import ipaddress
import re
import ssl
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from pathlib import Path

import structlog
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from gale.config.reading import TlsFiles
from gale.config.text import marked_encoding
from gale.core.names import is_name
from gale.errors import HostError
from gale.files import read_bounded

log = structlog.get_logger()

SCHEME = "gale"
REVOKED = "its certificate is revoked"
"""A load balancer recognises by these words in a refusal that it was removed, so they must not change."""
RELOAD_INTERVAL_S = 1.0
EXPIRES_SOON = timedelta(days=30)
REMIND_S = 86_400.0
_DER_SEQUENCES = (b"\x30\x81", b"\x30\x82")  # the first bytes of certificates and keys in DER form
# RFC 7468 allows any text around the blocks. Concatenated files may have byte-order marks in the middle.
_PEM_BLOCK = re.compile(
    rb"^(?:\xef\xbb\xbf)?(-----BEGIN [A-Z0-9 ]+-----(?:[^-]|-(?!----))*-----END [A-Z0-9 ]+-----)", re.MULTILINE
)
# The cryptography library raises these errors for malformed certificates.
CERTIFICATE_ERRORS = (
    ValueError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)


class Role(StrEnum):
    """A Role says what kind of program or person a certificate belongs to."""

    LOAD_BALANCER = "lb"
    NODE = "node"
    OPERATOR = "operator"
    READER = "reader"


@dataclass(frozen=True, slots=True)
class Identity:
    """An Identity is the role and name in a certificate. Creating one raises ValueError for a malformed name."""

    role: Role
    name: str  # for a load balancer, its IP address in the quorum
    key: str = field(default="", compare=False, repr=False)  # the `key_id` of the certificate, if it comes from one

    def __post_init__(self) -> None:
        if self.role is Role.LOAD_BALANCER:
            if not _is_ipv4(self.name):
                raise ValueError(f"{self.name[:64]!r}: a load balancer is named by its private IPv4 address")
        elif not is_name(self.name):
            raise ValueError(f"{self.name[:64]!r}: a name has 1 to 64 letters, digits, dots, dashes and underscores")

    @property
    def uri(self) -> str:
        return f"{SCHEME}:{self.role}:{self.name}"

    def __str__(self) -> str:
        return f"{self.role} {self.name}"


def identity(der: bytes) -> Identity:
    """Return the holder that a certificate names. Raises ValueError if it is not one of gale's."""
    try:
        return _identity(x509.load_der_x509_certificate(der))
    except CERTIFICATE_ERRORS as error:
        raise ValueError(f"not a certificate of gale: {error}") from error


def _identity(certificate: x509.Certificate) -> Identity:
    """Parse the identity in a certificate's URI. Raises one of CERTIFICATE_ERRORS."""
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uris = [uri for uri in names.get_values_for_type(x509.UniformResourceIdentifier) if uri.startswith(f"{SCHEME}:")]
    if len(uris) != 1:
        raise ValueError(f"it has {len(uris)} names that begin with {SCHEME}:, but must have exactly one")
    _, role, name = uris[0].split(":", 2) if uris[0].count(":") >= 2 else ("", "", "")
    if role not in tuple(Role):
        raise ValueError(f"{uris[0][:80]!r} names no role: the roles are {', '.join(Role)}")
    return Identity(Role(role), name, key_id(certificate.public_key()))


def key_id(key: PublicKeyTypes) -> str:
    """Return the identifier of a public key. It stays the same when a certificate is renewed with the same key."""
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def _is_ipv4(text: str) -> bool:
    try:
        return str(ipaddress.IPv4Address(text)) == text
    except ValueError:
        return False


@dataclass(frozen=True, slots=True)
class _Loaded:
    """A _Loaded holds the authority, the certificate and the key after they have been read and validated."""

    pem: tuple[bytes, bytes, bytes]  # authority, certificate, key
    who: Identity
    valid_until: datetime  # This is the earliest expiry in the chain, which may be an authority's.
    ends_first: Path  # This file has the certificate that expires first.
    server: ssl.SSLContext  # requires a client certificate
    optional_client_auth: ssl.SSLContext  # accepts clients without one
    client: ssl.SSLContext


class Credentials:
    """Credentials are this program's certificate and key, and the authority that it trusts.

    Creating them raises HostError if the files cannot be used. Afterwards the files are checked for replacements at
    most once a second. If the new ones cannot be used, the previous ones stay in force. The class is thread-safe,
    because gRPC calls it from its own threads.
    """

    optional = False
    """This is true if peers without TLS are admitted too (`tls.optional`)."""

    def __init__(self, ca: Path, cert: Path, key: Path, reload_interval_s: float = RELOAD_INTERVAL_S) -> None:
        # These are the addresses of the load balancers that have no TLS yet. The Raft transport adds them while TLS is
        # optional.
        self.peers_without_tls: set[str] = set()
        # This returns the identifiers of the keys that are no longer accepted.
        self.revoked: Callable[[], Collection[str]] = frozenset
        self._paths = (ca, cert, key)
        self._reload_interval_s = reload_interval_s
        self._lock = threading.Lock()
        self._seen = _file_signatures(self._paths)
        self._loaded = _load(self._paths)
        self._polled_s = time.monotonic()
        self._warned_s = float("-inf")
        self._warn_of_expiry()

    @property
    def who(self) -> Identity:
        return self._loaded.who

    @property
    def valid_until(self) -> datetime:
        return self._current().valid_until

    def why_revoked(self, who: Identity | None) -> str:
        """Return why a peer with a valid certificate must be refused all the same, or an empty string."""
        return f"{who} was removed from the cluster, and {REVOKED}" if who and who.key in self.revoked() else ""

    def server_context(self) -> ssl.SSLContext:
        """Return a server context that refuses clients without a valid certificate during the handshake."""
        return self._current().server

    def optional_client_auth_context(self) -> ssl.SSLContext:
        """Return a server context that admits clients without a certificate, but not with an invalid one."""
        return self._current().optional_client_auth

    def client_context(self) -> ssl.SSLContext:
        """Return a client context that requires a valid certificate for the address that is called."""
        return self._current().client

    def pem(self) -> tuple[bytes, bytes, bytes]:
        """Return the authority, the certificate and the key, each in PEM form."""
        return self._current().pem

    def _current(self) -> _Loaded:
        """Return the loaded files, after reloading them if they have changed."""
        with self._lock:
            now_s = time.monotonic()
            if now_s - self._polled_s >= self._reload_interval_s:
                self._polled_s = now_s
                signatures = _file_signatures(self._paths)
                if signatures != self._seen:
                    self._seen = signatures
                    self._reload()
                self._warn_of_expiry()
            return self._loaded

    def _reload(self) -> None:
        try:
            new = _load(self._paths)
            if new.who != self.who:
                raise HostError(
                    f"{self._paths[1]}: names {new.who}, but this is {self.who}: changing the identity needs a restart"
                )
        except Exception as error:  # No content of the files may stop the program.
            log.error("the new certificate is not used, the last good one is", reason=str(error))
            return
        self._loaded = new
        log.info("certificate renewed", certificate=str(new.who), valid_until=f"{new.valid_until:%Y-%m-%d}")

    def _warn_of_expiry(self) -> None:
        """Warn once a day when the certificate expires soon, or has expired."""
        end, now_s = self._loaded.valid_until, time.monotonic()
        if end - datetime.now(UTC) < EXPIRES_SOON and now_s - self._warned_s >= REMIND_S:
            self._warned_s = now_s
            log.warning(
                "certificate expires: renew it", file=str(self._loaded.ends_first), valid_until=f"{end:%Y-%m-%d}"
            )


def credentials(
    files: TlsFiles | None, role: Role, names: Collection[str], optional: bool = False
) -> Credentials | None:
    """Load the credentials of a configuration's [tls] table, or return None if there is no such table.

    Raises HostError if they cannot be used, or if they were issued for another role or name.
    """
    if files is None:
        return None
    own = Credentials(files.ca, files.cert, files.key)
    if own.who.role is not role or own.who.name not in names:
        expected = " or ".join(f"{role} {name}" for name in names)
        raise HostError(f"{files.cert}: is for {own.who}, and this is {expected}: gale-ctl tls issue makes one")
    own.optional = optional
    return own


def pair(ca: Path, cert: Path, key: Path) -> tuple[Identity, x509.Certificate]:
    """Check a certificate with its key, and return its holder. Raises HostError if they cannot be used."""
    loaded = _load((ca, cert, key))
    return loaded.who, x509.load_pem_x509_certificate(loaded.pem[1])


def _file_signatures(paths: Sequence[Path]) -> tuple[tuple[int, int, int] | None, ...]:
    """Return for each file a value that changes when it is replaced or written, or None if it cannot be read."""
    signatures: list[tuple[int, int, int] | None] = []
    for path in paths:
        try:
            status = path.stat()
            signatures.append((status.st_mtime_ns, status.st_ino, status.st_size))
        except OSError:
            signatures.append(None)
    return tuple(signatures)


def _load(paths: tuple[Path, Path, Path]) -> _Loaded:
    """Read and validate the authority, the certificate and the key, and build the contexts. Raises HostError."""
    ca, cert, key = paths
    authorities, chain = read_certificates(ca), read_certificates(cert)
    pem = (_as_pem(authorities), _as_pem(chain), read_pem(key))
    own = chain[0]
    try:
        who = _identity(own)
    except CERTIFICATE_ERRORS as error:
        raise HostError(f"{cert}: not a certificate of gale: {error}: gale-ctl tls issue makes one") from error
    valid_until, ends_first = _end_of_chain(ca, authorities, cert, chain)
    try:
        _require_matching_key(cert, own, key, pem[2])
        server, optional_client_auth = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.verify_mode, optional_client_auth.verify_mode = ssl.CERT_REQUIRED, ssl.CERT_OPTIONAL
        # Without session tickets, every connection has to present its certificate.
        server.num_tickets = optional_client_auth.num_tickets = 0
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for context in (server, optional_client_auth, client):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.load_verify_locations(cadata=pem[0].decode())
            # Without a password, OpenSSL would prompt on the terminal.
            context.load_cert_chain(cert, key, password=b"")
        _test_handshake(pem[0], cert, key, as_server=who.role is Role.LOAD_BALANCER)
    except ssl.SSLCertVerificationError as error:
        raise HostError(f"{cert}: peers that trust {ca} would refuse it: {error.verify_message}") from error
    except (
        OSError,
        *CERTIFICATE_ERRORS,
    ) as error:  # The files were replaced since they were read, or OpenSSL is stricter.
        raise HostError(f"{cert}: cannot be used: {error}") from error
    return _Loaded(pem, who, valid_until, ends_first, server, optional_client_auth, client)


def _end_of_chain(
    ca: Path, authorities: Sequence[x509.Certificate], cert: Path, chain: Sequence[x509.Certificate]
) -> tuple[datetime, Path]:
    """Return the earliest expiry in the chain from the certificate to the authority, and the file that has it.

    Raises HostError if a certificate in the chain is not valid now, or if the chain reaches no issuer.
    """
    last, now = chain[0], datetime.now(UTC)
    _require_valid_now(cert, last, "gale-ctl tls issue makes a new one")
    ends = [(last.not_valid_after_utc, cert)]
    remaining = dict.fromkeys(chain[1:], cert) | dict.fromkeys(authorities, ca)
    while issuers := [candidate for candidate in remaining if _issued(last, candidate)]:
        # The file may have a renewed authority next to its previous certificate, so prefer the one that is valid
        # longest.
        last = max(
            issuers, key=lambda candidate: (candidate.not_valid_before_utc <= now, candidate.not_valid_after_utc)
        )
        _require_valid_now(remaining[last], last, "replace the authority: gale-ctl tls init makes a new one")
        ends.append((last.not_valid_after_utc, remaining[last]))
        remaining = {candidate: path for candidate, path in remaining.items() if candidate not in issuers}
    if len(ends) == 1:
        raise HostError(f"{cert}: was not issued by {ca}: use files that were issued together")
    return min(ends, key=lambda end: end[0])


def _test_handshake(authorities: bytes, cert: Path, key: Path, as_server: bool) -> None:
    """Perform a handshake in memory, so that OpenSSL validates the chain and its purposes as a peer would.

    Raises SSLError if a peer would refuse the certificate.
    """
    client, server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_REQUIRED if as_server else ssl.CERT_NONE
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (client, server):
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(cadata=authorities.decode())
        context.load_cert_chain(cert, key, password=b"")
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    for side in (client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()


def read_pem(path: Path) -> bytes:
    """Return the PEM blocks of a file. Raises HostError, which names the file's encoding if that is not PEM."""
    try:
        data = read_bounded(path)
    except OSError as error:
        raise HostError(f"{path}: cannot be read: {error.strerror}") from error
    if marked_encoding(data) not in (None, "utf-8-sig") or b"\0" in data[:2]:
        raise HostError(
            f"{path}: not in PEM form: it begins with a byte-order mark: save it as ASCII, or copy it again"
        )
    if data.startswith(_DER_SEQUENCES):
        raise HostError(
            f"{path}: not in PEM form but in DER: openssl x509 or openssl pkey, with -inform der, converts it"
        )
    return b"".join(line.rstrip() + b"\n" for block in _PEM_BLOCK.findall(data) for line in block.splitlines())


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates of a PEM file. Raises HostError if there is none."""
    pem = read_pem(path)
    try:
        return x509.load_pem_x509_certificates(pem)
    except CERTIFICATE_ERRORS as error:
        remedy = ": openssl x509 converts a TRUSTED CERTIFICATE" if b"BEGIN TRUSTED" in pem else ""
        raise HostError(f"{path}: not a certificate in PEM form{remedy}") from error


def _as_pem(certificates: Sequence[x509.Certificate]) -> bytes:
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)


def _require_valid_now(path: Path, certificate: x509.Certificate, remedy: str) -> None:
    now, begin, end = datetime.now(UTC), certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now < begin:
        raise HostError(f"{path}: valid from {begin:%Y-%m-%d %H:%M} UTC only: is this machine's clock right?")
    if now > end:
        raise HostError(f"{path}: expired on {end:%Y-%m-%d %H:%M} UTC: {remedy}")


def _require_matching_key(cert: Path, certificate: x509.Certificate, key: Path, pem: bytes) -> None:
    try:
        private = load_pem_private_key(pem, None)
    except TypeError as error:
        raise HostError(f"{key}: has a passphrase, which gale cannot ask for: use a key without one") from error
    except CERTIFICATE_ERRORS as error:
        raise HostError(f"{key}: not a private key in PEM form") from error
    form = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    if private.public_key().public_bytes(*form) != certificate.public_key().public_bytes(*form):
        raise HostError(f"{key}: is not the key of {cert}: use files that were issued together")


def _issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (*CERTIFICATE_ERRORS, TypeError, InvalidSignature):
        return False
    return True
