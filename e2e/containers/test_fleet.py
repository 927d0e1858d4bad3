"""Runs the playbooks over SSH from the operator's machine, with each of the sample inventories.

Each inventory has a single test, because each step builds on the previous one.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.containers.base import ROOT
from e2e.containers.fleet import CHECKOUT, NUMBERS, OPERATOR, PLAYBOOK_TIMEOUT_S, Fleet, booted
from e2e.containers.machines import run_in_network
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(7200)]
PLAIN, WIREGUARD = "ansible/e2e-hosts.ini", "ansible/hosts.ini"
LBS = ("10.78.1.10", "10.78.1.11", "10.78.1.12")
SETTLES_WITHIN_S = 30.0


@pytest.fixture
def fleet(package: Path) -> Iterator[Fleet]:
    with booted(package) as machines:
        yield machines


def test_the_playbooks_are_idempotent_and_their_cluster_passes_the_tests_of_hosts(fleet: Fleet) -> None:
    for name in NUMBERS:
        assert fleet.operator.run(f"getent hosts {name}.local").split()[0].startswith("10.78.1.")
    assert all(fleet.play(PLAIN).values())
    assert fleet.play(PLAIN) == dict.fromkeys(NUMBERS, 0)
    tests = f"python -m pytest -v --durations=0 --durations-min=1 e2e/hosts --inventory {PLAIN}"
    fleet.operator.run(f"{OPERATOR} {tests}", within_s=2 * PLAYBOOK_TIMEOUT_S)


def write_inventory(fleet: Fleet, *nodes: str) -> None:
    """Write the sample inventory with only these nodes. It uses wireguard-go, since the kernel may lack WireGuard."""
    others = {f"node-{number}.local" for number in range(3)} - {f"{node}.local" for node in nodes}
    lines = [line for line in (ROOT / "ansible/wireguard-hosts.ini").read_text().splitlines() if line not in others]
    lines.insert(lines.index("[all:vars]") + 1, "gale_wireguard_go=true")
    fleet.operator.write(f"{CHECKOUT}/{WIREGUARD}", "\n".join([*lines, ""]))


def await_nodes(*nodes: str) -> None:
    """Wait until every load balancer forwards to exactly these nodes."""

    def missing() -> str | None:
        curl = "curl -sS --max-time 10 -H 'Connection: close' 'http://{}:8080/n[1-40]'"
        seen = {lb: {line.split()[0] for line in run_in_network(curl.format(lb)).splitlines()} for lb in LBS}
        return None if all(names == set(nodes) for names in seen.values()) else str(seen)

    until(missing, SETTLES_WITHIN_S)


def test_gale_creates_a_wireguard_network_that_nodes_join_and_leave(fleet: Fleet) -> None:
    lb, leaving = fleet.machines["lb-1"], fleet.machines["node-0"]
    write_inventory(fleet, "node-0", "node-1")
    assert all(fleet.play(WIREGUARD).values())
    await_nodes("node-0", "node-1")
    assert "gale0" in leaving.run("ip link")
    assert not any(fleet.play(WIREGUARD).values())

    write_inventory(fleet, "node-0", "node-1", "node-2")
    assert {name for name, count in fleet.play(WIREGUARD, "node.yml").items() if count} == {"node-2"}
    await_nodes("node-0", "node-1", "node-2")

    lb.run("gale-ctl node expel node-0")
    await_nodes("node-1", "node-2")
    leaving.run("apt-get purge -y -q gale")
    assert "gale0" not in leaving.run("ip link")
    assert not leaving.run("systemctl list-units --failed --no-legend")
    write_inventory(fleet, "node-1", "node-2")
    assert not any(fleet.play(WIREGUARD).values())

    write_inventory(fleet, "node-0", "node-1", "node-2")
    assert fleet.play(WIREGUARD, "node.yml")["node-0"]
    await_nodes("node-0", "node-1", "node-2")
