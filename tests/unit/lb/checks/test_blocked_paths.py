"""Tests that a blocked data path of an l4 service does not take the service's last member."""

import pytest

from gale.core.conditions import problems_by_code
from tests.unit.check_rig import LONG, PASSING, SILENT, A, B, Rig, web
from tests.unit.check_rig import rig_fixture as rig_fixture

A6, B6 = "fd00::a", "fd00::b"
CHECKS = pytest.mark.parametrize("check", ["", "check = { tcp = 22 }\n"], ids=["member check", "machine check"])


def start(rig: Rig, *nodes: str, check: str = "", keys: str = "") -> None:
    """Start a service whose clients use IPv6, so that their path differs from that of the checks."""
    tables = (f'[[node]]\naddress = "{node}"\naddress6 = "{A6 if node == A else B6}"\n{check}' for node in nodes)
    rig.load(web(f'addresses = ["2001:db8::1"]{keys}') + "".join(tables), 4)
    assert rig.serving()


def block(rig: Rig, *addresses: str) -> set[str]:
    """Let only these addresses be silent, and return the members that are in use afterwards."""
    rig.answer = lambda address, _: SILENT if address in addresses else PASSING
    rig.wait(12)
    state = rig.lb.state  # The maps would not do, because a silent member that has failed keeps its slots for a while.
    return {node.info.address for node in state.nodes.values() if node.number in state.slot_owners("web")}


@CHECKS
def test_the_only_member_is_named_and_stays_in_use(rig: Rig, check: str) -> None:
    start(rig, A, check=check)
    assert (block(rig, A6), rig.failures(), rig.cut) == ({A}, [], False)
    assert f"{A6} port 80" in problems_by_code(rig.lb.conditions)["ways to nodes"]
    assert (block(rig), problems_by_code(rig.lb.conditions)) == ({A}, {})


@LONG
@CHECKS
def test_the_last_member_stays_until_another_can_replace_it(rig: Rig, check: str) -> None:
    start(rig, A, B, check=check)
    assert block(rig, A6) == {B}
    assert block(rig, A6, B6) == {B}
    assert block(rig, B6) == {A}


def test_members_that_are_blocked_together_do_not_all_fail(rig: Rig) -> None:
    start(rig, A, B)
    assert block(rig, A6, B6)


def test_a_backup_replaces_a_blocked_member(rig: Rig) -> None:
    start(rig, A, B, keys=f', nodes = ["{A}", {{ node = "{B}", backup = true }}]')
    assert block(rig, A6) == {B}


def test_the_last_member_still_fails_its_own_check(rig: Rig) -> None:
    start(rig, A)
    assert (block(rig, A6), block(rig, A6, A)) == ({A}, set())


def test_the_last_member_fails_if_another_site_takes_over(rig: Rig) -> None:
    start(rig, A, keys=", withdraw_when_down = true")
    assert block(rig, A6) == set()
