"""Manages a load balancer's WireGuard interface, if [private_interface.wireguard] asks gale to create it.

The peers are the other load balancers, which lb.toml lists, and the nodes in the log (core/wireguard/nodes.py).
"""

import asyncio
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Interface
from pathlib import Path

import structlog

from gale.config.wireguard import WireGuardConfig
from gale.contracts import Operator
from gale.core.conditions import Condition, Severity
from gale.core.state.cluster_state import ClusterState, MeshNode
from gale.core.state.commands import Rekey
from gale.core.state.outcome import Rejected
from gale.core.wireguard.nodes import in_use, node_peers, unreachable_nodes
from gale.core.wireguard.peers import PeerChanges, PeerState, WireGuardPeer, own_addresses, peer_changes
from gale.errors import ConsensusError
from gale.lb.cluster.identity import own_member
from gale.lb.loop.feature import Feature
from gale.linux.netlink.managed_tunnel import ManagedTunnel
from gale.linux.netlink.tunnel import TunnelInterface
from gale.net.wireguard_keys import public_key, read_key

log = structlog.get_logger()

POLL_MS = 1_000
"""The interface is compared with the log this often while nothing changes."""
SILENT_S = 3.0
"""After this much silence, a load balancer is contacted at its configured endpoint instead of its last known one."""
KEEPALIVE_S = 25
"""Keepalives let the others learn a load balancer's new endpoint, even if Raft is waiting for them to connect."""
ROUTES_MAX = 16
"""The routes to at most this many nodes are considered when the MTU is chosen."""
AWAITED_S = 20.0
"""For this long after its start, a load balancer is not ready while tunnels to healthy nodes are missing.

After a reboot, it can only wait for nodes behind a NAT to contact it, which they do within seconds.
"""

PEERS_NOT_SET = Condition("wireguard", severity=Severity.WARNING, event="WireGuard peers cannot be set, trying again")
TUNNELS_PENDING = Condition("tunnels pending", severity=Severity.STATE, blocks_readiness=True)


