"""Test `allow`, `deny` and bans in the packet path, and the maps that hold them."""

from collections.abc import Iterator
from ipaddress import ip_network
from random import Random
from typing import Any

import pytest
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Dot1Q

from gale.core.config.networks import NETWORK_BATCH_SIZE, NETWORKS_MAX, AccessList
from gale.core.steps import at_once
from gale.dataplane.encoding.address import packed
from gale.dataplane.listening import access
from gale.dataplane.listening.listeners import with_changed_services
from gale.dataplane.listening.local_addresses import set_macs
from gale.dataplane.listening.services import without_reload
from tests.packet.balancer import IN, SETTINGS, Balancer, clear_globals, mac, with_listeners
from tests.packet.cases import every_builder
from tests.packet.packets import BUILDER, CLIENT, NEIGHBOUR, PUBLIC_MAC, SIX, TLS, VIP, FrameBuilder

BOTH = (CLIENT, SIX[CLIENT])
NETWORKS = ("198.51.100.0/24", "2001:db8:c::/48")
each_mode = pytest.mark.parametrize("mode", ["l2", "l3", "l4"])


@pytest.fixture
def lb(balancer: Balancer) -> Iterator[Balancer]:
    yield balancer
    set_macs(balancer.program.maps, (), ())


def change(lb: Balancer, loads: bool = True, **keys: Any) -> None:
    """Change the listeners of the service "web" without a reload. `loads` says whether to load its access list."""
    settings = with_listeners(SETTINGS, "web", **keys)
    if loads:
        lb.maps.load_lists(settings)
    lb.maps.write_directory(with_changed_services(lb.maps.directory, settings, ["web"], lb.jiffies(0), 0))


def fate(lb: Balancer, builder: FrameBuilder = BUILDER, flags: str = "S", **more: Any) -> str:
    """Send a client's packet, and return "served" if it reaches a node, or else its verdict."""
    verdict = lb.public(builder.from_client(flags, **more)).verdict
    return "served" if verdict in IN else verdict


@each_mode
@every_builder
def test_lists_and_bans_apply_to_open_flows_and_fragments(lb: Balancer, builder: FrameBuilder, mode: str) -> None:
    change(lb, mode=mode)
    lb.maps.write_directory(lb.maps.directory.without({entry.previous for entry in lb.maps.directory.entries.values()}))
    assert fate(lb, builder) == "served"
    lb.set_flag("established")
    fragments = builder.fragments(builder.from_client(payload=bytes(64)))

    def fates() -> set[str]:
        assert fate(lb, builder, client=NEIGHBOUR) == "served"
        return {
            fate(lb, builder, "A"),
            fate(lb, builder, sport=5),
            *(lb.public(fragment).verdict for fragment in fragments),
        }

    for listed in (AccessList.of((), BOTH), AccessList.of(NETWORKS, BOTH), AccessList.of((NEIGHBOUR, SIX[NEIGHBOUR]))):
        change(lb, mode=mode, access=listed)
        assert fates() == {"denied"}
    assert fate(lb, builder, dport=TLS) == "served"
    change(lb, mode=mode, access=AccessList.of(NETWORKS))
    lb.maps.access.set_bans(0, set(BOTH))
    assert fates() | {fate(lb, builder, dport=TLS)} == {"banned"}
    lb.maps.access.set_bans(0, set())
    assert fate(lb, builder, "A") == "served"


@every_builder
def test_frames_that_the_kernel_would_accept_do_not_get_past_a_ban(lb: Balancer, builder: FrameBuilder) -> None:
    """gale does not forward these. If it passed them, they would reach a server on the load balancer."""
    set_macs(lb.program.maps, [mac(PUBLIC_MAC)], ())
    for group in ("ff:ff:ff:ff:ff:ff", "01:00:5e:00:00:01"):
        frame = builder.from_client("S")
        frame.dst = group
        assert lb.public(frame).verdict == "other_host"
        lb.maps.access.set_bans(0, set(BOTH))
        assert lb.public(frame).verdict == "banned"
        lb.maps.access.set_bans(0, set())
    assert fate(lb, builder, tags=(Dot1Q(vlan=0),) * 3) == fate(lb, builder, tags=(Dot1Q(vlan=0),) * 9) == "malformed"


@each_mode
def test_an_ipv4_client_cannot_hide_in_an_ipv6_packet(lb: Balancer, mode: str) -> None:
    change(lb, mode=mode, access=AccessList.of((), (CLIENT,)))
    for source, destination, verdict in (
        (f"::ffff:{CLIENT}", SIX[VIP], "malformed"),
        (f"::ffff:{CLIENT}", f"::ffff:{VIP}", "no_service"),
        (SIX[CLIENT], f"::ffff:{VIP}", "no_service"),
    ):
        frame = FrameBuilder(6).from_client("S")
        frame[IPv6].src, frame[IPv6].dst = source, destination
        assert lb.public(frame).verdict == verdict


