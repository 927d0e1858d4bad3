"""Connects gale-node to one load balancer: it fetches the configuration, and then streams health checks."""

import asyncio
import os
import random
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

import structlog

import gale
from gale.config import NodeConfig
from gale.core.backoff import backoff_s
from gale.core.cluster.membership import MEMBERS_MAX
from gale.core.state.cluster_state import Phase
from gale.core.status.node_counters import CheckCounters
from gale.errors import ErrorKind, NoAnswerError, RemoteError, UnknownCallError
from gale.net.agent_keys import make_proof, source_towards
from gale.net.prober import UNSEEN, Prober
from gale.net.tls import Credentials
from gale.node.drain import POLL_S, first_of
from gale.node.known_load_balancers import KnownLoadBalancers, proved_certificate
from gale.node.load_balancers import LoadBalancerList
from gale.node.prepare.preparer import PreparationLoop
from gale.node.prepare.requirements import LoadBalancerConfig, OfferedService
from gale.node.sockets import SocketReporter
from gale.node.wireguard import NodeWireGuard
from gale.rpc.client import NodeLink, Server, node_link
from gale.rpc.v1 import node_pb2 as pb

log = structlog.get_logger()

CONNECT_S = 2.0
GOODBYE_S = 3.0  # A load balancer gets this long to commit the goodbye.
CHECKS_PER_ANSWER = 3  # A check that repeats the previous one only asks for a reply every third time.
RETRY_MAX_S = 5.0
LOGGED_FAILURES_MAX = 10
NEW_KEY = "a load balancer has a new key, so its settings are ignored: if you have reinstalled it, reload gale-node"
PORT_ADVICE = "The port in load_balancer.addresses must be the node_port of lb.toml, which is 7070 by default"


