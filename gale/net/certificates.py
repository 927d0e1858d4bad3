"""Creates gale's certificates: its own authority, and the certificates that it issues. Keys are EC P-256.

Only load balancers' certificates are valid for servers, so the certificate of a compromised node cannot pose as one.
"""

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from gale.files import write_durably
from gale.net.tls import Identity, Role

CA_DAYS = 3650
DAYS = 365
# A new certificate is valid from this much earlier, for machines whose clocks are behind.
CLOCK_SKEW = timedelta(minutes=10)


@dataclass(frozen=True, slots=True)
class Pair:
    """A Pair is a certificate and its private key, both in PEM form."""

    certificate: bytes
    key: bytes


def make_ca(now: datetime) -> Pair:
    """Create a self-signed certificate authority that is valid for CA_DAYS."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _common_name("gale ca")
    builder = _builder(name, name, key, now, now + timedelta(days=CA_DAYS))
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(ca=True), critical=True)
    return _pair(builder.sign(key, hashes.SHA256()), key)


def issue(ca: Pair, who: Identity, now: datetime, days: int = DAYS, hostnames: Sequence[str] = ()) -> Pair:
    """Issue a certificate that expires no later than the authority.

    Raises ValueError if `ca` is not an authority with its matching key, or if a host name is invalid.
    """
    authority = x509.load_pem_x509_certificate(ca.certificate)
    ca_key = load_pem_private_key(ca.key, None)
    if not isinstance(ca_key, ec.EllipticCurvePrivateKey) or ca_key.public_key() != authority.public_key():
        raise ValueError("the authority's key is not the key of its certificate")
    if authority.not_valid_after_utc <= now:
        raise ValueError(f"the authority expired on {authority.not_valid_after_utc:%Y-%m-%d}: make a new one")
    key = ec.generate_private_key(ec.SECP256R1())
    end = min(now + timedelta(days=days), authority.not_valid_after_utc)
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(who.uri)]
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if who.role is Role.LOAD_BALANCER:
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        names += [x509.IPAddress(ipaddress.IPv4Address(address)) for address in (who.name, "127.0.0.1")]
        names += [x509.DNSName(hostname) for hostname in ("localhost", *hostnames)]
    builder = _builder(_common_name(who.name), authority.subject, key, now, end)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage(ca=False), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    builder = builder.add_extension(identifier, critical=False)
    return _pair(builder.sign(ca_key, hashes.SHA256()), key)


def write(directory: Path, stem: str, pair: Pair) -> tuple[Path, Path]:
    """Write STEM.crt and STEM.key (readable by its owner only). Each is replaced atomically. Raises OSError."""
    certificate, key = directory / f"{stem}.crt", directory / f"{stem}.key"
    write_durably(key, pair.key)
    write_durably(certificate, pair.certificate, 0o644)
    return certificate, key


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime, end: datetime
) -> x509.CertificateBuilder:
    """Start a certificate with the fields that authorities and leaf certificates have in common."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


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


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Pair:
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Pair(certificate.public_bytes(Encoding.PEM), secret)
