"""Runs gale-node, which reports this machine as a node to every load balancer until it is stopped.

It runs one session with each load balancer (session.py). Before it stops, it drains the node (drain.py).
"""

import asyncio
import itertools
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime
from functools import cache

import structlog

import gale
from gale.config import NodeConfig
from gale.config.reload import reload_node, reread
from gale.core.text.host_port import split_host_port
from gale.errors import HostError
from gale.net.agent_keys import load_secret
from gale.net.identities import Role
from gale.net.prober import Prober
from gale.net.renewal import NOT_RENEWED, keep_renewed
from gale.net.tls import Credentials, credentials
from gale.node.drain import first_of, wait_until_drained
from gale.node.known_load_balancers import KnownLoadBalancers
from gale.node.load_balancers import LoadBalancerList, state_directory
from gale.node.prepare.preparer import PreparationLoop, Preparer
from gale.node.prepare.undo_log import UndoFile
from gale.node.renewal import renew_if_due
from gale.node.session import GOODBYE_S, LoadBalancerSession
from gale.node.sockets import SocketReporter
from gale.node.status_line import status_line
from gale.node.weight_command import WeightCommand
from gale.node.wireguard import NodeWireGuard
from gale.rpc.client import Server
from gale.runtime.conditions import ConditionTracker
from gale.runtime.hangup import on_hangup
from gale.runtime.log import Refusals
from gale.runtime.systemd import ServiceManager
from gale.web.node_metrics import LoadBalancerChecks, NodeMetricsInput, NodeSite
from gale.web.server import create_listeners, resolve_web_addresses, start_listeners

log = structlog.get_logger()

CONTACT_CHECK_S = 3.0  # The load balancers count as silent if none answers at two such checks in a row.


