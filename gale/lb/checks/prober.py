"""Sends single probes to nodes, from the right source address and from a port that no service uses."""

import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from gale.core.config.shared_config import SharedConfig
from gale.core.health.checks.data_paths import OwnSources
from gale.core.health.checks.tally import CheckTarget
from gale.core.health.checks.tracker import HealthTracker
from gale.core.text.host_port import host_of
from gale.dataplane.encoding.packets import ACK
from gale.lb.checks.direct_probe import DirectProbe, NodePath
from gale.lb.checks.syn_probe import ask_for_options
from gale.lb.loop.local import LocalLoadBalancer
from gale.net.probe import Result, probe
from gale.net.source_ports import HIGHEST, SourcePorts

Probe = Callable[[CheckTarget, float], Awaitable[Result]]
"""A Probe sends one probe with a timeout in seconds. The simulator has its own, which uses no sockets."""


class Prober:
    """A Prober sends real probes, for the health checks and for outlier detection.

    `sources` returns this load balancer's current addresses. `source_for` takes the address of a node and the source
    address of the target, and returns the source address to use. `find_path` is `DirectPaths.find`.
    """

    def __init__(
        self,
        lb: LocalLoadBalancer,
        health: HealthTracker,
        sources: Callable[[], OwnSources],
        source_for: Callable[[str, str], str] = lambda _address, source: source,
        find_path: Callable[[int, str, bool], NodePath | None] = lambda *_: None,
    ) -> None:
        self._lb = lb
        self._health = health
        self._sources = sources
        self._source_for = source_for
        self._find_path = find_path
        self._direct = DirectProbe()
        self._source_ports: dict[str, SourcePorts] = {}  # by source address
        self._service_ports = set[int]()
        self._service_ports_from: SharedConfig | None = None

    def close(self) -> None:
        self._direct.close()

    async def probe(self, target: CheckTarget, timeout_s: float) -> Result:
        """Send one probe. It is skipped if this load balancer cannot send it, or could not receive the reply."""
        if target.service_address:
            return await self._probe_service_address(target, timeout_s)
        source = self._source_for(target.address, target.source)
        if not source and ":" in target.address and not (source := self._sources().address6):
            return Result("this load balancer has no IPv6 address on its private interface: give it one", skipped=True)
        if self._lacks_lease(source):
            return Result(skipped=True)
        source_ports = self._source_ports_at(source)
        if target.only_ack:
            with suppress(OSError):
                await ask_for_options(source_ports.address, target.address, target.check.tcp, ACK)
                return Result()
            return Result("no answer within a second")
        result = await probe(target.check, timeout_s, target.address, source_ports, target.proxy_version)
        return Result(skipped=True) if result.problem and self._lacks_lease(source) else result

    def _lacks_lease(self, source: str) -> bool:
        """Return whether this is a floating source that is not served here now."""
        addresses = self._lb.state.shared.floating if source else ()
        return any(source in address.source and address.name not in self._sources().held for address in addresses)

    async def _probe_service_address(self, target: CheckTarget, timeout_s: float) -> Result:
        state, own = self._lb.state, self._sources()
        node = state.node_at(target.address)
        if node is None or node.info.address in map(host_of, state.load_balancers):
            return Result(skipped=True)  # A load balancer's machine does not treat the probe like a client's packet.
        is_out = target in self._health.blocked_paths.at_fault
        if (path := self._find_path(node.number, target.address, is_out)) is None:
            return Result(skipped=True)  # Without a next hop, the packets of clients are not sent there either.
        hop, prefix = path[0], path[1] if target.mode == "l3" else ()
        source = random.choice(prefix) if prefix else own.address6 if ":" in target.address else own.address
        result = await self._direct.ask(target, hop, source, timeout_s)
        if prefix and result.problem:
            return replace(result, problem=f"{result.problem}, in a tunnel from forwarding.tunnel_source")
        return result

    def _source_ports_at(self, source: str) -> SourcePorts:
        """Return the ports to send from at this address. They must not include a port of a service."""
        shared = self._lb.state.in_force(self._lb.me.shared)
        if shared is not self._service_ports_from:
            self._service_ports_from = shared
            ports = {port for service in shared.services for port, _ in service.all_ports() if port <= HIGHEST}
            if ports != self._service_ports:
                self._service_ports = ports
                self._source_ports = {}
        if source not in self._source_ports:
            self._source_ports[source] = SourcePorts(source or self._sources().address, self._service_ports)
        return self._source_ports[source]
