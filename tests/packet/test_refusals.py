"""Test that the new clients of a service without members are refused after five seconds, and that nobody else is."""

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace

import pytest
from scapy.layers.inet import ICMP, IP, TCP
from scapy.layers.inet6 import ICMPv6DestUnreach, IPv6
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet

from gale.core.config.networks import AccessList
from gale.core.forwarding.plan import SetSlots
from gale.core.forwarding.view import ipv6_table
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.settings import Splicing
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.headers import Action
from gale.linux.bpf.test_run import run_program
from tests.packet import live
from tests.packet.balancer import STAMP, XDP_ACTIONS, Balancer, mac, same
from tests.packet.cases import every_builder, every_tcp, every_udp
from tests.packet.dsr import on_one_cpu
from tests.packet.floating import SyncingBalancer
from tests.packet.network import PUBLIC, PUBLIC6, Network
from tests.packet.packets import (
    CLIENT,
    HEADER,
    NODE_A,
    NODE_MACS,
    PUBLIC_MAC,
    ROUTER_MAC,
    SIX,
    SPORT,
    TLS,
    VIP,
    WEB,
    FrameBuilder,
    packet_of,
)
from tests.support.timeouts import WAIT_S

every_mode = pytest.mark.parametrize("mode", ["l2", "l3", "l4"])
TCP4, TCP6 = FrameBuilder(4), FrameBuilder(6)


def wait(maps: Mapping[str, BpfMap], seconds: float) -> None:
    """Make the outages of all services this much older."""
    times = maps["globals"].field("empty_since").cast("I")
    for index, since in enumerate(times.tolist()):
        if since:
            times[index] = since - round(seconds * jiffies.per_second()) & STAMP


def fail(balancer: Balancer, seconds: float = 5) -> None:
    balancer.set_slots(None)
    wait(balancer.program.maps, seconds)


def reply(balancer: Balancer, frame: Packet) -> bytes | None:
    """Return what a frame is answered with, or None if it is only dropped. Either way it must count as no_node."""
    before = balancer.counters()
    run = run_program(balancer.program.public_fd, bytes(frame))
    assert balancer.counters() == {**before, "no_node": before["no_node"] + 1}
    assert run.returned in (XDP_ACTIONS[Action.DROP], XDP_ACTIONS[Action.REPLY])
    return run.packet if run.returned == XDP_ACTIONS[Action.REPLY] else None


def refusal(builder: FrameBuilder, frame: Packet, tags: tuple[Packet, ...] = (), extra: int = 0) -> Packet:
    """Return the refusal of a frame. `extra` is the size of its IP options or extension headers."""
    link = Ether(src=PUBLIC_MAC, dst=ROUTER_MAC)
    for tag in tags:
        link /= tag
    if builder.version == 4:
        ip, icmp = IP(src=VIP, dst=CLIENT, id=0, flags="DF" if builder.tcp else 0), ICMP(type=3, code=3)
    else:
        ip, icmp = IPv6(src=SIX[VIP], dst=SIX[CLIENT]), ICMPv6DestUnreach(code=4)
    if builder.tcp:
        return link / ip / TCP(sport=WEB, dport=SPORT, flags="RA", ack=frame[TCP].seq + 1, window=0)
    return link / ip / icmp / bytes(packet_of(frame))[: HEADER[builder.version] + extra + 8]


@every_mode
@every_builder
def test_clients_are_refused_after_five_seconds_and_until_a_member_returns(
    balancer: Balancer, builder: FrameBuilder, mode: str
) -> None:
    balancer.change_listeners(mode=mode)
    first = builder.from_client("S", seq=77)
    fail(balancer, 3)
    assert reply(balancer, first) is None
    fail(balancer, 2)  # Writing the same table again does not restart the wait.
    same(reply(balancer, first) or b"", refusal(builder, first))
    assert balancer.public(builder.from_client("S", dport=TLS)).verdict in ("opened", "bridged", "tunnelled")
    balancer.set_slots(NODE_A)
    assert balancer.public(first).verdict in ("opened", "bridged", "tunnelled")
    fail(balancer, 0)
    assert reply(balancer, builder.from_client("S", sport=SPORT + 1)) is None


@every_builder
@pytest.mark.parametrize("tags", [(), (Dot1Q(vlan=7),), (Dot1AD(vlan=7), Dot1Q(vlan=9))], ids=len)
def test_a_refusal_keeps_the_tags_and_has_no_payload(
    balancer: Balancer, builder: FrameBuilder, tags: tuple[Packet, ...]
) -> None:
    fail(balancer)
    first = builder.from_client("S", tags=tags, payload=bytes(1_000))
    same(reply(balancer, first) or b"", refusal(builder, first, tags))


