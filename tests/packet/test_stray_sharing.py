"""Connections of l2 and l3 whose slot has moved, told to another load balancer: they keep their node there."""

from dataclasses import replace

import pytest

from gale.core.shared_config import FloatingAddress
from gale.dataplane.flows import pinned_sharing
from gale.dataplane.flows.pinned_connections import NEEDED_S
from gale.dataplane.flows.sharing import CombinedTransfer, flow_sharing
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.types import SHARED_PINNED_SIZE, FlowChoice, SharedFlows
from tests.packet.balancer import hold_for_ever
from tests.packet.direct import L2, L3_6, NODE, OTHER, SETTINGS, VIP6, Direct
from tests.packet.moving import THIRD, Client, Moving
from tests.packet.packets import VIP

LEARNING_S = 60
FLOATING = replace(SETTINGS, floating=(FloatingAddress((VIP, VIP6), ("10.0.0.50", "2001:db8:1::50")),))
ROUTED = replace(SETTINGS, floating=(FloatingAddress((VIP, VIP6), ("10.0.0.50", "2001:db8:1::50"), routed=True),))

pytestmark = pytest.mark.thorough("builds of its own")


class Sharing(Moving):
    sharing: CombinedTransfer

    def begin(self, *words: object, **named: object) -> None:
        super().begin(*words, **named)  # type: ignore[arg-type]
        transfer = flow_sharing(self.program, self.maps, self.strays, self.settings)
        assert transfer
        self.sharing = transfer

    def told(self, everything: bool = False) -> list[SharedFlows]:
        """Parts with connections in them."""
        parts = self.sharing.everything() if everything else self.sharing.changes()
        return [part for part in parts if part.strays]

    def tell(self, other: "Sharing", everything: bool = False) -> int:
        """How many connections."""
        parts = self.told(everything)
        assert [other.sharing.adopt(part) for part in parts] == [0] * len(parts)
        return sum(part.count for part in parts)

    def count(self) -> int:
        """As operators see it."""
        return sum((batch.total() for batch in self.strays.count(FlowChoice(), jiffies.now())), start=0)


@pytest.fixture(
    scope="module",
    params=[FLOATING, ROUTED],
    ids=["held", "routed"],
)
def programs(bpf: None, request: pytest.FixtureRequest) -> tuple[Direct, Direct]:
    return Direct(request.param), Direct(request.param)


@pytest.fixture
def pair(programs: tuple[Direct, Direct]) -> tuple[Sharing, Sharing]:
    """The first one holds the address, and NODE owns every slot."""
    first, second = (Sharing(direct) for direct in programs)
    for each in (first, second):
        each.program.maps["leases"].clear()
        each.own([NODE])
    hold_for_ever(first.settings, first.program.maps)
    return first, second


@pytest.fixture(params=[(L2, 4), (L3_6, 6)], ids=["l2 IPv4", "l3 IPv6"])
def client(request: pytest.FixtureRequest) -> Client:
    way, version = request.param
    return Client(way, version, 40000)


def move(pair: tuple[Sharing, Sharing], *owners: object) -> None:
    for each in pair:
        each.own(owners)  # type: ignore[arg-type]


def later(pair: tuple[Sharing, Sharing], seconds: float) -> None:
    for each in pair:
        each.later(seconds)


def test_a_connection_that_had_stayed_stays_at_another_load_balancer(
    pair: tuple[Sharing, Sharing], client: Client
) -> None:
    first, second = pair
    move(pair, OTHER)
    assert first.sent(client.packet()) is NODE
    assert first.tell(second) == 1
    assert first.told() == [], "once is enough"
    later(pair, LEARNING_S + 1)
    assert second.direct.public(client.packet()).verdict == "stayed"
    assert second.sent(client.packet()) is NODE


def test_a_connection_that_was_opened_since_the_move_stays(pair: tuple[Sharing, Sharing], client: Client) -> None:
    first, second = pair
    move(pair, OTHER)
    first.sent(client.opening(999))
    assert first.told() == [], "nobody has gone on with it"
    assert first.sent(client.packet()) is OTHER
    assert first.tell(second) == 1
    assert second.sent(client.packet()) is OTHER