def test_deny_wins_and_ip_versions_stay_apart(lb: Balancer) -> None:
    for allow, deny, expected in (
        (BOTH, NETWORKS, ["denied", "denied"]),
        (BOTH, BOTH, ["denied", "denied"]),
        (("::/0",), (), ["denied", "served"]),
        (("0.0.0.0/0",), (), ["served", "denied"]),
        ((), ("::/0",), ["served", "denied"]),
    ):
        change(lb, access=AccessList.of(allow, deny))
        assert [fate(lb, FrameBuilder(version)) for version in (4, 6)] == expected, (allow, deny)


def test_a_flow_from_before_a_change_of_mode_is_subject_to_the_new_list(lb: Balancer) -> None:
    assert fate(lb) == "served"
    change(lb, mode="l3")
    assert lb.public(BUILDER.from_client()).verdict == "forwarded"
    change(lb, mode="l3", access=(listed := AccessList.of((), BOTH)))
    assert fate(lb, flags="A") == "denied"
    assert lb.maps.directory.access_digests[lb.flows.entries()[0].listener] == listed.digest


def test_a_partly_loaded_list_admits_no_client_that_the_full_list_denies(lb: Balancer) -> None:
    listed = AccessList.of((), (*(f"10.0.{last}.0/24" for last in range(NETWORK_BATCH_SIZE)), CLIENT))
    change(lb, loads=False, access=listed)
    assert fate(lb) == "denied"
    for upto in (NETWORK_BATCH_SIZE, listed.size):
        lb.maps.access.load(listed, upto)
        assert fate(lb) == "denied"
    assert fate(lb, client=NEIGHBOUR) == "served"


@pytest.mark.parametrize(("version", "lengths"), [(4, (2, 20, 21, 23, 24, 32)), (6, (5, 24, 25, 45, 47, 64, 128))])
def test_a_ban_ends_where_its_network_does(lb: Balancer, version: int, lengths: tuple[int, ...]) -> None:
    for length in reversed(lengths):
        banned = ip_network(("100.201.77.9" if version == 4 else "2a01:4f8:c0c:9e5b::9", length), strict=False)
        lb.maps.access.set_bans(0, {str(banned)})
        clients = [str(address) for address in (banned[0] - 1, banned[0], banned[-1], banned[-1] + 1)]
        fates = [fate(lb, FrameBuilder(version), client=client) for client in clients]
        assert fates == ["served", "banned", "banned", "served"]
        assert [lb.maps.access.admits(packed(client), 0) for client in clients] == [True, False, False, True]


def test_maps_are_repaired_and_cleaned_up(lb: Balancer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "GRACE_S", 0)
    rules, table = lb.maps.access, lb.table("access_rules")
    change(lb, access=AccessList.of((), BOTH))
    rules.set_bans(0, {NEIGHBOUR})
    assert rules.verify() == []
    (lost, _), (flipped, rule), *_ = intact = table.items()
    table.delete(lost)
    table.update(flipped, bytes([not rule[0]]))
    table.update(lost[:-1] + b"\x63", b"\1")
    clear_globals(lb.program.maps, "ban_filter")
    assert [line.split(" were")[0] for line in rules.verify()][1:] == ["map access_rules: 3 rules"]
    assert (table.items(), fate(lb, client=NEIGHBOUR)) == (intact, "banned")
    rules.set_bans(0, set())
    rules.keep_only(set())
    at_once(lb.maps.access.clean_up())
    assert (rules.verify(), table.items()) == ([], [])
    assert not bytes(lb.table("globals").field("ban_filter")).strip(b"\0")


@pytest.mark.release("it fills the whole map")
def test_the_largest_number_of_networks_fits(lb: Balancer) -> None:
    numbers = Random(1).sample(range(1 << 24), 2 * NETWORKS_MAX)
    many = [f"11.{number >> 16}.{number >> 8 & 255}.{number & 255}" for number in numbers]
    change(lb, access=AccessList.of((), tuple(many[:NETWORKS_MAX])))
    lb.maps.access.set_bans(0, set(many[NETWORKS_MAX:]))
    lb.table("access_rules").delete(lb.table("access_rules").items()[-9][0])
    assert lb.maps.access.verify() == []
    lb.maps.access.set_bans(0, set(many[NETWORKS_MAX + 500 :]))
    at_once(lb.maps.access.clean_up())
    assert lb.maps.access.verify() == ["map access_rules: 1 rules were missing, wrong or unknown"]
    asked = many[NETWORKS_MAX - 1], many[NETWORKS_MAX], many[-1]
    assert [fate(lb, client=client) for client in asked] == ["denied", "served", "banned"]


def test_a_list_does_not_wait_for_the_programs_of_a_new_mode() -> None:
    listed = AccessList.of(NETWORKS)
    wanted = with_listeners(SETTINGS, mode="l3", access=listed)
    meanwhile = without_reload(SETTINGS, wanted, {"l4", "IPv6"})
    assert {(listener.mode, listener.access) for listener in meanwhile.listeners} == {("l4", listed)}
