"""Test that the connection limits count the flows of other load balancers."""

import pytest

from gale.core.config.service import read_service
from tests.packet.balancer import wipe, with_listeners
from tests.packet.floating import FLOATING, OTHERS, SOURCE, TCP4, SyncingBalancer, adopt, establish, move
from tests.packet.packets import NEIGHBOUR

pytestmark = pytest.mark.thorough("it loads the programs twice")

LIMITS = read_service({"name": "web", "port": 80, "max_connections": 6, "client_max_connections": 3}).limits


@pytest.fixture(scope="module")
def loaded_pair(bpf: None) -> list[SyncingBalancer]:
    return [SyncingBalancer(with_listeners(own, limits=LIMITS)) for own in (FLOATING, OTHERS)]


@pytest.fixture
def pair(loaded_pair: list[SyncingBalancer]) -> list[SyncingBalancer]:
    """Return a holder and a standby, whose only member has six places."""
    for balancer in loaded_pair:
        wipe(balancer.program.maps, "limits")
        balancer.reset()
        balancer.table("leases").clear()
        balancer.maps.limits.set_maxima("web", {1: 6})
        scan(balancer)
    loaded_pair[0].hold()
    return loaded_pair


def scan(balancer: SyncingBalancer) -> None:
    list(balancer.maps.limits.settle())


def counted(balancer: SyncingBalancer) -> int:
    return balancer.maps.limits.members("web")[1][0]


def syn(balancer: SyncingBalancer, port: int, **more) -> str:
    return balancer.public(TCP4.from_client("S", sport=port, **more)).verdict


def replicated(pair: list[SyncingBalancer]) -> list[SyncingBalancer]:
    for port in range(2000, 2003):
        establish(pair[0], TCP4, port)
    adopt(pair[1], pair[0].exported())
    return pair


def test_both_counts_survive_a_failover(pair) -> None:
    holder, standby = replicated(pair)
    move(holder, standby)
    assert syn(standby, 3000) == "client_full"
    others = [syn(standby, port, client=f"198.51.100.{port - 2900}") for port in range(3000, 3004)]
    assert others == ["opened", "opened", "opened", "members_full"]


def test_an_end_frees_the_place_of_the_copy(pair) -> None:
    holder, standby = replicated(pair)
    holder.public(TCP4.from_client("R", sport=2000, seq=2))
    adopt(standby, holder.exported())
    assert counted(standby) == 2


def test_so_does_the_servers_fin_if_the_client_never_closes(pair) -> None:
    holder, standby = replicated(pair)
    holder.private(TCP4.from_node("FA", to=SOURCE, dport=2000, seq=10, ack=2))
    adopt(standby, holder.exported())
    assert (counted(holder), counted(standby)) == (2, 2)
    move(holder, standby)
    assert standby.public(TCP4.from_client("PA", sport=2000, seq=2, ack=11)).verdict == "forwarded"


def test_a_copy_that_its_holder_no_longer_sends_loses_its_place(pair) -> None:
    for balancer in replicated(pair):
        balancer.idle(901)
        scan(balancer)
    assert list(map(counted, pair)) == [3, 0]


def test_a_burst_takes_only_its_share_of_the_places_until_the_server_answers(pair) -> None:
    holder, _ = pair
    holder.maps.limits.set_peers("web", 2)
    assert [syn(holder, port) for port in range(2000, 2003)] == ["opened", "opened", "members_full"]
    for port in (2000, 2001):
        assert holder.private(TCP4.from_node("SA", to=SOURCE, dport=port)).verdict == "returned"
    assert (counted(holder), syn(holder, 2002, client=NEIGHBOUR)) == (2, "opened")