class LoadBalancerSession:
    """A LoadBalancerSession talks to one load balancer until `stop` is set.

    While `leaving` is set, the checks ask for no new flows.

    GetConfig ──> prepare this machine ──> stream of checks ──> goodbye
        ^                                        │
        └── wait, longer at each attempt <───────┘  the stream ended, or a reply is overdue

    Preparing can take seconds, and a node that is silent for that long loses its connections. So if a stream has only
    ended because settings have changed, a prepared node opens the next one at once, and prepares in the background.
    """

    def __init__(
        self,
        config: NodeConfig,
        server: Server,
        prober: Prober,
        preparation: PreparationLoop,
        leaving: asyncio.Event,
        stop: asyncio.Event,
        keys: NodeWireGuard | None = None,
        load_balancers: LoadBalancerList | None = None,
        sockets: SocketReporter | None = None,
        secret: Callable[[], bytes] = bytes,
        known: KnownLoadBalancers | None = None,
    ) -> None:
        self._known = known or KnownLoadBalancers()
        self._stranger: str | None = None  # An unknown program answers, with this certificate or an empty text.
        self._secret = secret
        self._sockets = sockets
        self._load_balancers = load_balancers
        self._keys = keys
        self._config = config
        self._server = server
        self._prober = prober
        self._preparation = preparation
        self._leaving = leaving
        self._stop = stop
        self._prepared_services = frozenset(config.services)  # An empty set stands for all services.
        self._offered_services = config.services  # The checks name new services only after the preparation.
        self._config_changed = asyncio.Event()
        self._preparing = asyncio.TaskGroup()
        # It holds `phase`, `refusal` and `lacks` of the last reply.
        self._last_status: tuple[str, str, str] | None = None
        self._proxy_ports: dict[str, int] = {}
        self._revision = ""  # This identifies the settings that the load balancer sent last.
        self._has_answered = False  # A load balancer has answered here, so the address and the port are right.
        self._attempt = 0  # This counts the connections that have failed since the last reply.
        self._retry_max_s = RETRY_MAX_S
        self._logged_failures = set[str]()
        self.has_list = False  # The load balancer has sent a list. One that has lost its log sends none.
        self.failure = ""  # This says why the last connection has failed.
        self.weight: int | None = None  # node.weight_command sets this to override the configured weight.
        self.goodbye_taken = False  # It is set once the load balancer has committed the goodbye.
        self.flows: int | None = None  # These flows are left there. It is None while the node may get new ones.
        self.counted = CheckCounters()

    @property
    def server(self) -> str:
        return str(self._server)

    @property
    def reason(self) -> str:
        """Return why this node does not serve this load balancer's clients, or an empty string if it does."""
        # A service that shuts down refuses new connections before it has finished its last requests. A failed probe
        # during a drain is therefore no reason to cut those requests off.
        probe_failure = "" if self._leaving.is_set() else self._prober.reason
        return self._preparation.reason(self.server) or probe_failure

    @property
    def phase(self) -> str:
        """Return the node's phase in the last reply, or an empty string while the load balancer does not reply."""
        return self._last_status[0] if self._last_status and self._attempt == 0 else ""

    @property
    def refusal(self) -> str:
        """Return why the load balancer refuses this node's checks, or an empty string."""
        return self._last_status[1] if self._last_status and self.phase else ""

    def reload(self, config: NodeConfig) -> None:
        """Open a new stream at once, with the new weight and services, and without a goodbye."""
        before = self._prepared_services
        self._prepared_services = frozenset(config.services)
        if not self._preparation.reason(self.server):
            # The machine also stays prepared for the previous services, because their connections continue.
            either_is_all = not before or not self._prepared_services
            self._prepared_services = frozenset() if either_is_all else before | self._prepared_services
        self._config = config
        self._config_changed.set()

    def use_credentials(self, credentials: Credentials | None) -> None:
        """Use this certificate, or none, from the next connection on."""
        self._server = replace(self._server, credentials=credentials)

    async def run(self) -> None:
        """Keep a stream of checks open, and reconnect with an increasing delay when it breaks."""
        async with self._preparing:
            await self._stay_connected()

    async def _stay_connected(self) -> None:
        failure = ""
        while not self._stop.is_set():
            self._config_changed.clear()
            failure = await self._connect(after_failure=bool(failure))
            if self._stop.is_set():
                return
            if self._config_changed.is_set():
                continue
            if failure:
                self.counted.failed += 1
                self._note_failure(failure)
            else:
                log.info("load balancer has ended the stream: connecting again", load_balancer=self.server)
            pause_s = backoff_s(self._attempt, random.random(), most_s=self._retry_max_s)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), pause_s)
            self._attempt += 1

    def _note_failure(self, failure: str) -> None:
        """Log each different reason once during an outage. The first is often just that the connection has broken."""
        self.failure = failure
        if self._attempt == 0:
            self._logged_failures.clear()
        if failure not in self._logged_failures and len(self._logged_failures) < LOGGED_FAILURES_MAX:
            self._logged_failures.add(failure)
            log.warning("load balancer lost, trying again", load_balancer=self.server, reason=failure)

    async def _connect(self, after_failure: bool) -> str:
        """Run one connection from GetConfig to the end of the stream. Return what went wrong, or an empty string."""
        try:
            async with node_link(self._server) as link, AsyncExitStack() as cleanup:
                config = await self._introduce(link)
                self._has_answered, self._revision = True, config.revision
                if self._stranger is not None:
                    await self._send_checks(link, config.interval_ms / 1000, config.checks_timeout_ms / 1000)
                    return ""
                if self._sockets and config.wants_sockets:  # A load balancer that starts waits for this stream.
                    await cleanup.enter_async_context(self._sockets.reporting(link, self._config.name))
                self.has_list = bool(config.load_balancers)
                if self._load_balancers and self._server.credentials:
                    self._load_balancers.learn(
                        self.server, config.cluster, config.roster_version, config.load_balancers
                    )
                # After an interruption the node must be back before the load balancer misses its checks.
                self._retry_max_s = min(RETRY_MAX_S, config.checks_timeout_ms / 2000)
                preparing = self._preparing.create_task(self._prepare(config))
                # A load balancer that has restarted takes the first check to mean that the node is prepared.
                if after_failure or self._preparation.reason(self.server):
                    await preparing
                await self._send_checks(link, config.interval_ms / 1000, config.checks_timeout_ms / 1000)
        except RemoteError as error:
            return self._describe(error)
        except TimeoutError:
            return "its answer is overdue"
        return ""

    async def _introduce(self, link: NodeLink) -> pb.GetConfigResponse:
        """Fetch the configuration. Without TLS, also check the load balancer's key, and prove the agent's own."""
        nonce, self._stranger = b"" if self._server.credentials else os.urandom(16), None
        config = await link.get_config(gale.__version__, CONNECT_S, nonce)
        if nonce:
            address = await source_towards(self.server, self._server.source)
            if secret := self._secret():
                link.proof = make_proof(secret, self._config.name, address)
            certificate = proved_certificate(config, nonce, address)
            if self._known.accepts(self.server, certificate):
                self._known.remember(self.server, certificate, config)
            else:
                self._stranger = certificate
                log.warning(NEW_KEY, load_balancer=self.server)
        return config

    def _describe(self, error: RemoteError) -> str:
        """Return the reason for a failed connection, with the advice that applies to a node."""
        text, tls = str(error), self._config.tls
        if tls and tls.remedy and error.kind in (ErrorKind.CERTIFICATE, ErrorKind.REVOKED):
            text += f"; if the cluster was made anew or the certificate has expired, {tls.remedy}"
        if isinstance(error, UnknownCallError):  # Every version knows the calls of a node.
            text = f"{self.server}: this port does not accept heartbeats"
        # A wrong port can look like a stopped daemon, a firewall or a problem with TLS, depending on what is there.
        if isinstance(error, NoAnswerError | UnknownCallError) and not self._has_answered:
            text += f"{'' if text.endswith('?') else '.'} {PORT_ADVICE}"
        return text

    async def _prepare(self, config: pb.GetConfigResponse) -> None:
        services = self._config.services
        await self._preparation.set_config(self.server, relevant_config(config, self._prepared_services))
        if services == self._config.services:
            self._offered_services = services

    async def _send_checks(self, link: NodeLink, interval_s: float, timeout_s: float) -> None:
        """Run one stream from its first check to its end. Raises TimeoutError when a reply is overdue."""
        replies = link.checks(self._checks(interval_s))
        overdue_s = max(timeout_s + (CHECKS_PER_ANSWER - 1) * interval_s, GOODBYE_S)
        while (reply := await asyncio.wait_for(anext(replies, None), overdue_s)) is not None:
            if self._attempt:
                log.info("load balancer found", load_balancer=self.server, attempts=self._attempt + 1)
                self._attempt = 0
            self.counted.answers += 1
            self.counted.refusals += bool(reply.refusal)
            self._take_reply(reply)

    async def _checks(self, interval_s: float) -> AsyncIterator[pb.Check]:
        """Yield a check at every interval, and at once when something has changed. The last one says goodbye."""
        previous = pb.Check()
        repeats = 0
        if self._prober.reason == UNSEEN:  # After a restart of the agent, that reason would fail a healthy node.
            await first_of(self._prober.changed, self._stop, timeout_s=2 * interval_s)
        while not self._stop.is_set():
            is_recognised = self._stranger is not None and self._known.accepts(self.server, self._stranger)
            if self._config_changed.is_set() or is_recognised:
                return
            changes = self._prober.changed, self._preparation.changed
            reason = self.reason
            check = self._check(pb.CONDITION_NOT_SERVING if reason else pb.CONDITION_SERVING, reason)
            repeats = repeats + 1 if check == previous else 0
            previous = check
            yield with_answer_request(check, repeats)
            if self._leaving.is_set():
                # Each reply says how many flows are left, so checks are sent more often during a drain.
                await first_of(*changes, self._stop, timeout_s=min(interval_s, POLL_S))
            else:
                await first_of(*changes, self._config_changed, self._leaving, self._stop, timeout_s=interval_s)
        yield self._check(pb.CONDITION_GOODBYE)

    def _check(self, condition: pb.Condition.ValueType, reason: str = "") -> pb.Check:
        self.counted.sent += 1
        addresses = self._load_balancers.addresses if self._load_balancers else self._config.load_balancers
        return pb.Check(
            node=self._config.name,
            weight=self.weight or self._config.weight,
            services=self._offered_services,
            reports_to=min(len(addresses), MEMBERS_MAX),
            condition=condition,
            address6=self._preparation.address6,
            reason=reason,
            leaving=self._leaving.is_set() or self._prober.drains,
            next_key=self._keys.offered if self._keys else "",
            backup=self._config.backup,
            revision=self._revision,
            tunnel_sources=self._preparation.tunnel_sources(self.server),
        )

    def _take_reply(self, reply: pb.CheckReply) -> None:
        """Record the node's status, and log it if it has changed."""
        if self._keys and self._stranger is None:
            self._keys.on_check_reply(self.server, reply.accepted_key, reply.renew_key)
        # Only changes are passed on, so a load balancer that lags behind does not overrule the others with each reply.
        proxy_ports = dict.fromkeys(reply.proxy_ports, 2) | dict.fromkeys(reply.proxy_v1_ports, 1)
        if proxy_ports != self._proxy_ports and self._stranger is None:
            self._proxy_ports = proxy_ports
            self._prober.set_proxy_ports(proxy_ports)
        self.flows = reply.flows if reply.HasField("flows") else None
        self.goodbye_taken = self._stop.is_set() and reply.phase in (Phase.LEFT.value, Phase.BANNED.value)
        status = (reply.phase, reply.refusal, reply.lacks)
        if status == self._last_status:
            return
        self._last_status = status
        if reply.refusal:
            log.warning("refused", load_balancer=self.server, reason=reply.refusal, phase=reply.phase)
        else:
            log.info("this node's phase changed", load_balancer=self.server, phase=reply.phase)
        if reply.lacks:
            log.warning("not for every service", load_balancer=self.server, reason=reply.lacks)


def with_answer_request(check: pb.Check, repeats: int) -> pb.Check:
    """Return a copy of the check that asks for a reply if one is due. `repeats` counts the equal checks before it."""
    request = pb.Check(quiet=repeats % CHECKS_PER_ANSWER != 0)
    request.MergeFrom(check)
    return request


def relevant_config(config: pb.GetConfigResponse, services: Collection[str]) -> LoadBalancerConfig:
    """Return the part of a load balancer's configuration that concerns these services, or all if none is named."""
    offered = (
        OfferedService(service.name, tuple(service.addresses), service.mode, 6 if service.tunnel == "ipv6" else 4)
        for service in config.services
        if not services or service.name in services
    )
    return LoadBalancerConfig(tuple(offered), tuple(config.addresses), tuple(config.tunnel_sources))
