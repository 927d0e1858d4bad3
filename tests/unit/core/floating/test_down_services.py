"""Tests when `withdraw_when_down` withdraws an address, and when it brings it back."""

from dataclasses import replace

import pytest

import gale
from gale.core.config.service import Service
from gale.core.config.shared_config import FloatingAddress, SharedConfig
from gale.core.floating.down_services import (
    FIRST_CHECKS_MS,
    RETURN_AFTER_MS,
    WITHDRAW_AFTER_MS,
    Watches,
    are_verdicts_trusted,
    down_reasons,
    watch_services,
)
from gale.core.forwarding.slots import SlotTable
from gale.core.forwarding.view import ipv6_table
from gale.core.state.cluster_state import ClusterState, LoadBalancer, Reference
from gale.core.state.commands import CANNOT_PROBE, REACHES_NO_SERVER

VIP, VIP6, OTHER = "198.51.100.20", "2001:db8::20", "198.51.100.21"
SHARED = SharedConfig(
    services=(
        Service("web", 80, addresses=(VIP, VIP6), withdraw_when_down=True),
        Service("mail", 25, addresses=(VIP, OTHER)),
    ),
    floating=(FloatingAddress((VIP, VIP6, OTHER), routed=True),),
)
UP, DOWN = SlotTable(b"\1\1", bytes(2)), SlotTable.empty(1)
STEP_MS = 500


class Site:
    def __init__(self, is_announced: bool = False) -> None:
        self.watches: Watches = {}
        self.announced = (VIP, VIP6) if is_announced else ()
        self.now_ms = 0

    def run(
        self, web: SlotTable, for_ms: int = STEP_MS, trusted: bool = True, web6: SlotTable | None = None
    ) -> set[str]:
        """Take steps, and return the addresses that are withdrawn in the end."""
        tables = {"web": web, "mail": DOWN} | ({ipv6_table("web"): web6} if web6 else {})
        state = ClusterState(reference=Reference(SHARED, False), tables=tables)
        for _ in range(for_ms // STEP_MS):
            self.now_ms += STEP_MS
            self.watches = watch_services(self.watches, state, self.announced, trusted, self.now_ms)
        return set(down_reasons(self.watches))


def test_both_changes_wait_and_a_relapse_starts_the_wait_again() -> None:
    site = Site()
    assert not (site.run(UP))
    assert not (site.run(DOWN, WITHDRAW_AFTER_MS))
    assert not (site.run(UP))
    assert not (site.run(DOWN, WITHDRAW_AFTER_MS))
    assert site.run(DOWN) == {VIP, VIP6}
    assert down_reasons(site.watches)[VIP] == "service web has no healthy member"
    assert site.run(UP, RETURN_AFTER_MS) == site.run(DOWN) == site.run(UP, RETURN_AFTER_MS) == {VIP, VIP6}
    assert down_reasons(site.watches)[VIP] == "service web has had a healthy member for less than 10 s"
    assert not site.run(UP)


def test_after_a_start_an_address_is_announced_with_the_first_healthy_member() -> None:
    site = Site()
    assert site.run(DOWN) == site.run(DOWN, 60_000) == {VIP, VIP6}
    assert not site.run(UP)


def test_a_new_service_leaves_an_announced_address_alone_until_its_checks_have_run() -> None:
    site = Site(is_announced=True)
    assert not site.run(DOWN, FIRST_CHECKS_MS)
    assert site.run(DOWN) == {VIP, VIP6}


def test_each_ip_version_follows_its_own_members() -> None:
    site = Site()
    site.run(UP)
    assert site.run(UP, 2 * WITHDRAW_AFTER_MS, web6=DOWN) == {VIP6}


def test_doubtful_verdicts_withdraw_nothing_and_bring_nothing_back() -> None:
    site = Site()
    assert not (site.run(UP))
    assert not (site.run(DOWN, 60_000, trusted=False))
    assert site.run(DOWN, 2 * WITHDRAW_AFTER_MS) == site.run(DOWN, 60_000, trusted=False) == {VIP, VIP6}


@pytest.mark.parametrize(
    ("doubts", "has_quorum", "expected"),
    [
        ([REACHES_NO_SERVER] * 3, True, True),
        ([CANNOT_PROBE, "", ""], True, True),
        ([CANNOT_PROBE] * 3, True, False),
        ([REACHES_NO_SERVER], True, True),
        ([CANNOT_PROBE], True, False),
        ([REACHES_NO_SERVER, "", ""], False, False),
        (["", "", ""], False, True),
    ],
)
def test_a_load_balancers_own_fault_is_not_believed(doubts: list[str], has_quorum: bool, expected: bool) -> None:
    known = LoadBalancer("", "", gale.__version__, SHARED)
    state = ClusterState(load_balancers={str(at): replace(known, doubt=doubt) for at, doubt in enumerate(doubts)})
    assert are_verdicts_trusted(state, has_quorum, doubts[0]) == expected
