"""Monitors this machine while gale-lb runs, and keeps the hairpin informed of the servers on it."""

from collections.abc import Iterable
from dataclasses import replace
from itertools import islice

from gale.core.conditions import Condition, Severity
from gale.core.state.cluster_state import ClusterState, Phase
from gale.core.text.host_port import host_of
from gale.core.text.listing import join_some
from gale.dataplane.hairpin.hairpin import Endpoint
from gale.dataplane.hairpin.local_networks import CONTAINER_INTERFACES_MAX
from gale.dataplane.manager import DataplaneManager
from gale.dataplane.settings import DataplaneSettings
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.machine.findings import cautions, describe_container, describe_detour, routes_to
from gale.lb.machine.local_servers import ContainerAddresses, is_within, loopback_only_warnings, nodes_at, servers_of
from gale.lb.machine.published_ports import PublishedPorts
from gale.linux.netlink import dumps
from gale.linux.netlink.events import Freshness

POLL_MS = 1_000
PUBLISHED_PORTS_MS = 3_000
FORMER_SERVERS_MAX = 4_096
NODES_SAMPLED = 32
_SCOPE_HOST = 254  # linux/rtnetlink.h

WRONG_PRIVATE_INTERFACE = Condition("machine", blocks_readiness=True)
NO_HAIRPIN = Condition("machine")
CONTAINERS = Condition("containers")
CONTAINER_ADDRESS = Condition("container address", severity=Severity.NOTICE)
SERVER_ON_LOOPBACK = Condition("server on loopback", severity=Severity.NOTICE)
CAUTION = Condition("caution", severity=Severity.NOTICE)


