"""Test when a quiet flow's packet may leave the return path alone (bpf/flows/refresh.c)."""

import socket

import pytest
from scapy.layers.l2 import Dot1Q, Ether

from gale.linux.bpf import jiffies
from tests.packet.balancer import MTU, Balancer, Outcome
from tests.packet.floating import TCP4, TCP6, adopt, move, source_of
from tests.packet.packets import ROUTER_MAC, FrameBuilder

QUIET_S = 2
OTHER_ROUTER = "02:00:00:00:01:aa"
UP, DOWN = 1_000_000, 500_000_000


class QuietFlow:
    """A QuietFlow has had its first full refreshes, and has been quiet since. `phase` is its place in the period."""

    def __init__(self, balancer: Balancer, builder: FrameBuilder = TCP4, phase: float = 0.4) -> None:
        self.balancer, self.builder = balancer, builder
        period, now = balancer.program.load_constants["FULL_REFRESH_PERIOD"], jiffies.now()
        self.port = socket.ntohs(0x8000 + (round(phase * period) - now) % period)
        self.client_sends("S", up=-1)
        self.node_sends("SA", down=-1)
        self.client_sends()
        balancer.idle(QUIET_S)
        for _ in range(2):  # A refresh at the very moment at which a link is first seen does not count.
            self.client_sends()
            balancer.idle(QUIET_S)

    def client_sends(self, flags: str = "A", up: int = 0, down: int = 0, mac: str = ROUTER_MAC, **more) -> None:
        frame = self.builder.from_client(flags, sport=self.port, seq=UP + up, ack=DOWN + down, **more)
        frame[Ether].src = mac
        assert self.balancer.public(frame).verdict in ("opened", "forwarded")

    def node_sends(self, flags: str = "A", up: int = 0, down: int = 0) -> Outcome:
        numbers = {"seq": DOWN + down, "ack": UP + up}
        return self.balancer.private(
            self.builder.from_node(flags, to=source_of(self.builder), dport=self.port, **numbers)
        )

    def refreshed(self) -> list[str]:
        """Return the tables in which the flow has been refreshed since its quiet time."""
        return [name for name in ("flows", "returns") if getattr(self.balancer, name).entries()[0].age_s < QUIET_S]


@pytest.fixture(params=[TCP4, TCP6], ids=["IPv4", "IPv6"])
def flow(floating_pair, request) -> QuietFlow:
    return QuietFlow(floating_pair[0], request.param)


def test_each_end_refreshes_its_own_table(flow: QuietFlow) -> None:
    flow.client_sends()
    assert flow.refreshed() == ["flows"]
    assert flow.node_sends(up=100).verdict == "returned"
    assert flow.refreshed() == ["flows", "returns"]


def test_a_client_alone_refreshes_both_once_in_each_period(floating_pair) -> None:
    flow = QuietFlow(floating_pair[0], phase=0)
    flow.balancer.idle(5)
    flow.client_sends()
    assert flow.refreshed() == ["flows", "returns"]


def test_a_new_idle_timeout_gets_the_exact_time(flow: QuietFlow) -> None:
    flow.balancer.set_idle_timeout(5)
    flow.client_sends()
    assert flow.refreshed() == ["flows", "returns"]


def test_a_packet_that_is_too_big_gets_no_full_refresh(flow: QuietFlow) -> None:
    flow.balancer.set_idle_timeout(5)
    frame = flow.builder.from_client("A", sport=flow.port, seq=UP, ack=DOWN) / bytes(MTU)
    assert flow.balancer.public(frame).verdict == "too_big"
    assert flow.refreshed() == []


def test_datagrams_refresh_both_because_they_may_get_no_reply(floating_pair) -> None:
    flow = QuietFlow(floating_pair[0], FrameBuilder(4, "udp"))
    flow.client_sends()
    assert flow.refreshed() == ["flows", "returns"]


def test_all_flows_of_a_client_follow_it_to_another_router_and_back(flow: QuietFlow) -> None:
    both = flow, QuietFlow(flow.balancer, flow.builder, phase=0.55)
    for mac in (OTHER_ROUTER, ROUTER_MAC):
        for one in both:
            one.client_sends(mac=mac)
            assert Ether(one.node_sends().packet).dst == mac
        flow.balancer.idle(QUIET_S)


def test_another_vlan_is_another_link(flow: QuietFlow) -> None:
    for vlan in (7, 8):
        flow.client_sends(tags=(Dot1Q(vlan=vlan),))
        assert flow.refreshed() == ["flows", "returns"]
        flow.balancer.idle(QUIET_S)


def test_a_route_from_a_forged_reset_is_corrected_by_the_next_refresh(flow: QuietFlow) -> None:
    flow.client_sends()
    flow.client_sends("R", up=1 << 30, mac=OTHER_ROUTER)
    flow.balancer.idle(QUIET_S)
    flow.client_sends()
    assert Ether(flow.node_sends().packet).dst == ROUTER_MAC


@pytest.mark.parametrize("cause", ["a segment that does not fit", "the address returns", "a copy arrives"])
def test_a_flow_that_needs_proof_learns_its_clients_numbers(floating_pair, flow: QuietFlow, cause: str) -> None:
    holder, standby = floating_pair
    far = {"up": 1 << 29, "down": 1 << 29}
    if cause == "a segment that does not fit":
        assert flow.node_sends(**far).verdict == "client_probed"
    else:
        copies = holder.exported()
        move(standby, holder)
        if cause == "a copy arrives":
            assert adopt(holder, copies) == [0]
    flow.client_sends(**far)
    assert flow.node_sends(**far).verdict == "returned"


@pytest.mark.parametrize(("has_request", "verdict"), [(True, "returned"), (False, "client_probed")])
def test_a_response_may_lose_its_first_segment_only_after_a_request(
    flow: QuietFlow, has_request: bool, verdict: str
) -> None:
    if has_request:
        flow.client_sends()
    assert flow.node_sends(up=100, down=1_460).verdict == verdict