class NodeAgent:
    """A NodeAgent is one gale-node process. `run` calls its steps in order."""

    def __init__(self, config: NodeConfig, read_config: Callable[[], NodeConfig], service_manager: ServiceManager):
        self._config = config
        self._read_config = read_config  # It reads the configuration file again on SIGHUP.
        self._service_manager = service_manager
        self._leaving = asyncio.Event()  # Once this is set, the node drains and wants no new flows.
        self._stop = asyncio.Event()  # Once this is set, the sessions say goodbye and end.
        self._restart = asyncio.Event()
        self._cleanup = ExitStack()
        self._load_balancers = LoadBalancerList(config.load_balancers, state_directory())
        self._weight: int | None = None
        self._secret = cache(lambda: load_secret(state_directory()))
        self._known = KnownLoadBalancers()
        self._sockets = SocketReporter(self._leaving)
        self._conditions = ConditionTracker()

    async def run(self, obstacles: Sequence[str] = ()) -> None:
        """Send checks until SIGTERM or SIGINT arrives, then drain and say goodbye.

        SIGUSR1 announces a restart. The agent then exits at once, so that the node stays in service.

        The `obstacles` are only logged, because a route or an address may still appear. Raises HostError if the
        certificate or an address cannot be used.
        """
        with self._cleanup:
            self.handle_signals()
            self.open_wireguard()
            self.bind_ports()
            self.start()
            for obstacle in obstacles:
                log.warning("gale-node may not work on this machine", reason=obstacle)
            await self.work_until_stopped()
            if not self._restart.is_set():
                await self.drain()
                await self.say_goodbye()

    def handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop_or_hurry)
        loop.add_signal_handler(signal.SIGUSR1, self._restart.set)
        on_hangup(loop, self._reload_config)

    def open_wireguard(self) -> None:
        """Create the WireGuard interface to the load balancers, if this node has joined by invitation.

        The interface stays when gale-node stops, because connections may still be open.
        """
        self._wireguard = NodeWireGuard(self._config.wireguard) if self._config.wireguard else None
        if self._wireguard:
            self._cleanup.enter_context(self._wireguard.tunnel.locked())
            self._wireguard.open()

    def bind_ports(self) -> None:
        """Load the certificate and bind the HTTP port, so that errors in either are reported before anything starts."""
        config = self._config
        self._credentials = credentials(config.tls, Role.NODE, [config.name])
        private = ""
        if config.web_address == "private":
            private = config.address or local_address((*self._load_balancers.listed, *self._load_balancers.fallbacks))
        self._refusals = Refusals("web connection refused")
        self._web_listeners = list(
            create_listeners(resolve_web_addresses(config.web_address, private), config.web_port, self._refusals, None)
        )
        for listener in self._web_listeners:
            self._cleanup.callback(listener.close)

    def start(self) -> None:
        """Start the probes of the service, and a session with each load balancer."""
        config = self._config
        log.info(
            "gale-node is up",
            version=gale.__version__,
            node=config.name,
            load_balancers=",".join(self._load_balancers.addresses),
        )
        self._prober = Prober(config.probe, config.probe_interval_s, config.probe_timeout_s)
        address6 = self._wireguard.address6 if self._wireguard else config.address6
        self._preparation = PreparationLoop(Preparer(UndoFile(), len(self._load_balancers.addresses), address6))
        self._sessions: list[LoadBalancerSession] = []
        self._session_tasks: dict[LoadBalancerSession, asyncio.Task[None]] = {}
        self._update_sessions()
        if self._wireguard:
            self._wireguard.answering = lambda: [session.server for session in self._sessions if session.phase]
        self._weight_command = WeightCommand(config.weight_command, config.weight, self._set_weight)
        self._background = [
            asyncio.create_task(self._prober.run()),
            asyncio.create_task(self._weight_command.run()),
            asyncio.create_task(self._preparation.keep()),
            asyncio.create_task(self._watch_contact()),
            asyncio.create_task(self._sockets.run()),
            asyncio.create_task(keep_renewed(self._renew_if_due, self._conditions)),
            *([asyncio.create_task(self._wireguard.keep())] if self._wireguard else []),
        ]
        site = NodeSite(
            lambda: snapshot(self._sessions, self._prober, self._preparation, self._refusals, self._credentials)
        )
        start_listeners(self._web_listeners, site.answer, config.web_names)

    def _update_sessions(self) -> None:
        """Start a session with each new load balancer, and end those with removed ones."""
        addresses = self._load_balancers.addresses
        self._load_balancers.changed.clear()
        for session in [session for session in self._sessions if session.server not in addresses]:
            self._sessions.remove(session)
            self._session_tasks.pop(session).cancel()
        self._preparation.set_load_balancers(addresses)
        for address in addresses:
            if all(session.server != address for session in self._sessions):
                session = LoadBalancerSession(
                    self._config,
                    Server(address, self._credentials, source=self._config.address),
                    self._prober,
                    self._preparation,
                    self._leaving,
                    self._stop,
                    self._wireguard,
                    self._load_balancers,
                    self._sockets,
                    self._secret,
                    self._known,
                )
                session.weight = self._weight
                self._sessions.append(session)
                self._session_tasks[session] = asyncio.create_task(session.run())

    async def _watch_contact(self) -> None:
        """Fall back to node.toml while the cluster is silent, and say what to do if nobody answers after the start."""
        silent_checks, known = 0, self._load_balancers
        for check in itertools.count(1):
            await asyncio.sleep(CONTACT_CHECK_S)
            answering = {session.server for session in self._sessions if session.phase and session.has_list}
            silent_checks = silent_checks + 1 if answering.isdisjoint(known.listed) else 0
            known.fall_back(silent_checks >= 2)
            if check == 3 and not any(session.counted.answers for session in self._sessions):
                log.warning(
                    "no load balancer has answered since the start, and gale-node keeps trying",
                    remedy="list your own load balancers in load_balancer.addresses, each with [private_interface] in"
                    " its lb.toml, or join a cluster with gale-ctl node join LOAD_BALANCER --token TOKEN",
                )

    async def work_until_stopped(self) -> None:
        """Follow the list of load balancers until the first signal to stop."""
        leaving = asyncio.create_task(first_of(self._leaving, self._restart))
        reporting = asyncio.create_task(self._service_manager.report(loop_turned, self._status_line))
        while True:
            changed = asyncio.create_task(self._load_balancers.changed.wait())
            tasks = [changed, leaving, reporting, *self._background, *self._session_tasks.values()]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            changed.cancel()
            for task in done:
                task.result()  # This raises the error of a task that has failed.
            if done != {changed}:
                break
            self._update_sessions()
        reporting.cancel()

    async def drain(self) -> None:
        """Wait until the node's flows have ended, or the time limit has passed."""
        timeout_s = self._config.drain_timeout_s
        self._service_manager.stopping("draining", timeout_s + 2 * GOODBYE_S)
        await wait_until_drained(
            self._sessions,
            self._stop,
            timeout_s,
            lambda status: self._service_manager.notify(f"STATUS={status}"),
            lambda: self._sockets.open,
        )

    async def say_goodbye(self) -> None:
        """End the sessions, and then restore this machine's settings unless connections still need them."""
        self._stop.set()
        _, late = await asyncio.wait(self._session_tasks.values(), timeout=GOODBYE_S)
        for task in (*late, *self._background):
            task.cancel()
        if self._sockets.open:
            log.warning("this machine stays prepared for its open connections of l2 and l3", remedy="gale-node --undo")
        else:
            await self._preparation.undo()
        if any(session.goodbye_taken for session in self._sessions):
            log.info("gale-node stops, the load balancers know")
        else:
            log.warning("gale-node stops, and no load balancer has committed its goodbye: they will miss its checks")

    async def _renew_if_due(self, now: datetime) -> None:
        tls = self._config.tls
        if tls and tls.renew and self._credentials:
            await renew_if_due(tls, self._credentials, [session.server for session in self._sessions], now)

    def _status_line(self) -> str:
        parts = status_line(self._config.name, self._sessions), self._conditions.text_of(NOT_RENEWED)
        return "; ".join(filter(None, parts))

    def _stop_or_hurry(self) -> None:
        """Handle a signal to stop. The first one starts the drain, and the second one cuts it short."""
        if self._leaving.is_set() or not self._config.drain_timeout_s:
            self._stop.set()
        self._leaving.set()

    def _set_weight(self, weight: int | None) -> None:
        """Send this weight with the next checks. None stands for the configured weight."""
        self._weight = weight
        for session in self._sessions:
            session.weight = weight

    def _reload_config(self) -> None:
        """Read the configuration file again, and pass what has changed on to the running parts."""
        self._known.forget()
        running = self._config
        loaded = self._credentials

        def read() -> NodeConfig:
            """Read the file. Load a changed [tls] section too, so that a bad certificate rejects the whole reload."""
            nonlocal loaded
            new = self._read_config()
            if new.tls != running.tls:
                loaded = credentials(new.tls, Role.NODE, [new.name])
            return new

        self._config = config = reread(running, read, reload_node, self._service_manager)
        if config is not running:
            self._credentials = loaded
            self._prober.set_probe(config.probe, config.probe_interval_s, config.probe_timeout_s)
            self._weight_command.use(config.weight_command, config.weight)
            for session in self._sessions:
                session.use_credentials(loaded)
                session.reload(config)


