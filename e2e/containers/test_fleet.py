"""Runs the playbooks over SSH and then the tests of e2e/hosts, both from the operator's machine."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.containers.fleet import NUMBERS, PLAYBOOKS, Fleet, booted

pytestmark = [pytest.mark.release, pytest.mark.timeout(7200)]
INVENTORY = "ansible/e2e-hosts.ini"


@pytest.fixture(scope="module")
def fleet(package: Path) -> Iterator[Fleet]:
    with booted(package) as machines:
        yield machines


def test_the_playbooks_set_up_a_working_cluster_and_are_idempotent(
    fleet: Fleet, capfd: pytest.CaptureFixture[str]
) -> None:
    """This is a single test, because each step builds on the previous one."""
    for name in NUMBERS:
        assert fleet.operator.run(f"getent hosts {name}.local").split()[0].startswith("10.78.1.")
    with capfd.disabled():
        for playbook in PLAYBOOKS:
            assert all(fleet.play(playbook, INVENTORY).values())
        for playbook in PLAYBOOKS:
            again = fleet.play(playbook, INVENTORY, f"{playbook}, again")
            assert list(again.values()) == [0, 0, 0]
        fleet.test(INVENTORY)
