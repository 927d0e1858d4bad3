"""Tests the playbooks with ansible/wireguard-hosts.ini: gale creates the network, and nodes join and leave it."""

import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.containers.base import ROOT
from e2e.containers.fleet import CHECKOUT, PLAYBOOKS, Fleet, booted
from e2e.containers.machines import in_network
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(7200)]
SAMPLE = ROOT / "ansible/wireguard-hosts.ini"
INVENTORY = "ansible/hosts.ini"
LBS = ("10.78.1.10", "10.78.1.11", "10.78.1.12")
SETTLES_WITHIN_S = 30.0


@pytest.fixture(scope="module")
def fleet(package: Path) -> Iterator[Fleet]:
    with booted(package) as machines:
        yield machines


def write_inventory(fleet: Fleet, *nodes: str) -> None:
    """Write the sample inventory with only these nodes. It uses wireguard-go, since the kernel may lack WireGuard."""
    others = {f"node-{number}.local" for number in range(3)} - {f"{node}.local" for node in nodes}
    lines = [line for line in SAMPLE.read_text().splitlines() if line not in others]
    lines.insert(lines.index("[all:vars]") + 1, "gale_wireguard_go=true")
    fleet.operator.write(f"{CHECKOUT}/{INVENTORY}", "\n".join([*lines, ""]))


def answered_by(lb: str, count: int = 40) -> Counter[str]:
    """Send requests through a load balancer, and count the responses of each node."""
    target = f"http://{lb}:8080/n[1-{count}]"
    command = in_network("curl", "-sS", "--max-time", "10", "-H", "Connection: close", target)
    result = subprocess.run(command, check=True, capture_output=True, text=True)
    return Counter(line.split()[0] for line in result.stdout.splitlines())


def missing_nodes(*nodes: str) -> str | None:
    """Return None if every load balancer forwards to exactly these nodes, and otherwise who responded."""
    seen = {lb: dict(answered_by(lb)) for lb in LBS}
    return None if all(set(counts) == set(nodes) for counts in seen.values()) else str(seen)


def test_a_fleet_in_a_wireguard_network(fleet: Fleet, capfd: pytest.CaptureFixture[str]) -> None:
    """This is a single test, because each step builds on the previous one."""
    lb, leaving = fleet.machines["lb-1"], fleet.machines["node-0"]
    with capfd.disabled():
        write_inventory(fleet, "node-0", "node-1")
        for playbook in PLAYBOOKS:
            assert all(fleet.play(playbook, INVENTORY).values())
        until(lambda: missing_nodes("node-0", "node-1"), SETTLES_WITHIN_S)
        assert "gale0" in leaving.run("ip link")
        for playbook in PLAYBOOKS:
            assert not any(fleet.play(playbook, INVENTORY, f"{playbook}, again").values())

        write_inventory(fleet, "node-0", "node-1", "node-2")
        changed = fleet.play("node.yml", INVENTORY, "node.yml with another node")
        assert {name for name, count in changed.items() if count} == {"node-2"}
        until(lambda: missing_nodes("node-0", "node-1", "node-2"), SETTLES_WITHIN_S)

        lb.run("gale-ctl node expel node-0")
        until(lambda: missing_nodes("node-1", "node-2"), SETTLES_WITHIN_S)
        leaving.run("apt-get purge -y -q gale")
        assert "gale0" not in leaving.run("ip link")
        assert not leaving.run("systemctl list-units --failed --no-legend")
        write_inventory(fleet, "node-1", "node-2")
        for playbook in PLAYBOOKS:
            assert not any(fleet.play(playbook, INVENTORY, f"{playbook} without a node").values())

        write_inventory(fleet, "node-0", "node-1", "node-2")
        assert fleet.play("node.yml", INVENTORY, "node.yml with it again")["node-0"]
        until(lambda: missing_nodes("node-0", "node-1", "node-2"), SETTLES_WITHIN_S)
