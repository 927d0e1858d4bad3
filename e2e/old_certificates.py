"""Makes certificates that are due for renewal."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from gale.net.certificate_files import read_certificates
from gale.net.certificates import Pair, certify
from gale.net.tls import identity


def issued_300_days_ago(ca: Pair, certificate: Path) -> bytes:
    """Return an older certificate for the same holder and key as the one in a file."""
    present = read_certificates(certificate)[0]
    key = present.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return certify(ca, identity(present.public_bytes(Encoding.DER)), key, datetime.now(UTC) - timedelta(days=300))