@every_udp
def test_only_the_first_fragment_is_refused(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.change_listeners(mode="l2")
    fail(balancer)
    first, last = builder.fragments(builder.from_client(payload=bytes(100)))
    same(reply(balancer, first) or b"", refusal(builder, first, extra=8 * (builder.version == 6)))
    assert reply(balancer, last) is None


@every_mode
@every_tcp
def test_open_connections_continue(balancer: Balancer, builder: FrameBuilder, mode: str) -> None:
    balancer.change_listeners(mode=mode)
    if mode == "l4":
        balancer.shake_hands(builder)
    fail(balancer)
    run = run_program(balancer.program.public_fd, bytes(builder.from_client("A")))
    assert (run.returned, run.packet[:6]) == (XDP_ACTIONS[Action.REDIRECT], mac(NODE_MACS[NODE_A]))


@every_tcp
@pytest.mark.parametrize("flags", ["A", "SA", "FA", "R"])
def test_other_segments_get_no_reset_in_dsr(balancer: Balancer, builder: FrameBuilder, flags: str) -> None:
    balancer.change_listeners(mode="l2")
    fail(balancer)
    balancer.maps.clear_node(1)
    assert reply(balancer, builder.from_client(flags)) is None


@every_builder
def test_denied_and_banned_clients_learn_nothing(balancer: Balancer, builder: FrameBuilder) -> None:
    first, networks = builder.from_client("S"), (f"{CLIENT}/32", f"{SIX[CLIENT]}/128")
    balancer.change_listeners(access=AccessList.of(deny=networks))
    fail(balancer)
    balancer.public(first).must_be("denied", first)
    balancer.maps.access.set_bans(0, set(networks))
    balancer.public(first).must_be("banned", first)


@every_builder
def test_no_refusal_goes_to_a_group(balancer: Balancer, builder: FrameBuilder) -> None:
    fail(balancer)
    assert reply(balancer, builder.from_client("S", client="224.0.0.1" if builder.version == 4 else "ff02::1")) is None
    forged = builder.from_client("S")
    forged.src = "ff:ff:ff:ff:ff:ff"
    assert reply(balancer, forged) is None


def test_each_ip_version_waits_by_itself(balancer: Balancer) -> None:
    balancer.set_slots(None, ipv6_table("web"))
    wait(balancer.program.maps, 5)
    assert balancer.public(TCP4.from_client("S")).verdict == "opened"
    fail(balancer, 0)
    assert reply(balancer, TCP4.from_client("S", sport=SPORT + 1)) is None
    assert reply(balancer, TCP6.from_client("S"))


def test_a_new_service_does_not_inherit_the_outage_of_its_number(balancer: Balancer) -> None:
    fail(balancer)
    balancer.maps.slots.activate("web", balancer.maps.directory.numbers["web"], "")
    assert reply(balancer, TCP4.from_client("S")) is None


@on_one_cpu()
def test_a_flood_gets_few_errors_and_leaves_those_about_the_mtu_alone(balancer: Balancer) -> None:
    udp = FrameBuilder(4, "udp")
    fail(balancer)
    datagram, fd = bytes(udp.from_client()), balancer.program.public_fd
    began = jiffies.now()
    replies = sum(run_program(fd, datagram).returned == XDP_ACTIONS[Action.REPLY] for _ in range(3_000))
    assert 1_000 <= replies <= 1_000 * (1 + (jiffies.now() - began & STAMP) // jiffies.per_second())
    assert balancer.public(udp.from_client(dport=TLS, payload=bytes(1_500), flags="DF")).verdict == "too_big"


@every_mode
def test_only_the_holder_of_an_address_refuses(floating_pair: tuple[SyncingBalancer, ...], mode: str) -> None:
    for balancer in floating_pair:
        balancer.change_listeners(mode=mode)
        fail(balancer)
    holder, standby = floating_pair
    first = TCP4.from_client("S")
    same(reply(holder, first) or b"", refusal(TCP4, first))
    standby.public(first).must_be("not_held" if mode == "l4" else "no_node", first)


@pytest.mark.thorough("it loads programs")
@pytest.mark.parametrize("address", [PUBLIC, PUBLIC6])
def test_a_client_whose_handshake_gale_has_answered_is_reset(net: Network, address: str) -> None:
    listeners = (replace(entry, cookies=Splicing.COOKIES_ALWAYS) for entry in live.SETTINGS.listeners[:2])
    with closing(live.started(net, replace(live.SETTINGS, listeners=tuple(listeners)))) as dataplane:
        live.remove_node(dataplane)
        wait(dataplane._program.maps, 5)
        with pytest.raises(ConnectionResetError), net.connect(live.WEB, address=address) as client:
            client.recv(1)
        assert {name for name, count in dataplane.verdicts().items() if count} >= {"cookie_sent", "no_node"}
        assert not dataplane.verdicts()["splice_failed"], "that would take ten seconds"


def assert_refused(net: Network) -> None:
    for address in (PUBLIC, PUBLIC6):
        with pytest.raises(ConnectionRefusedError):
            net.connect(live.WEB, address=address)
        with net.datagrams(net.client, "::" if ":" in address else "0.0.0.0") as client:
            client.settimeout(WAIT_S)
            client.connect((address, live.DNS))
            client.send(b"question")
            with pytest.raises(ConnectionRefusedError):
                client.recv(1)


def outage_ages_s(dataplane: BpfDataplane) -> set[int]:
    times = dataplane._program.maps["globals"].field("empty_since").cast("I").tolist()
    return {(jiffies.now() - since & STAMP) // jiffies.per_second() for since in times if since}


@pytest.mark.thorough("it starts twice")
@pytest.mark.parametrize("hook", ["xdp", "tc"])
def test_real_clients_are_refused_also_after_a_restart(net: Network, hook: str) -> None:
    settings = replace(live.SETTINGS, hook=hook)
    with closing(live.started(net, settings)) as first:
        live.remove_node(first)
        wait(first._program.maps, 60)
        assert_refused(net)
        assert first.verdicts()["no_node"] == 4
    with closing(BpfDataplane(settings)) as second:
        for service in live.SERVICES:
            second.perform(SetSlots(service, bytes(2 * live.SLOTS)))
        second.attach()
        assert min(outage_ages_s(second)) >= 60
        assert_refused(net)


@pytest.mark.thorough("it loads programs")
def test_the_wait_of_a_first_start_begins_when_it_forwards(net: Network) -> None:
    with closing(BpfDataplane(live.SETTINGS)) as dataplane:
        assert not outage_ages_s(dataplane), "without a state, nothing is known about the members"
        live.remove_node(dataplane)
        wait(dataplane._program.maps, 60)
        dataplane._maps.slots._created_at -= 61 * jiffies.per_second()
        dataplane.attach()
        assert max(outage_ages_s(dataplane)) < 60
