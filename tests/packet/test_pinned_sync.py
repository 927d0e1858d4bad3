"""Test that pinned connections of l2 and l3 keep their node at another load balancer that receives them."""

from dataclasses import replace

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.flows import pinned_sharing
from gale.dataplane.flows.pinned_connections import NEEDED_S
from gale.dataplane.flows.sharing import CombinedTransfer, flow_sharing
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.types import SHARED_PINNED_SIZE, FlowChoice, SharedFlows
from tests.packet.balancer import hold_for_ever
from tests.packet.dsr import NODE, OTHER, SETTINGS, VIP6, DsrBalancer
from tests.packet.moving_slots import THIRD, Client, MovingSlots
from tests.packet.packets import VIP

LEARNING_S = 60
FLOATING = replace(SETTINGS, floating=(FloatingAddress((VIP, VIP6), ("10.0.0.50", "2001:db8:1::50")),))
ROUTED = replace(SETTINGS, floating=(FloatingAddress((VIP, VIP6), ("10.0.0.50", "2001:db8:1::50"), routed=True),))

pytestmark = pytest.mark.thorough("builds of its own")


class SyncingBalancer(MovingSlots):
    """A SyncingBalancer is a load balancer with moving slots that can send and receive pinned connections."""

    sharing: CombinedTransfer

    def begin(self, *words: object, **named: object) -> None:
        super().begin(*words, **named)  # type: ignore[arg-type]
        transfer = flow_sharing(self.program, self.maps, self.pinned, self.settings)
        assert transfer
        self.sharing = transfer

    def exported(self, everything: bool = False) -> list[SharedFlows]:
        """Return the exported batches that contain connections."""
        parts = self.sharing.everything() if everything else self.sharing.changes()
        return [part for part in parts if part.pinned]

    def sync_to(self, other: "SyncingBalancer", everything: bool = False) -> int:
        """Send connections to another load balancer, and return how many were sent."""
        parts = self.exported(everything)
        assert [other.sharing.adopt(part) for part in parts] == [0] * len(parts)
        return sum(part.count for part in parts)

    def count(self) -> int:
        """Return the number of connections that operators see."""
        return sum((batch.total() for batch in self.pinned.count(FlowChoice(), jiffies.now())), start=0)


Pair = tuple[SyncingBalancer, SyncingBalancer]


@pytest.fixture(
    scope="module", params=[FLOATING, pytest.param(ROUTED, marks=pytest.mark.release)], ids=["held", "routed"]
)
def programs(bpf: None, request: pytest.FixtureRequest) -> tuple[DsrBalancer, DsrBalancer]:
    return DsrBalancer(request.param), DsrBalancer(request.param)


@pytest.fixture
def pair(programs: tuple[DsrBalancer, DsrBalancer]) -> Pair:
    """Provide two load balancers. The first holds the address, and NODE owns every slot."""
    first, second = (SyncingBalancer(dsr) for dsr in programs)
    for balancer in (first, second):
        balancer.program.maps["leases"].clear()
        balancer.assign_slots([NODE])
    hold_for_ever(first.settings, first.program.maps)
    return first, second


def move(pair: Pair) -> Pair:
    """Move all slots to OTHER at both load balancers."""
    for balancer in pair:
        balancer.assign_slots([OTHER])
    return pair


def advance_time(pair: Pair, seconds: float) -> None:
    for balancer in pair:
        balancer.advance_time(seconds)


def test_a_pinned_connection_keeps_its_node_at_another_load_balancer(pair: Pair, client: Client) -> None:
    first, second = move(pair)
    assert first.node_for(client.packet()) is NODE
    assert first.sync_to(second) == 1
    assert first.exported() == [], "once is enough"
    advance_time(pair, LEARNING_S + 1)
    assert second.dsr.public(client.packet()).verdict == "stayed"
    assert second.node_for(client.packet()) is NODE


def test_a_connection_that_was_opened_since_the_move_stays(pair: Pair, client: Client) -> None:
    first, second = move(pair)
    first.node_for(client.syn(999))
    assert first.exported() == [], "no packet has continued the SYN yet"
    assert first.node_for(client.packet()) is OTHER
    assert first.sync_to(second) == 1
    assert second.node_for(client.packet()) is OTHER


