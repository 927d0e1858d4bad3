"""Provides mutual TLS 1.3 between gale's programs: the credentials of a program, and its TLS contexts.

Only certificates issued by the configured `ca`, or passed to `trust`, are accepted. Replaced files are picked up
without a restart.

Many modules need this one, so whatever needs the large cryptography library is in certificate_files.py.
"""

import asyncio
import math
import ssl
import threading
import time
from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from gale.config.reading import TlsFiles
from gale.errors import HostError
from gale.net.identities import Identity, Role
from gale.net.released_texts import REVOKED

if TYPE_CHECKING:
    from gale.net.certificate_files import LoadedCredentials

log = structlog.get_logger()

RELOAD_INTERVAL_S = 1.0
RETRY_INTERVALS = 5  # Files that were rejected are tried again after this many intervals.
EXPIRES_SOON = timedelta(days=30)
REMIND_S = 86_400.0


def identity(der: bytes) -> Identity:
    """Return the holder that a certificate names. Raises ValueError if it is not one of gale's."""
    from gale.net.certificate_files import holder

    return holder(der)


class Credentials:
    """Credentials are this program's certificate and key, and the authority that it trusts.

    Creating them raises HostError if the files cannot be used. Afterwards the files are checked for replacements at
    most once a second. If the new ones cannot be used, the previous ones stay in force, and the new ones are tried
    again, because the clock may have been wrong. The class is thread-safe, because gRPC calls it from its own threads.
    """

    optional = False
    """This is true if callers without TLS are admitted too (`tls.optional`)."""

    def __init__(self, ca: Path, cert: Path, key: Path, reload_interval_s: float = RELOAD_INTERVAL_S) -> None:
        # These are the addresses of the load balancers that have no TLS until they are upgraded (known_peers.py).
        self.peers_without_tls: set[str] = set()
        self._also_trusted = b""
        self._unlisted: Collection[str] = ()
        # This returns why a certificate does not count from an address. The cluster's records decide that.
        self.judge: Callable[[Identity, str], str] = lambda who, address: ""
        # These calls are running, for these callers at these addresses. Letting a timeout expire ends its call.
        self.open_calls: dict[asyncio.Timeout, tuple[Identity, str]] = {}
        self._paths = (ca, cert, key)
        self._reload_interval_s = reload_interval_s
        self._lock = threading.Lock()
        self._seen = _file_signatures(self._paths)
        self._loaded = self._load()
        self._polled_s = time.monotonic()
        self._rejection, self._retry_s = "", math.inf
        self._warned_s = -math.inf
        self._warn_of_expiry()

    @property
    def who(self) -> Identity:
        return self._loaded.who

    @property
    def valid_until(self) -> datetime:
        return self._current().valid_until

    def why_revoked(self, who: Identity | None, address: str = "") -> str:
        """Return why a peer with a valid certificate must be refused all the same, or an empty string."""
        if who and who.role is Role.LOAD_BALANCER and who.name in self._unlisted:
            return f"{who} was removed from the cluster, and {REVOKED}"
        return self.judge(who, address) if who else ""

    def trust(self, certificates: bytes, unlisted: Collection[str]) -> None:
        """Accept these certificates too from now on. Load balancers at `unlisted` addresses count as removed."""
        with self._lock:
            self._also_trusted, self._unlisted = certificates, unlisted
            self._reload()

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

    def _current(self) -> "LoadedCredentials":
        """Return the loaded files, after reloading them if they have changed."""
        with self._lock:
            now_s = time.monotonic()
            if now_s - self._polled_s >= self._reload_interval_s:
                self._polled_s = now_s
                signatures = _file_signatures(self._paths)
                if signatures != self._seen or now_s >= self._retry_s:
                    self._seen = signatures
                    if self._reload():
                        end = f"{self._loaded.valid_until:%Y-%m-%d}"
                        log.info("certificate renewed", certificate=str(self.who), valid_until=end)
                self._warn_of_expiry()
            return self._loaded

    def _reload(self) -> bool:
        """Load the files again, and return whether they can be used."""
        try:
            new = self._load()
            if new.who != self.who:
                raise HostError(
                    f"{self._paths[1]}: names {new.who}, but this is {self.who}: changing the identity needs a restart"
                )
        except Exception as error:  # No content of the files may stop the program.
            if str(error) != self._rejection:
                log.error("the new certificate is not used, the last good one is", reason=str(error))
            self._rejection, self._retry_s = str(error), self._polled_s + RETRY_INTERVALS * self._reload_interval_s
            return False
        self._loaded, self._rejection, self._retry_s = new, "", math.inf
        return True

    def _load(self) -> "LoadedCredentials":
        from gale.net.certificate_files import load

        return load(self._paths, self._also_trusted)

    def _warn_of_expiry(self) -> None:
        """Warn once a day when the certificate expires soon, or has expired."""
        end, now_s = self._loaded.valid_until, time.monotonic()
        if end - datetime.now(UTC) < EXPIRES_SOON and now_s - self._warned_s >= REMIND_S:
            self._warned_s = now_s
            log.warning(
                "certificate expires: renew it", file=str(self._loaded.ends_first), valid_until=f"{end:%Y-%m-%d}"
            )


def credentials(
    files: TlsFiles | None, role: Role, names: Collection[str], optional: bool = False, if_misnamed: str = ""
) -> Credentials | None:
    """Load the credentials of a configuration's [tls] table, or return None if there is no such table.

    Raises HostError if they cannot be used, or if they were issued for another role or name. `if_misnamed` is the
    remedy for the latter, where a new certificate would not help.
    """
    if files is None:
        return None
    try:
        own = Credentials(files.ca, files.cert, files.key)
    except HostError as error:
        if error.remedy and files.remedy:
            raise HostError(error.summary, remedy=files.remedy) from error
        raise
    if own.who.role is not role or own.who.name not in names:
        expected = " or ".join(f"{role} {name}" for name in names)
        issue = f"gale-ctl tls issue {'node' if role is Role.NODE else 'lb'} NAME makes one"
        remedy = if_misnamed or (files.remedy if role is Role.NODE else "") or issue
        raise HostError(f"{files.cert}: is for {own.who}, and this is {expected}", remedy=remedy)
    own.optional = optional
    return own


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
