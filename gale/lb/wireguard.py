"""The WireGuard interface of a load balancer, where gale makes it ([private_interface.wireguard]).

Its peers are the other load balancers, from lb.toml, and the nodes that the log knows (core/wireguard/nodes.py).
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Interface
from pathlib import Path

import structlog

from gale.conditions import ConditionTracker
from gale.config.wireguard import WireGuardConfig
from gale.contracts import Operator
from gale.core.commands import Rekey
from gale.core.conditions import Condition, Severity
from gale.core.outcome import Rejected
from gale.core.state import MeshNode
from gale.core.wireguard.nodes import in_use, node_peers, unreachable_nodes
from gale.core.wireguard.peers import PeerChanges, PeerState, WireGuardPeer, own_addresses, peer_changes
from gale.errors import ConfigError, ConsensusError, HostError
from gale.lb.feature import Feature
from gale.lb.identity import own_member
from gale.linux.netlink.managed_tunnel import ManagedTunnel
from gale.linux.netlink.tunnel import TunnelInterface
from gale.net.wireguard_keys import public_key, read_key

log = structlog.get_logger()

STEP_S = 0.05
LOOK_S = 1.0
"""Between two comparisons of the interface with the log, while nothing changes."""
SILENT_S = 3.0
"""A load balancer that is silent for so long is called at its configured endpoint, not where it was last heard."""
KEEPALIVE_S = 25
"""So that a load balancer that has moved tells the others, also if Raft waits for their call."""
ROUTES_MAX = 16
"""Nodes whose routes count for the MTU."""
AWAITED_S = 20.0
"""After its machine was restarted, a load balancer can only wait for nodes behind a NAT. They call within seconds."""

PEERS_NOT_SET = Condition("wireguard", severity=Severity.WARNING, event="WireGuard peers cannot be set, trying again")
TUNNELS_PENDING = Condition("tunnels pending", severity=Severity.STATE, blocks_readiness=True)


class LoadBalancerWireGuard(Feature):
    """`open` comes first: the load balancer's address is on this interface."""

    def __init__(self, config: WireGuardConfig, interface: str, state_directory: Path) -> None:
        self.config = config
        self._interface = TunnelInterface(interface, state_directory / "wireguard")
        addresses = [member.ip for member in config.members]
        self.tunnel = ManagedTunnel(self._interface, "gale-lb", "private_interface.net_interface_private", addresses)
        self._heard: dict[str, tuple[int, float]] = {}  # key of a load balancer -> bytes from it, and when they came
        self._others: tuple[WireGuardPeer, ...] = ()
        self._known = frozenset[str]()  # keys of the peers
        self._asked: set[str] = set()  # nodes that an operator wants to have new keys
        self._proposing: dict[str, asyncio.Task[None]] = {}  # by node
        self._operator: Operator | None = None
        self._begin_s = time.monotonic()
        self._reached = frozenset[str]()  # keys of peers with a session
        self._conditions = ConditionTracker()
        self.address6 = ""
        """This load balancer's, on the interface; empty if IPv6 is off here."""

    def open(self) -> None:
        """Make the interface, or go on with that of an earlier start. Raises ConfigError or HostError."""
        private_key = read_key(self.config.key_file)
        own = own_member(self.config, private_key)
        self._others = tuple(
            WireGuardPeer(member.key, own_addresses(member.ip), member.endpoint, KEEPALIVE_S)
            for member in self.config.members
            if member != own
        )
        device, port = self.tunnel.open(), int(own.endpoint.rpartition(":")[2])
        device.set_key(private_key, port)
        # Peers of before a restart stay: the log, which tells the nodes, is read later.
        present = device.read().peers
        device.change(PeerChanges(written=peer_changes(self._others, present).written))
        self._own = (own.key, port)
        self._address = IPv4Interface(f"{own.ip}/{self.config.network.rpartition('/')[2]}")
        self.tunnel.configure(self._address, self._endpoints(present))
        self.address6 = self.tunnel.address6

    def _endpoints(self, present: Mapping[str, PeerState]) -> list[str]:
        """With its own, by which nodes come."""
        learned = sorted(known.peer.endpoint for known in present.values() if known.peer.endpoint)
        return [*(member.endpoint for member in self.config.members), *learned[:ROUTES_MAX]]

    def _silent(self, present: Mapping[str, PeerState]) -> set[str]:
        """Keys of load balancers."""
        now_s = time.monotonic()
        for key in present.keys() & {peer.key for peer in self._others}:
            if key not in self._heard or self._heard[key][0] != present[key].received_bytes:
                self._heard[key] = (present[key].received_bytes, now_s)
        return {key for key, (_, heard_s) in self._heard.items() if now_s - heard_s >= SILENT_S}

    def remove(self) -> None:
        """Remove the interface. Raises HostError."""
        self.tunnel.remove()

    async def run(self, operator: Operator) -> None:
        """Keep the peers as the log has them."""
        self._operator, loop = operator, asyncio.get_running_loop()
        applied: Mapping[str, MeshNode] | None = None
        looked_s = 0.0
        while True:
            members = operator.state.mesh
            changing = any(member.next_key for member in members.values())
            if members is not applied or changing or loop.time() - looked_s >= LOOK_S:
                try:
                    changed = await asyncio.to_thread(self._follow, members)
                    applied, looked_s = members, loop.time()
                    self._conditions.clear(PEERS_NOT_SET)
                    for node, key in changed:
                        self._propose(Rekey(0, node, key, done=True))
                except (ConfigError, HostError) as error:
                    self._conditions.report(PEERS_NOT_SET.because(str(error)))
            await asyncio.sleep(STEP_S)

    def _follow(self, members: Mapping[str, MeshNode]) -> Sequence[tuple[str, str]]:
        """Set the peers. Returns the nodes that use their next keys, with those."""
        device = self.tunnel.open()
        state = device.read()
        if not state.private_key or (public_key(state.private_key), state.port) != self._own:
            self.open()
            state = device.read()
        present = state.peers
        self.tunnel.repair(state, self._address, self._endpoints(present))
        wanted = (*self._others, *node_peers(members, present))
        if changes := peer_changes(wanted, present, self._silent(present)):
            device.change(changes)
        self._known = frozenset(peer.key for peer in wanted)
        self._reached = frozenset(key for key, known in present.items() if known.handshake_s)
        return tuple(in_use(members, present))

    def conditions(self) -> Iterator[Condition]:
        yield from self._conditions
        if self._operator is None or time.monotonic() - self._begin_s > AWAITED_S:
            return
        if missing := unreachable_nodes(self._operator.state, self._reached):
            yield TUNNELS_PENDING.because("it has no tunnel yet to these healthy nodes", ", ".join(missing))

    async def read_peers(self) -> Mapping[str, PeerState]:
        """By key. Raises HostError."""
        return (await asyncio.to_thread(lambda: self._interface.open().read())).peers

    # For nodes that change their keys.

    def offer(self, node: str, address: str, key: str) -> tuple[str, bool]:
        """Take the next key of a node. Returns it if this load balancer accepts packets with it by now, and whether an
        operator wants the node to offer a new one."""
        member = self._operator.state.mesh.get(node) if self._operator else None
        if member is None or member.address != address:
            return "", False
        if key:
            self._asked.discard(node)
            if key not in (member.key, member.next_key):
                self._propose(Rekey(0, node, key))
        return key if key in self._known else "", node in self._asked

    def renew(self, node: str) -> None:
        """Ask a node for a new key, in the answer to its next check."""
        self._asked.add(node)

    def _propose(self, command: Rekey) -> None:
        """One at a time for each node. A lost one is made again, because its cause remains."""
        if command.node not in self._proposing:
            task = asyncio.get_running_loop().create_task(self._commit(command))
            self._proposing[command.node] = task
            task.add_done_callback(lambda _: self._proposing.pop(command.node))

    async def _commit(self, command: Rekey) -> None:
        assert self._operator
        try:
            outcome = await self._operator.order(command)
            reason = outcome.reason if isinstance(outcome, Rejected) else ""
        except ConsensusError as error:
            reason = str(error)
        if reason:
            log.warning("a node's new WireGuard key was not accepted", node=command.node, reason=reason)
