"""Opens the gRPC ports with their access rules, and warns while access is wider than it should be."""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from gale.config import LbConfig
from gale.core.conditions import Condition, Severity
from gale.core.text.listing import join_some
from gale.lb.loop.feature import Feature
from gale.net.rate_limit import Limits
from gale.net.tls import Credentials
from gale.rpc.auth import WithoutCertificate
from gale.rpc.local_users import LocalUsers
from gale.rpc.relay import LOOPBACK, Relay
from gale.rpc.server import GrpcServer, listen, listen_with_optional_tls
from gale.runtime.log import Refusals

if TYPE_CHECKING:
    from gale.net.known_peers import KnownPeers

NAMED_MAX = 10  # A warning names at most this many addresses.

TLS_OPTIONAL = Condition("optional TLS", severity=Severity.WARNING)
NOT_UPGRADED = Condition("peers without TLS", severity=Severity.WARNING)


class Access(Feature):
    """Access decides which gRPC ports use TLS, and who may call them without it.

    `config` returns the configuration as it was last loaded. `credentials` has the files of [tls].
    """

    name = "access"

    def __init__(
        self, config: Callable[[], LbConfig], credentials: Credentials | None, known: "KnownPeers | None"
    ) -> None:
        super().__init__()
        self._config = config
        self._credentials = credentials
        self._known = known
        self._relays: list[Relay] = []

    async def listen(
        self, addresses: Iterable[str], limits: Limits, refusals: Refusals, for_peers: bool = False
    ) -> list[GrpcServer]:
        """Return a server for each "IP:PORT", bound but not started. Raises HostError.

        With `for_peers`, the other load balancers can call it with TLS even if there is no [tls].
        """
        servers = []
        for address in addresses:
            credentials, without_tls = self._credentials, set[str]()
            if for_peers and self._known and not address.startswith(f"{LOOPBACK}:"):
                credentials, without_tls = self._known.credentials, self._known.credentials.peers_without_tls
            plain = WithoutCertificate(address, LocalUsers(self._trusts_local_users), without_tls)
            if credentials and (credentials.optional or not self._credentials):
                relay = Relay(address, limits, refusals)
                self._relays.append(relay)
                servers.append(await listen_with_optional_tls(relay, limits, credentials, refusals, plain))
            else:
                servers.append(await listen([address], limits, credentials, refusals, plain))
        return servers

    def close_relays(self) -> None:
        for relay in self._relays:
            relay.close()

    def _trusts_local_users(self) -> bool:
        return self._config().file.api.trust_local_users

    def conditions(self) -> Iterator[Condition]:
        if self._known:
            yield from self._known.conditions()
            if older := sorted(self._known.credentials.peers_without_tls):
                yield NOT_UPGRADED.because(
                    f"anybody on {join_some(older, NAMED_MAX)} can still change the cluster", "upgrade gale there"
                )
        if self._credentials and self._credentials.optional:
            without_tls = sorted(set[str]().union(*(relay.without_tls for relay in self._relays)))
            named = join_some(without_tls, NAMED_MAX) if without_tls else "nobody"
            yield TLS_OPTIONAL.because(
                "tls.optional admits callers without a certificate",
                f"remove it and restart when all machines use TLS; connected without TLS: {named}",
            )
