"""Tests how a load balancer tells from its routes where an agent comes from."""

from gale.core.admin.admissions import Channel
from gale.core.config.shared_config import SharedConfig
from gale.core.state.commands import Announce
from gale.lb.cluster.admissions import Admissions
from tests.packet.network import CLIENT, NODE, PRIVATE, namespace, network
from tests.support.control_loop import ControlLoop
from tests.support.fakes import ManualClock, MemoryConsensus, MemoryDataplane

PEER, ROUTED = "10.0.0.2", "10.77.0.5"


def test_only_the_servers_network_is_private() -> None:
    me = Announce(0, f"{PRIVATE}:9090", "", "", SharedConfig(), False, False, (f"{PRIVATE}:9090", f"{PEER}:9090"))
    lb = ControlLoop(me, MemoryConsensus(me.load_balancer), MemoryDataplane(), ManualClock()).local
    two_arms, one_arm = Admissions(lb, lambda: "private", bool), Admissions(lb, str, bool)
    with network() as net, namespace(net.balancer):
        net.ip(net.balancer, "route", "add", ROUTED, "via", NODE)
        assert [two_arms.channel(source) for source in (NODE, ROUTED)] == [Channel.PRIVATE] * 2
        assert [two_arms.channel(source) for source in (PRIVATE, PEER)] == [Channel.ADMIN, Channel.LOCAL_USER]
        assert (two_arms.channel(CLIENT), one_arm.channel(NODE)) == (Channel.ELSEWHERE, Channel.ELSEWHERE)
        # Clouds often send everything from an interface's address out of that interface.
        net.ip(net.balancer, "route", "add", "default", "via", NODE, "table", "7")
        net.ip(net.balancer, "rule", "add", "from", PRIVATE, "table", "7")
        assert (two_arms.channel(CLIENT), two_arms.channel(NODE)) == (Channel.ELSEWHERE, Channel.PRIVATE)
