"""Creates gale's certificates: its own authority, and the certificates that it issues. Keys are EC P-256.

Only load balancers' certificates are valid for servers, so the certificate of a compromised node cannot pose as one.

A certificate is valid from 1970, and a renewal never moves its end to an earlier time. So whatever the issuer's clock
shows, a renewed certificate is valid whenever the one that it replaces was.
"""

import hashlib
import ipaddress
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from gale.net.certificate_files import CERTIFICATE_ERRORS, key_id
from gale.net.identities import Identity, Role
from gale.net.tls import identity
from gale.runtime.files import write_durably

CA_DAYS = 3650
DAYS = 365
BEGIN = datetime(1970, 1, 1, tzinfo=UTC)
NEVER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280 uses this for a certificate that does not expire.
_WRONG_KEY = "the authority's key is not the key of its certificate"


@dataclass(frozen=True, slots=True)
class Pair:
    """A Pair is a certificate and its private key, both in PEM form."""

    certificate: bytes
    key: bytes


def make_key() -> bytes:
    """Return a new private key in PEM form."""
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def public_key_of(key: bytes) -> bytes:
    """Return the public half of a private key. Both are in PEM form. Raises ValueError or TypeError."""
    return load_pem_private_key(key, None).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def fingerprint(certificate: x509.Certificate) -> str:
    """Return 128 bits of the SHA-256 hash of a certificate's public key. A renewal does not change them."""
    return key_id(certificate.public_key())[:32]


def make_ca(now: datetime) -> Pair:
    """Create a self-signed certificate authority that is valid for CA_DAYS."""
    key = make_key()
    return Pair(_self_signed(_common_name("gale ca"), _private_key(key), now + timedelta(days=CA_DAYS)), key)


def extend_ca(ca: Pair, now: datetime) -> bytes:
    """Return a new certificate for an authority. Its name and key stay, so all that it has issued stays valid."""
    authority, key = require_authority(ca)
    return _self_signed(authority.subject, key, max(now + timedelta(days=CA_DAYS), authority.not_valid_after_utc))


def require_authority(ca: Pair) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Parse an authority's certificate and key. Raises ValueError if they do not belong together."""
    authority, key = x509.load_pem_x509_certificate(ca.certificate), _private_key(ca.key)
    if key.public_key() != authority.public_key():
        raise ValueError(_WRONG_KEY)
    return authority, key


def issue(ca: Pair, who: Identity, now: datetime, days: int = DAYS, hostnames: Sequence[str] = ()) -> Pair:
    """Create a key, and issue a certificate for it. Raises ValueError as `certify` does."""
    key = make_key()
    return Pair(certify(ca, who, public_key_of(key), now, now + timedelta(days=days), hostnames), key)


def certify(
    ca: Pair,
    who: Identity,
    public_key: bytes,
    now: datetime,
    end: datetime | None = None,
    hostnames: Sequence[str] = (),
    begin: datetime = BEGIN,
) -> bytes:
    """Issue a certificate for a public key in PEM form. It expires at `end` or after DAYS, or with the authority.

    Raises ValueError if `ca` is not an authority with its matching key, or if a host name or the key is invalid.
    """
    authority, ca_key = require_authority(ca)
    if authority.not_valid_after_utc <= now:
        raise ValueError(f"the authority expired on {authority.not_valid_after_utc:%Y-%m-%d}: make a new one")
    key = None
    with suppress(ValueError, UnsupportedAlgorithm):
        key = load_pem_public_key(public_key)
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("the key to be certified is not an EC P-256 key")
    end = min(end or now + timedelta(days=DAYS), authority.not_valid_after_utc)
    builder = _naming(_builder(_common_name(who.name), authority.subject, key, begin, end), who, hostnames)
    builder = builder.add_extension(_key_usage(ca=False), critical=True)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    builder = builder.add_extension(identifier, critical=False)
    return builder.sign(ca_key, hashes.SHA256()).public_bytes(Encoding.PEM)


def make_self_signed(who: Identity) -> Pair:
    """Create a key, and a certificate that never expires and cannot issue others.

    It names no key usage, because gRPC would then not recognise it as self-signed.
    """
    pem, name = make_key(), _common_name(who.name)
    key = _private_key(pem)
    builder = _naming(_builder(name, name, key.public_key(), BEGIN, NEVER), who, ())
    return Pair(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM), pem)


def certificate_id(pem: str) -> str:
    return hashlib.sha256(pem.encode()).hexdigest()


def challenge(nonce: bytes, address: str) -> bytes:
    """Return what a load balancer signs for the agent at this address. It cannot be mistaken for an introduction."""
    return f"challenge of {address}: ".encode() + nonce


def signer(key: bytes) -> Callable[[bytes], bytes]:
    """Return a function that signs messages with a private key in PEM form."""
    return partial(_private_key(key).sign, signature_algorithm=ec.ECDSA(hashes.SHA256()))


def signer_of(certificates: bytes, signature: bytes, message: bytes) -> Identity:
    """Return the holder of the first certificate, which is no authority and has signed a message. Raises ValueError."""
    try:
        first = x509.load_pem_x509_certificates(certificates)[0]
        key, constraints = first.public_key(), first.extensions.get_extension_for_class(x509.BasicConstraints).value
        if constraints.ca or not isinstance(key, ec.EllipticCurvePublicKey):
            raise ValueError("it is not a machine's")
        key.verify(signature, message, ec.ECDSA(hashes.SHA256()))
    except (InvalidSignature, *CERTIFICATE_ERRORS) as error:
        raise ValueError(f"its certificate is unusable: {str(error) or 'the signature is wrong'}") from error
    return identity(first.public_bytes(Encoding.DER))


def recertify(ca: Pair, certificate: x509.Certificate, now: datetime, begin: datetime = BEGIN) -> bytes:
    """Issue a certificate with the same holder, host names and key as an earlier one. Raises ValueError."""
    who = identity(certificate.public_bytes(Encoding.DER))
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    hostnames = [name for name in names.get_values_for_type(x509.DNSName) if name != "localhost"]
    key = certificate.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    end = max(now + timedelta(days=DAYS), certificate.not_valid_after_utc)
    return certify(ca, who, key, now, end, hostnames, begin)


def write(directory: Path, stem: str, pair: Pair) -> tuple[Path, Path]:
    """Write STEM.crt and STEM.key (readable by its owner only). Each is replaced atomically. Raises OSError."""
    certificate, key = directory / f"{stem}.crt", directory / f"{stem}.key"
    write_durably(key, pair.key)
    write_durably(certificate, pair.certificate, 0o644)
    return certificate, key


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, begin: datetime, end: datetime
) -> x509.CertificateBuilder:
    """Start a certificate with the fields that authorities and leaf certificates have in common."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _naming(builder: x509.CertificateBuilder, who: Identity, hostnames: Sequence[str]) -> x509.CertificateBuilder:
    """Add the names and the purposes of a machine's or a person's certificate."""
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(who.uri)]
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if who.role is Role.LOAD_BALANCER:
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        names += [x509.IPAddress(ipaddress.IPv4Address(address)) for address in (who.name, "127.0.0.1")]
        names += [x509.DNSName(hostname) for hostname in ("localhost", *hostnames)]
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    return builder.add_extension(x509.SubjectAlternativeName(names), critical=False)


def _key_usage(ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )


def _private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    key = load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError(_WRONG_KEY)
    return key


def _self_signed(name: x509.Name, key: ec.EllipticCurvePrivateKey, end: datetime) -> bytes:
    builder = _builder(name, name, key.public_key(), BEGIN, end)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(ca=True), critical=True)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
