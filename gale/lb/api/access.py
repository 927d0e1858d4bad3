"""Opens the gRPC ports with their access rules, and warns while access is wider than it should be."""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from gale.config import LbConfig
from gale.core.conditions import Condition, Severity
from gale.core.text.listing import join_some
from gale.errors import HostError
from gale.lb.loop.feature import Feature
from gale.net.rate_limit import Limits
from gale.net.tls import Credentials
from gale.rpc.auth import WithoutCertificate
from gale.rpc.local_users import LocalUsers
from gale.rpc.relay import Relay
from gale.rpc.server import GrpcServer, listen, listen_with_optional_tls
from gale.runtime.files import make_directory, write_durably
from gale.runtime.log import Refusals

INSTALLATION = "installation"
"""This file in the state directory records whether a release before 0.5.0 has written that directory."""
NEW, UPGRADED = b"1 new\n", b"1 upgraded\n"  # The content is the format's version, followed by the result.
PREVIOUS_RELEASE_FILES = ("journal", "meta", "snapshot")
NAMED_MAX = 10  # A warning names at most this many addresses.

OPEN_TO_LOCAL_USERS = Condition(
    "open to local users",
    "every local user can change services and read secrets, as before the upgrade",
    "set trust_local_users = false under [api] in lb.toml and reload, or set it to true to keep this",
    severity=Severity.WARNING,
)
TLS_OPTIONAL = Condition("optional TLS", severity=Severity.WARNING)


def is_upgraded(directory: Path) -> bool:
    """Return whether a release before 0.5.0 has written this state directory, and record the answer for later starts.

    Call it before the Raft log is opened. A record that is damaged counts as a new installation. Raises HostError.
    """
    record = directory / INSTALLATION
    try:
        with suppress(FileNotFoundError):
            return record.read_bytes() == UPGRADED
        if any((directory / name).exists() for name in PREVIOUS_RELEASE_FILES):
            with suppress(OSError):  # If the disk is full, the next start finds the same files.
                write_durably(record, UPGRADED, 0o644)
            return True
        make_directory(directory)
        write_durably(record, NEW, 0o644)
    except OSError as error:
        raise HostError(f"{directory}: cannot hold the log: {error.strerror}") from error
    return False


class Access(Feature):
    """Access applies `api.trust_local_users` and `tls.optional` to the gRPC ports.

    `config` returns the configuration as it was last loaded. `upgraded` is the result of `is_upgraded`.
    """

    name = "access"

    def __init__(self, config: Callable[[], LbConfig], credentials: Credentials | None, upgraded: bool) -> None:
        super().__init__()
        self._config = config
        self._credentials = credentials
        self._upgraded = upgraded
        self._relays: list[Relay] = []

    async def listen(
        self, addresses: Iterable[str], limits: Limits, refusals: Refusals, operators: Collection[str] | None = None
    ) -> list[GrpcServer]:
        """Return a server for each "IP:PORT", bound but not started. Raises HostError.

        `operators` has the same meaning as for WithoutCertificate.
        """
        servers = []
        credentials = self._credentials
        for address in addresses:
            plain = WithoutCertificate(address, LocalUsers(self.trusts_local_users), operators)
            if credentials and credentials.optional:
                relay = Relay(address, limits, refusals)
                self._relays.append(relay)
                servers.append(await listen_with_optional_tls(relay, limits, credentials, refusals, plain))
            else:
                servers.append(await listen([address], limits, credentials, refusals, plain))
        return servers

    def close_relays(self) -> None:
        for relay in self._relays:
            relay.close()

    def trusts_local_users(self) -> bool:
        """Return whether every local user may give commands. By default, only an upgraded installation allows that."""
        chosen = self._config().file.api.trust_local_users
        return self._upgraded if chosen is None else chosen

    def conditions(self) -> Iterator[Condition]:
        credentials = self._credentials
        if (
            self._upgraded
            and self._config().file.api.trust_local_users is None
            and (not credentials or credentials.optional)
        ):
            yield OPEN_TO_LOCAL_USERS
        if credentials and credentials.optional:
            without_tls = sorted(credentials.peers_without_tls.union(*(relay.without_tls for relay in self._relays)))
            named = join_some(without_tls, NAMED_MAX) if without_tls else "nobody"
            yield TLS_OPTIONAL.because(
                "tls.optional admits callers without a certificate",
                f"remove it and restart when all machines use TLS; connected without TLS: {named}",
            )
