"""Test random histories of slots and nodes: a connection that sends a packet once a minute keeps its node.

If the packet path remembers its node's connections, it may be idle for an hour.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from tests.packet.dsr import CLIENT6, L2, L3_6, SLOTS, VIP6, DsrBalancer, Method, Node
from tests.packet.moving_slots import NODES, Client, MovingSlots
from tests.packet.oracle import slot
from tests.packet.packets import CLIENT, VIP

pytestmark = pytest.mark.release("it sends long random sequences")


STEPS = 250
PORTS = range(40000, 40040)


@dataclass
class Flow:
    """A Flow is an established connection. `last_packet_s` is when its client last sent a packet."""

    client: Client
    pinned_to: Node
    last_packet_s: float
    forged_to: list[Node | None] = field(default_factory=list)  # Forged SYNs from its port went to these nodes.


class RandomHistory:
    """A RandomHistory performs random events, and checks where packets go. `flows` is keyed by the client's port."""

    def __init__(self, moving: MovingSlots, method: Method, version: int, quiet_at_most_s: int) -> None:
        self.moving, self.method, self.version = moving, method, version
        self.quiet_at_most_s = quiet_at_most_s
        self.now_s = 0.0
        self.flows: dict[int, Flow] = {}
        self.alive = list(NODES)
        self.owners: list[Node | None] = list(NODES)
        self.stayed = 0
        moving.assign_slots(self.owners)

    def step(self) -> None:
        acts: dict[Callable[[], None], int] = {
            self.send: 12,
            self.open: 6,
            self.forge: 3,
            self.end: 2,
            self.wait: 3,
            self.move: 3,
            self.restart: 1,
            self.moving.sweep: 1,
            self.die: 1,
            self.come_back: 1,
        }
        random.choices(list(acts), list(acts.values()))[0]()

    def owner(self, port: int) -> Node | None:
        client, address = {4: (CLIENT, VIP), 6: (CLIENT6, VIP6)}[self.version]
        return self.owners[slot(client, port, address, self.method.dport, SLOTS) % len(self.owners)]

    def send(self) -> None:
        if self.flows:
            self.must_stay(random.choice(list(self.flows.values())))

    def must_stay(self, flow: Flow) -> None:
        assert self.moving.node_for(flow.client.packet()) is flow.pinned_to, f"{flow} at {self.now_s}"
        flow.last_packet_s = self.now_s
        self.stayed += flow.pinned_to is not self.owner(flow.client.port)

    def open(self) -> None:
        """Open a connection, possibly on the port of one that never ended, as after a reboot of the client's
        machine."""
        port, begins = random.choice(PORTS), random.randrange(1 << 32)
        client = Client(self.method, self.version, port)
        before = self.flows.get(port)
        if before and (begins - before.client.number) % (1 << 32) < 1 << 16:
            return
        owner = self.owner(port)
        assert self.moving.node_for(client.syn(begins)) is owner
        if owner:
            assert self.moving.node_for(client.packet()) is owner
            self.flows[port] = Flow(client, owner, self.now_s)

    def forge(self) -> None:
        """Send a SYN in a client's name, from a sender that does not know the client's sequence numbers."""
        port = random.choice(PORTS)
        known = self.flows[port].client.number if port in self.flows else 0
        forged = Client(self.method, self.version, port)
        assert self.moving.node_for(forged.syn(known + (1 << 31))) is self.owner(port)
        if port in self.flows:
            self.flows[port].forged_to.append(self.owner(port))

    def end(self) -> None:
        if self.flows:
            flow = self.flows.pop(random.choice(list(self.flows)))
            flags, allowed = random.choice(("FA", "RA", "R")), [flow.pinned_to]
            if flags == "R" and flow.forged_to:  # It follows a pending SYN, or the slot if that SYN's node is gone.
                allowed += [*flow.forged_to, self.owner(flow.client.port)]
            assert self.moving.node_for(flow.client.packet(flags)) in allowed

    def wait(self) -> None:
        seconds = random.choice((1, 20, 45, self.quiet_at_most_s // 3))
        for flow in list(self.flows.values()):
            if self.now_s + seconds - flow.last_packet_s > self.quiet_at_most_s:
                self.must_stay(flow)
        self.moving.advance_time(seconds)
        self.now_s += seconds

    def _choose(self) -> None:
        some: list[Node | None] = [node for node in self.alive if random.random() < 0.7]
        self.owners = random.sample(some, len(some)) or [None]

    def move(self) -> None:
        """Reassign the slots, as when nodes are added, drained or reweighted. Nodes without slots stay in the map."""
        self._choose()
        self.moving.assign_slots(self.owners)

    def restart(self) -> None:
        self._choose()
        self.moving.restart(self.owners, self.alive)

    def die(self) -> None:
        if len(self.alive) < len(NODES):
            return
        gone = self.alive.pop(random.randrange(len(self.alive)))
        self.move()
        self.moving.maps.clear_node(gone.number)
        lost = [port for port, flow in self.flows.items() if flow.pinned_to is gone]
        for port in lost:
            assert self.moving.node_for(self.flows.pop(port).client.packet()) is self.owner(port)

    def come_back(self) -> None:
        for node in NODES:
            if node not in self.alive:
                self.moving.set_node(node)
                self.alive.append(node)


@pytest.mark.parametrize(("method", "version"), [(L2, 4), (L3_6, 6)])
@pytest.mark.parametrize("remembers", [False, True])
def test_connections_stay_and_new_ones_go_to_the_owner(
    dsr: DsrBalancer, method: Method, version: int, remembers: bool
) -> None:
    scenario = RandomHistory(MovingSlots(dsr), method, version, 3_600 if remembers else 45)
    for _ in range(STEPS):
        scenario.moving.maps.set_unreported(frozenset(node.number for node in NODES if remembers))
        scenario.step()
        assert scenario.moving.maps.verify() == ()
    assert scenario.stayed > STEPS / 20, "nothing would have moved"