def undo() -> bool:
    """Revert the changes that a killed gale-node has left, and return whether none remains. Raises HostError."""
    return Preparer(UndoFile()).undo()


async def loop_turned() -> None:
    """Prove to the watchdog that the event loop runs. That is enough, as all tasks only wait for other programs."""


def snapshot(
    sessions: Sequence[LoadBalancerSession],
    prober: Prober,
    preparation: PreparationLoop,
    refusals: Refusals,
    own: Credentials | None,
) -> NodeMetricsInput:
    """Collect the node's status for /metrics and /readyz."""
    load_balancers = [
        LoadBalancerChecks(
            address=session.server,
            checks=session.counted,
            phase=session.phase,
            reason=session.reason,
            preparation_error=preparation.reason(session.server),
        )
        for session in sessions
    ]
    return NodeMetricsInput(
        gale.__version__,
        load_balancers,
        healthy=prober.serving,
        probes=prober.counted,
        changes=preparation.changes,
        tunnel=preparation.counted(),
        refused=refusals.count,
        certificate_ends_s=own.valid_until.timestamp() if own else None,
    )


def local_address(load_balancers: Sequence[str]) -> str:
    """Return this machine's source address towards the first load balancer that it has a route to. Raises HostError."""
    for address in load_balancers:
        with socket.socket(type=socket.SOCK_DGRAM) as probe, suppress(OSError):
            probe.connect(split_host_port(address))  # This sends nothing. The kernel only looks up the route.
            return str(probe.getsockname()[0])
    raise HostError(f'web.address: "private": there is no route to {" or ".join(load_balancers)}: name an address')