class MachineMonitor(Feature):
    """The MachineMonitor reports what keeps services from working on this machine.

    It logs cautions whenever the services change. It makes the load balancer unready if `net_interface_private` must be
    set, or if traffic needs a hairpin that is missing.
    """

    name = "machine"

    def __init__(self, lb: LocalLoadBalancer, dataplane: DataplaneManager) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._dataplane = dataplane
        self._replies_at_start = self._forwarded_replies()
        self._started_ms = lb.clock.monotonic_ms()
        self.add_job(self._inspect_host, POLL_MS)
        self._published_ports = PublishedPorts()
        self.add_job(self._probe_published_ports, PUBLISHED_PORTS_MS)
        self._freshness = Freshness(only_interfaces=True)
        self._own = _own_addresses()
        shared = lb.me.shared
        self._servers: set[Endpoint] = servers_of(
            nodes_at(self._own, ClusterState(), shared), shared, dataplane.settings
        )
        self._container_addresses = ContainerAddresses()
        self._written_for: tuple[object, ...] = ()
        self._former_servers = dict.fromkeys(dataplane.inspection.hairpin.stored_servers())  # The newest comes last.
        # Warn now, because the programs may take over the port of the operator's session.
        self._report_cautions(dataplane.settings)

    def step(self, state: ClusterState) -> None:
        self._update_hairpin(state)
        self._report_hairpin()
        self._report_containers()

    def close(self) -> None:
        super().close()
        self._freshness.close()

    def _inspect_host(self) -> None:
        """Read the machine's addresses and sockets again, and look for a wrong private interface."""
        if self._freshness.has_expired:
            with self._freshness.renewing():
                self._own = _own_addresses()
        self._report_lines(SERVER_ON_LOOPBACK, loopback_only_warnings(self._on_host()))
        if self._dataplane.settings is not self._settings:
            self._report_cautions(self._dataplane.settings)
        # A wrong private interface becomes a problem only when the nodes have had time to pass their first checks.
        is_overdue = self._clock.monotonic_ms() - self._started_ms >= 2 * self._lb.policy().checks_timeout_ms
        finding = WRONG_PRIVATE_INTERFACE.because(self._find_wrong_interface(self._state), subject="private interface")
        self._conditions.report(replace(finding, severity=Severity.PROBLEM if is_overdue else Severity.STATE))

    async def _probe_published_ports(self) -> None:
        programs = self._dataplane.inspection
        servers = {server for server in self._on_host() if server[0] not in programs.hairpin.shared}
        is_served = servers and programs.attachment and not programs.hairpin.error and not programs.hairpin.alias_error
        line = await self._published_ports.probe(servers if is_served else (), self._dataplane.settings)
        self._conditions.report(CONTAINERS.because(line, subject="firewall"))

    def _on_host(self) -> set[Endpoint]:
        """Return the servers at this machine's own addresses, without those at the addresses of containers."""
        return {server for server in self._servers if server[0] in self._own}

    def check_source(self, address: str, source: str) -> str:
        """Return the source address for checking a node.

        If a local server shares its port with a listener, a check from the machine's own address would look like a
        client's packet. Such a check is sent from the loopback address.
        """
        if address in self._dataplane.inspection.hairpin.shared:
            return "::1" if ":" in address else "127.0.0.1"
        return source

    def _report_hairpin(self) -> None:
        """Report a missing hairpin. It blocks readiness only if some traffic would have to pass through it."""
        error, settings = self._dataplane.inspection.hairpin.error, self._dataplane.settings
        if not error:
            self._conditions.clear(NO_HAIRPIN, "hairpin")
            return
        message = (
            "the veth pair for local traffic is missing, so l4 serves only clients on"
            f" {settings.public_interface} and nodes on other machines"
        )
        condition = NO_HAIRPIN.because(message, error, subject="hairpin")
        self._conditions.report(replace(condition, blocks_readiness=bool(self._servers or settings.more_public)))

    def _report_containers(self) -> None:
        hairpin = self._dataplane.inspection.hairpin
        beyond = f"{hairpin.local.left_out} of their interfaces are beyond the limit of {CONTAINER_INTERFACES_MAX}"
        unserved = beyond if hairpin.local.left_out else min(hairpin.unserved.values(), default="")
        for subject, consequence, reason in (
            ("clients", "some containers on this machine cannot reach services", unserved),
            ("servers", "published ports of this machine cannot be members", hairpin.alias_error),
            ("transit", "routed clients cannot reach floating addresses", self._dataplane.inspection.transit_error),
        ):
            self._conditions.report(CONTAINERS.because(reason and f"{consequence}: {reason}", subject=subject))

    def _update_hairpin(self, state: ClusterState) -> None:
        """Give the hairpin the current and former local servers, and the addresses of the other load balancers."""
        shared, settings = state.in_force(self._lb.me.shared), self._dataplane.settings
        others = {host_of(member) for member in (*state.members, *self._lb.me.members)} - self._own
        hairpin, machines = self._dataplane.inspection.hairpin, self._own | others
        known = [state.nodes[name] for address in machines for name in state.addresses.get(address, ())]
        contained = self._container_addresses.of(state, shared, hairpin.local.networks) - self._own
        known += [state.nodes[name] for address in contained for name in state.addresses.get(address, ())]
        inputs = hairpin, shared, settings, machines, contained, {(node.info, node.phase.forwards) for node in known}
        if inputs == self._written_for:
            # Keep the new objects, because identical objects compare faster than equal ones.
            self._written_for = inputs
            return
        servers = servers_of(nodes_at(self._own | contained, state, shared), shared, settings)
        # The connections of a former member either run to their end or are reset. Both need the path to its server.
        former = [server for server in (*self._former_servers, *self._servers) if server not in servers]
        self._servers, self._former_servers = servers, dict.fromkeys(former[-FORMER_SERVERS_MAX:])
        senders = others | {address for node in nodes_at(others, state, shared) for address in node.addresses}
        senders.update(source for floating in shared.floating for source in floating.source)
        listeners = settings.listeners if servers or self._former_servers else ()
        listening = {(listener.address, listener.port, listener.protocol) for listener in listeners}
        reached = servers | (self._former_servers.keys() - listening)
        in_containers = {
            server for server in reached if server[0] not in self._own and is_within(server[0], hairpin.local.networks)
        }
        shared_addresses = {server[0] for server in servers & listening}
        hairpin.set_servers(reached - in_containers, in_containers, senders, shared_addresses)
        self._written_for = inputs
        line = f"node {join_some(sorted(contained), 1)}: {describe_container(settings)}" if contained and others else ""
        self._conditions.report(CONTAINER_ADDRESS.because(line))

    def _report_cautions(self, settings: DataplaneSettings) -> None:
        self._settings = settings
        self._report_lines(CAUTION, cautions(settings, self._on_host()))

    def _report_lines(self, kind: Condition, lines: Iterable[str]) -> None:
        self._conditions.report_all(kind, (kind.because(line, subject=line) for line in lines))

    def _forwarded_replies(self) -> int:
        """Return how many replies of nodes have been forwarded to clients."""
        return self._dataplane.inspection.verdicts()["returned"]

    def _find_wrong_interface(self, state: ClusterState) -> str:
        """Return a message if replies cannot arrive because the nodes are behind another interface.

        That can happen when only one interface is configured. The message is empty once any reply has been forwarded.
        """
        settings = self._settings
        if (
            settings.private_interface != settings.public_interface
            or self._forwarded_replies() != self._replies_at_start
        ):
            return ""
        shared = state.in_force(self._lb.me.shared)
        if any(service.mode != "l4" for service in shared.services):
            return ""
        routing = (node.info.address for node in state.nodes.values() if node.phase is Phase.ROUTING)
        passed = list(islice(routing, NODES_SAMPLED))
        listed = [node.address for node in shared.nodes[:NODES_SAMPLED] if node.address]
        next_hops = list(routes_to(passed or listed, settings).values())
        local = self._dataplane.inspection.hairpin.local
        if not next_hops or any(
            not next_hop.other_interface
            or local.receives_replies(next_hop.other_interface)
            or (passed and next_hop.can_receive_replies(settings))
            for next_hop in next_hops
        ):
            return ""
        return f"no node answers: they are {describe_detour(next_hops[0], settings)}"


def _own_addresses() -> set[str]:
    """Return this machine's addresses, without loopback and floating addresses."""
    return {assigned.address for assigned in dumps.addresses() if assigned.scope != _SCOPE_HOST}