def test_news_that_come_before_the_move(pair: tuple[Sharing, Sharing], client: Client) -> None:
    """The other load balancer does not know the new owner yet."""
    first, second = pair
    old = Client(client.way, client.version, 40001)
    second.maps.clear_node(THIRD.number)
    first.own([THIRD])
    first.sent(client.opening(999))
    assert [first.sent(each.packet()) for each in (client, old)] == [THIRD, NODE]
    second.program.maps["nodes"].clear()
    second.begin({}, (NODE, OTHER))
    second.own([NODE])
    assert first.tell(second) == 2
    second.set_node(THIRD)
    second.own([THIRD])
    assert [second.sent(each.packet()) for each in (client, old)] == [THIRD, NODE]
    second.later(LEARNING_S + 1)
    assert [second.sent(each.packet()) for each in (client, old)] == [THIRD, NODE]


def test_one_that_has_just_started_is_told_everything(pair: tuple[Sharing, Sharing], client: Client) -> None:
    first, second = pair
    first.own([OTHER])
    assert first.sent(client.packet()) is NODE
    assert len(first.told()) == 1
    first.later(LEARNING_S + 1)
    second.reset()
    second.own([OTHER])
    assert second.sent(client.packet()) is OTHER
    assert first.tell(second, everything=True) == 1
    assert second.sent(client.packet()) is NODE
    second.sweep()
    assert second.sent(client.packet()) is NODE
    second.later(NEEDED_S)
    second.sweep()
    assert second.moved() == 0


def test_whoever_saw_the_client_last_is_right(pair: tuple[Sharing, Sharing], client: Client) -> None:
    first, second = pair
    hold_for_ever(second.settings, second.program.maps)
    move(pair, OTHER)
    first.sent(client.packet())
    later(pair, 10)
    second.sent(client.opening(123_456))
    second.sent(client.packet())
    assert first.tell(second, everything=True) == second.tell(first) == 1
    assert first.sent(client.packet()) is second.sent(client.packet()) is OTHER


def test_it_is_not_kept_alive_by_being_told(pair: tuple[Sharing, Sharing], client: Client) -> None:
    first, second = pair
    hold_for_ever(second.settings, second.program.maps)
    move(pair, OTHER)
    first.sent(client.packet())
    for _ in range(9):
        first.tell(second, everything=True)
        second.tell(first, everything=True)
        later(pair, NEEDED_S / 9 + 1)
    assert first.told(everything=True) == second.told(everything=True) == []


def test_copies_are_neither_counted_nor_told_as_news(pair: tuple[Sharing, Sharing], client: Client) -> None:
    first, second = pair
    hold_for_ever(second.settings, second.program.maps)
    move(pair, OTHER)
    first.sent(client.packet())
    first.tell(second)
    assert (first.count(), second.count()) == (1, 0)
    assert second.told() == []
    second.later(1)  # its packets come here now
    second.sent(client.packet())
    assert second.count() == 1


def test_the_end_of_a_connection_is_told(pair: tuple[Sharing, Sharing], client: Client) -> None:
    first, second = pair
    move(pair, OTHER)
    first.sent(client.packet())
    assert first.tell(second) == 1
    first.sent(client.packet("FA"))
    assert first.tell(second) == 1
    ((_, stray),) = second.program.maps["strays"].entries()
    assert stray.ended == 1


def test_what_is_malformed_is_refused(pair: tuple[Sharing, Sharing], client: Client) -> None:
    first, second = pair
    move(pair, OTHER)
    first.sent(client.packet())
    (part,) = first.told()
    fields = pinned_sharing._TOLD.unpack(part.strays)
    for at, value in ((2, 0), (2, 0xFFFF), (3, 64), (4, 0xFFFFFFFF)):
        wrong = pinned_sharing._TOLD.pack(*fields[:at], value, *fields[at + 1 :])
        assert second.sharing.adopt(replace(part, strays=wrong)) == 1
    unknown = pinned_sharing._TOLD.pack(bytes(36), *fields[1:])
    assert second.sharing.adopt(replace(part, strays=unknown)) == 0
    assert second.program.maps["strays"].entries() == []
    with pytest.raises(DataplaneError, match=f"no connections of {SHARED_PINNED_SIZE} bytes each"):
        second.sharing.adopt(replace(part, strays=bytes(65)))


@pytest.mark.parametrize("programs", [FLOATING], indirect=True, ids=["held"])
def test_only_the_holder_tells(pair: tuple[Sharing, Sharing], client: Client) -> None:
    _, second = pair
    move(pair, OTHER)
    second.sent(client.packet())
    assert second.told() == second.told(everything=True) == []
