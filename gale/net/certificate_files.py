"""Reads and validates certificates and keys.

The cryptography library costs 10 MB of memory, so tls.py imports this module only when a program uses TLS.
"""

import hashlib
import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from gale.config.text import marked_encoding
from gale.errors import HostError
from gale.net.identities import SCHEME, Identity, Role
from gale.runtime.files import read_bounded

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


@dataclass(frozen=True, slots=True)
class LoadedCredentials:
    """LoadedCredentials are the authority, the certificate and the key after they have been read and validated."""

    pem: tuple[bytes, bytes, bytes]  # authority, certificate, key
    who: Identity
    valid_until: datetime  # This is the earliest expiry in the chain, which may be an authority's.
    ends_first: Path  # This file has the certificate that expires first.
    server: ssl.SSLContext  # requires a client certificate
    optional_client_auth: ssl.SSLContext  # accepts clients without one
    client: ssl.SSLContext


def holder(der: bytes) -> Identity:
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


def pair(ca: Path, cert: Path, key: Path) -> tuple[Identity, x509.Certificate]:
    """Check a certificate with its key, and return its holder. Raises HostError if they cannot be used."""
    loaded = load((ca, cert, key))
    return loaded.who, x509.load_pem_x509_certificate(loaded.pem[1])


def load(paths: tuple[Path, Path, Path], also_trusted: bytes = b"") -> LoadedCredentials:
    """Read and validate the authority, the certificate and the key, and build the contexts. Raises HostError.

    The certificates in `also_trusted` are added to the authority's.
    """
    ca, cert, key = paths
    authorities, chain = read_certificates(ca), read_certificates(cert)
    pem = (_as_pem(authorities) + also_trusted, _as_pem(chain), read_pem(key))
    own = chain[0]
    try:
        who = _identity(own)
    except CERTIFICATE_ERRORS as error:
        remedy = "gale-ctl tls issue ROLE NAME makes one"
        raise HostError(f"{cert}: not a certificate of gale: {error}", remedy=remedy) from error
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
    return LoadedCredentials(pem, who, valid_until, ends_first, server, optional_client_auth, client)


def why_unusable(authorities: bytes, certificate: bytes, key: bytes, now: datetime) -> str:
    """Return why a certificate from a load balancer cannot be used with this private key, or "" if it can.

    Call this before the certificate and the authorities that came with it replace files. All three are in PEM form.
    """
    try:
        own = x509.load_pem_x509_certificate(certificate)
        issuers = [issuer for issuer in x509.load_pem_x509_certificates(authorities) if _issued(own, issuer)]
        if key_id(own.public_key()) != key_id(load_pem_private_key(key, None).public_key()):
            return "it is for another key"
    except CERTIFICATE_ERRORS:
        return "it is damaged"
    if not issuers:
        return "it is not from the authority that came with it"
    for subject, candidates in (("it", [own]), ("its authority", issuers)):
        periods = [(candidate.not_valid_before_utc, candidate.not_valid_after_utc) for candidate in candidates]
        if not any(begin <= now <= end for begin, end in periods):
            begin, end = periods[0]
            dates = f"expired on {end:%Y-%m-%d %H:%M}" if end < now else f"begins on {begin:%Y-%m-%d %H:%M}"
            return f"{subject} {dates} UTC: compare the clocks of both machines"
    return ""


def _end_of_chain(
    ca: Path, authorities: Sequence[x509.Certificate], cert: Path, chain: Sequence[x509.Certificate]
) -> tuple[datetime, Path]:
    """Return the earliest expiry in the chain from the certificate to the authority, and the file that has it.

    Raises HostError if a certificate in the chain is not valid now, or if the chain reaches no issuer.
    """
    last, now = chain[0], datetime.now(UTC)
    _require_valid_now(cert, last, "gale-ctl tls issue ROLE NAME makes a new one")
    ends = [(last.not_valid_after_utc, cert)]
    remaining = dict.fromkeys(chain[1:], cert) | dict.fromkeys(authorities, ca)
    while issuers := [candidate for candidate in remaining if _issued(last, candidate)]:
        # The file may have a renewed authority next to its previous certificate, so prefer the one that is valid
        # longest.
        last = max(
            issuers, key=lambda candidate: (candidate.not_valid_before_utc <= now, candidate.not_valid_after_utc)
        )
        remedy = "replace the authority: gale-ctl tls init --directory NEW makes a new one"
        _require_valid_now(remaining[last], last, remedy)
        ends.append((last.not_valid_after_utc, remaining[last]))
        remaining = {candidate: path for candidate, path in remaining.items() if candidate not in issuers}
    if len(ends) == 1:
        raise HostError(f"{cert}: was not issued by {ca}", remedy="use files that were issued together")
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
        raise HostError(f"{path}: expired on {end:%Y-%m-%d %H:%M} UTC", remedy=remedy)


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