def test_updates_that_arrive_before_the_move(pair: Pair, client: Client) -> None:
    """The receiver does not know the slot's new owner yet."""
    first, second = pair
    old = Client(client.method, client.version, 40001)
    second.maps.clear_node(THIRD.number)
    first.assign_slots([THIRD])
    first.node_for(client.syn(999))
    assert [first.node_for(peer.packet()) for peer in (client, old)] == [THIRD, NODE]
    second.program.maps["nodes"].clear()
    second.begin({}, (NODE, OTHER))
    second.assign_slots([NODE])
    assert first.sync_to(second) == 2
    second.set_node(THIRD)
    second.assign_slots([THIRD])
    assert [second.node_for(peer.packet()) for peer in (client, old)] == [THIRD, NODE]
    second.advance_time(LEARNING_S + 1)
    assert [second.node_for(peer.packet()) for peer in (client, old)] == [THIRD, NODE]


def test_a_load_balancer_that_has_just_started_gets_a_full_sync(pair: Pair, client: Client) -> None:
    first, second = pair
    first.assign_slots([OTHER])
    assert first.node_for(client.packet()) is NODE
    assert len(first.exported()) == 1
    first.advance_time(LEARNING_S + 1)
    second.reset()
    second.assign_slots([OTHER])
    assert second.node_for(client.packet()) is OTHER
    assert first.sync_to(second, everything=True) == 1
    assert second.node_for(client.packet()) is NODE
    second.sweep()
    assert second.node_for(client.packet()) is NODE
    second.advance_time(NEEDED_S)
    second.sweep()
    assert second.moved() == 0


def test_the_load_balancer_that_saw_the_client_last_wins(pair: Pair, client: Client) -> None:
    first, second = move(pair)
    hold_for_ever(second.settings, second.program.maps)
    first.node_for(client.packet())
    advance_time(pair, 10)
    second.node_for(client.syn(123_456))
    second.node_for(client.packet())
    assert first.sync_to(second, everything=True) == second.sync_to(first) == 1
    assert first.node_for(client.packet()) is second.node_for(client.packet()) is OTHER


def test_syncing_does_not_keep_a_connection_alive(pair: Pair, client: Client) -> None:
    first, second = move(pair)
    hold_for_ever(second.settings, second.program.maps)
    first.node_for(client.packet())
    for _ in range(9):
        first.sync_to(second, everything=True)
        second.sync_to(first, everything=True)
        advance_time(pair, NEEDED_S / 9 + 1)
    assert first.exported(everything=True) == second.exported(everything=True) == []


def test_copies_are_neither_counted_nor_sent_as_updates(pair: Pair, client: Client) -> None:
    first, second = move(pair)
    hold_for_ever(second.settings, second.program.maps)
    first.node_for(client.packet())
    first.sync_to(second)
    assert (first.count(), second.count()) == (1, 0)
    assert second.exported() == []
    second.advance_time(1)
    assert second.count() == 0
    second.node_for(client.packet())  # From now on, the client's packets arrive here.
    assert second.count() == 1


def test_the_end_of_a_connection_is_sent(pair: Pair, client: Client) -> None:
    first, second = move(pair)
    first.node_for(client.packet())
    assert first.sync_to(second) == 1
    first.node_for(client.packet("FA"))
    assert first.sync_to(second) == 1
    ((_, connection),) = second.program.maps["strays"].entries()
    assert connection.ended == 1


def test_malformed_records_are_refused(pair: Pair, client: Client) -> None:
    first, second = move(pair)
    first.node_for(client.packet())
    (part,) = first.exported()
    fields = pinned_sharing._RECORD.unpack(part.pinned)
    for at, value in ((2, 0), (2, 0xFFFF), (3, 64), (4, 0xFFFFFFFF)):
        wrong = pinned_sharing._RECORD.pack(*fields[:at], value, *fields[at + 1 :])
        assert second.sharing.adopt(replace(part, pinned=wrong)) == 1
    unknown = pinned_sharing._RECORD.pack(bytes(36), *fields[1:])
    assert second.sharing.adopt(replace(part, pinned=unknown)) == 0
    assert second.program.maps["strays"].entries() == []
    with pytest.raises(DataplaneError, match=f"not a whole number of {SHARED_PINNED_SIZE}-byte connections"):
        second.sharing.adopt(replace(part, pinned=bytes(65)))


@pytest.mark.parametrize("programs", [FLOATING], indirect=True, ids=["held"])
def test_only_the_holder_sends_connections(pair: Pair, client: Client) -> None:
    _, second = move(pair)
    second.node_for(client.packet())
    assert second.exported() == second.exported(everything=True) == []
