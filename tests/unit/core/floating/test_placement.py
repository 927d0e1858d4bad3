"""Tests which interface a floating address gets, and what the loss of one does to the ranking of holders."""

from ipaddress import ip_network

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.evidence.address_check import AddressChecks, Side, SideCheck
from gale.core.floating.local_program import Program
from gale.core.floating.own_standing import KnownReaches
from gale.core.floating.placement import Place, Subnet, place_addresses
from gale.core.floating.ranking import Candidate, rank
from gale.core.floating.reach import Links, Reach, Witness
from gale.dataplane.settings import DataplaneSettings, Listener
from tests.unit.core.floating.log import ONE, A, B, Log

PUBLIC = "203.0.113.9"
SUBNETS = (
    Subnet("public", ip_network("203.0.113.0/24"), on_first=True),
    Subnet("public.7", ip_network("10.7.0.0/24"), on_first=True, vlan=7),
    Subnet("private", ip_network("10.0.0.0/16")),
    Subnet("office", ip_network("10.0.5.0/24")),
    Subnet("office", ip_network("fd05::/64")),
    Subnet("unlisted", ip_network("10.9.0.0/24")),
    Subnet("unlisted", ip_network("203.0.113.0/25")),
    Subnet("unlisted", ip_network("192.0.2.9/32")),
)
ALL, ONE_LOST = Links(2, 1), Links(1, 0)


def place(*public: str, subnets: tuple[Subnet, ...] = SUBNETS) -> Place:
    return place_addresses((FloatingAddress(public),), subnets, ("office",), "private").get(public[-1], Place())


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("203.0.113.10", Place()),
        ("192.0.2.9", Place()),
        ("10.7.0.9", Place("public.7", vlan=7)),
        ("10.0.0.9", Place("private", is_further=True)),
        ("10.0.5.9", Place("office", is_further=True)),
        ("fd05::9", Place("office", is_further=True)),
    ],
)
def test_the_subnet_chooses_the_interface(address: str, expected: Place) -> None:
    assert place(address) == place(PUBLIC, address) == expected


def test_an_unlisted_interface_is_reported_and_only_older_tables_stay_on_the_first() -> None:
    assert "subnet of unlisted" in place("10.9.0.9").obstacle
    assert (place("10.9.0.9")[:2], place(PUBLIC, "10.9.0.9")[:2]) == (("", False), ("", True))


def test_an_unnumbered_card_in_the_private_network_keeps_its_address() -> None:
    found = place("10.0.0.9", subnets=SUBNETS[2:])
    assert (found.is_further, found.may_work) == (False, True)


def test_an_internal_address_does_not_become_public_after_a_boot_without_its_cable() -> None:
    assert place(PUBLIC, "10.0.5.9", subnets=SUBNETS[:1])[:2] == ("", True)
    only_ipv6 = SUBNETS[0], SUBNETS[4]
    internal_first = place_addresses((FloatingAddress(("10.0.5.9", PUBLIC)),), only_ipv6, ("office",), "private")
    assert internal_first["10.0.5.9"][:2] == ("", True)
    assert "may belong on office" in place("10.0.5.9", subnets=only_ipv6).obstacle


def test_a_providers_address_stays_public_beside_a_tunnel_without_a_subnet() -> None:
    found = place(PUBLIC, "192.88.99.9", subnets=SUBNETS[:1])
    assert (found.is_further, found.may_work) == (False, True)


def test_a_longer_prefix_wins_over_the_first_interface() -> None:
    wide = Subnet("public", ip_network("10.0.0.0/8"), on_first=True)
    assert place("10.0.5.9", subnets=(wide, *SUBNETS)).interface == "office"


def test_a_direct_mode_on_a_further_interface_is_reported() -> None:
    listeners = (Listener("web", "10.0.0.9", 80, "tcp", 80, "l2"),)
    floating = (FloatingAddress(("10.0.0.9",)),)
    settings = DataplaneSettings(
        "public", "private", "10.0.0.1", None, listeners, 1, floating=floating, subnets=SUBNETS
    )
    assert "mode l2 does not work on private" in min(settings.misplaced)
    assert settings.has_l4


@pytest.mark.parametrize(
    ("own", "other", "program", "moves"),
    [
        ([ONE_LOST], [ALL], Program.PASSES, True),
        ([ONE_LOST], [ONE_LOST], Program.PASSES, False),
        ([Links(2, 0)], [ALL], Program.PASSES, True),
        ([ONE_LOST], [ALL], Program.FAILS, False),
        ([Links()], [Links(1, 1)], Program.FAILS, True),
        ([], [ALL], Program.PASSES, False),  # Version 0.7 reports no links.
        ([ONE_LOST], [], Program.PASSES, False),
    ],
)
def test_a_table_moves_only_where_it_works_better(
    own: list[Links], other: list[Links], program: Program, moves: bool
) -> None:
    holder = Candidate("holder", Reach(links=tuple(own), program=Program.PASSES), is_holder=True)
    best, worst = rank([holder, Candidate("other", Reach(links=tuple(other), program=program))])
    assert (best.beats(worst) and not best.candidate.is_holder) == moves


@pytest.mark.parametrize(
    ("links", "heard", "yields"), [(ALL, [A], True), (ALL, [A, B], False), (Links(1, 1), [A], False)]
)
def test_a_dead_public_link_does_not_keep_a_table_from_a_partner_that_is_not_heard(links, heard, yields) -> None:
    known = KnownReaches(A)
    known.is_public_link_down, known.by_name = True, {name: Reach(name, links=(links,)) for name in heard}
    assert known.should_yield(Log().state, ONE, "", has_it=True) == yields


def test_the_clients_of_one_address_do_not_vouch_for_another_in_its_table() -> None:
    checks, working, blocked = AddressChecks(), SideCheck(), SideCheck()
    working.answering, blocked.failures = Witness("203.0.113.1"), 3
    checks.sides = {Side(ONE.name, ONE.name, False): working, Side(ONE.name, PUBLIC, False): blocked}
    for count in (1, 2):
        checks.note_clients(Log().state, {(ONE.name, 4): count}, {}, 5_000)
    assert working.served_ms == 5_000
    assert not blocked.is_disproved
