"""Renews a certificate when two thirds of its lifetime have passed, and reports when that fails.

The key stays the same, so a renewal replaces a single file in one step. `Credentials` notices the new file by itself.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509

from gale.core.conditions import Condition
from gale.errors import GaleError, HostError
from gale.net.certificate_files import CERTIFICATE_ERRORS
from gale.runtime.conditions import ConditionTracker
from gale.runtime.files import write_durably

CHECK_S = 5.0
RETRY_S = 30.0
NOT_RENEWED = Condition("certificate")


def is_due(certificate: x509.Certificate, now: datetime, days: int) -> bool:
    """Return whether less than a third of a lifetime of `days` is left, or the certificate is not valid yet.

    Version 0.5 let certificates begin when they were issued, which may have been by a clock that was ahead.
    """
    return now < certificate.not_valid_before_utc or certificate.not_valid_after_utc - now < timedelta(days=days) / 3


def extends(pem: bytes, present: x509.Certificate, now: datetime) -> bool:
    """Return whether a new certificate is better than the present one: it has begun, and it is valid for longer."""
    try:
        new = x509.load_pem_x509_certificate(pem)
    except CERTIFICATE_ERRORS:
        return False
    if new.not_valid_before_utc > now:
        return False
    gain = new.not_valid_after_utc - present.not_valid_after_utc
    return gain >= timedelta(days=0 if now < present.not_valid_before_utc else 1)


def require_replaceable(path: Path) -> None:
    """Raise HostError if this process could not replace a file, so that this is known long before it has to."""
    if not os.access(path.parent, os.W_OK, effective_ids=True):
        raise HostError(f"{path.parent}: cannot be written: give the directory to the user that this program runs as")


def replace_certificate(path: Path, pem: bytes) -> None:
    """Replace a file with certificates, unless it has this content already. Raises HostError."""
    try:
        if path.read_bytes() != pem:
            write_durably(path, pem, 0o644)
    except OSError as error:
        raise HostError(f"{path}: cannot be written: {error.strerror}") from error


async def keep_renewed(renew_if_due: Callable[[datetime], Awaitable[None]], conditions: ConditionTracker) -> None:
    """Call `renew_if_due` with the current time for ever, and report its GaleError as a problem."""
    while True:
        try:
            await renew_if_due(datetime.now(UTC))
        except GaleError as error:
            conditions.report(NOT_RENEWED.because("the certificate cannot be renewed", str(error)))
            await asyncio.sleep(RETRY_S)
        else:
            conditions.clear(NOT_RENEWED)
            await asyncio.sleep(CHECK_S)