class LoadBalancerWireGuard(Feature):
    """LoadBalancerWireGuard keeps the interface's peers up to date, and commits the key changes of nodes.

    Call `open` before anything else, because the load balancer's private address is on this interface.
    """

    name = "wireguard"

    def __init__(self, config: WireGuardConfig, interface: str, state_directory: Path) -> None:
        super().__init__()
        self.config = config
        self._interface = TunnelInterface(interface, state_directory / "wireguard")
        addresses = [member.ip for member in config.members]
        self.tunnel = ManagedTunnel(self._interface, "gale-lb", "private_interface.net_interface_private", addresses)
        # For each load balancer's key, these are the bytes received from it and when they last changed.
        self._last_received: dict[str, tuple[int, float]] = {}
        self._others: tuple[WireGuardPeer, ...] = ()
        self._known = frozenset[str]()  # These are the keys of all peers.
        self._asked: set[str] = set()  # An operator wants these nodes to renew their keys.
        self._proposing: dict[str, asyncio.Task[None]] = {}  # The key is the node's name.
        self._operator: Operator | None = None
        self._begin_s = time.monotonic()
        self._reached = frozenset[str]()  # These are the keys of the peers that have completed a handshake.
        self._applied: Mapping[str, MeshNode] | None = None  # The peers were last set for these nodes.
        # The job is early, because the log itself arrives through the interface.
        self._comparing = self.add_job(self._compare, POLL_MS, early=True, kind=PEERS_NOT_SET)
        self.address6 = ""
        """This is the load balancer's IPv6 address on the interface. It is empty if IPv6 is disabled here."""

    def open(self) -> None:
        """Create the interface, or take over the one from a previous run. Raises ConfigError or HostError."""
        private_key = read_key(self.config.key_file)
        own = own_member(self.config, private_key)
        self._others = tuple(
            WireGuardPeer(member.key, own_addresses(member.ip), member.endpoint, KEEPALIVE_S)
            for member in self.config.members
            if member != own
        )
        device = self.tunnel.open()
        port = int(own.endpoint.rpartition(":")[2])
        device.set_key(private_key, port)
        # Keep the peers from before a restart, because the log, which lists the nodes, is only read later.
        present = device.read().peers
        device.change(PeerChanges(written=peer_changes(self._others, present).written))
        self._own = (own.key, port)
        self._address = IPv4Interface(f"{own.ip}/{self.config.network.rpartition('/')[2]}")
        self.tunnel.configure(self._address, self._endpoints(present))
        self.address6 = self.tunnel.address6

    def _endpoints(self, present: Mapping[str, PeerState]) -> list[str]:
        """Return the endpoints whose routes determine the MTU. This includes its own, through which nodes arrive."""
        learned = sorted(known.peer.endpoint for known in present.values() if known.peer.endpoint)
        return [*(member.endpoint for member in self.config.members), *learned[:ROUTES_MAX]]

    def _silent(self, present: Mapping[str, PeerState]) -> set[str]:
        """Return the keys of the load balancers from which nothing has arrived for SILENT_S."""
        now_s = time.monotonic()
        for key in present.keys() & {peer.key for peer in self._others}:
            if key not in self._last_received or self._last_received[key][0] != present[key].received_bytes:
                self._last_received[key] = (present[key].received_bytes, now_s)
        return {key for key, (_, received_s) in self._last_received.items() if now_s - received_s >= SILENT_S}

    def remove(self) -> None:
        """Remove the interface. Raises HostError."""
        self.tunnel.remove()

    def serve(self, operator: Operator) -> None:
        """Commit the key changes of nodes through this operator from now on."""
        self._operator = operator

    def step(self, state: ClusterState) -> None:
        if self._is_outdated() and not self._comparing.is_running:
            self._comparing.request()

    def idle_ms(self, now_ms: int) -> float:
        return 0 if self._is_outdated() else math.inf

    def _is_outdated(self) -> bool:
        """Return whether the nodes have changed, or one of them may start to use its next key at any moment."""
        members = self._state.mesh
        return members is not self._applied or any(member.next_key for member in members.values())

    async def _compare(self) -> None:
        """Make the peers equal to those in the log."""
        members = self._state.mesh
        for node, key in await asyncio.to_thread(self._set_peers, members):
            self._propose(Rekey(0, node, key, done=True))
        self._applied = members

    def _set_peers(self, members: Mapping[str, MeshNode]) -> Sequence[tuple[str, str]]:
        """Repair the interface and set its peers. Return each node that now uses its next key, with that key."""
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
        if self._operator is None or time.monotonic() - self._begin_s > AWAITED_S:
            return
        if missing := unreachable_nodes(self._operator.state, self._reached):
            yield TUNNELS_PENDING.because("it has no tunnel yet to these healthy nodes", ", ".join(missing))

    async def read_peers(self) -> Mapping[str, PeerState]:
        """Return the kernel's state of each peer, by its key. Raises HostError."""
        return (await asyncio.to_thread(lambda: self._interface.open().read())).peers

    # The following methods serve nodes that change their keys.

    def offer(self, node: str, address: str, key: str) -> tuple[str, bool]:
        """Handle the next key that a node offers with its check.

        Return the key if this load balancer already accepts packets with it, and otherwise an empty string. The second
        result says whether an operator wants the node to offer a new key.
        """
        member = self._operator.state.mesh.get(node) if self._operator else None
        if member is None or member.address != address:
            return "", False
        if key:
            self._asked.discard(node)
            if key not in (member.key, member.next_key):
                self._propose(Rekey(0, node, key))
        return key if key in self._known else "", node in self._asked

    def renew(self, node: str) -> None:
        """Ask a node for a new key in the reply to its next check."""
        self._asked.add(node)

    def _propose(self, command: Rekey) -> None:
        """Start a proposal, unless one is running for this node. A lost one is repeated, because its cause remains."""
        if command.node not in self._proposing:
            task = asyncio.get_running_loop().create_task(self._commit(command))
            self._proposing[command.node] = task
            task.add_done_callback(lambda _: self._proposing.pop(command.node))

    async def _commit(self, command: Rekey) -> None:
        assert self._operator
        try:
            outcome = await self._operator.commit_command(command)
            reason = outcome.reason if isinstance(outcome, Rejected) else ""
        except ConsensusError as error:
            reason = str(error)
        if reason:
            log.warning("a node's new WireGuard key was not accepted", node=command.node, reason=reason)
