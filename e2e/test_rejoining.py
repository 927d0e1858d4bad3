"""Follows the advice of an agent whose cluster was made anew. It uses no systemd."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support.labs import BARE
from tests.support.machines import Machine, await_voters, create_token, empty_machines
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = BARE
pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]
HEALTH = '\n[health]\ncommand = ["true"]\n'


@pytest.fixture
def machines(lab: Lab, tmp_path: Path) -> Iterator[list[Machine]]:
    with empty_machines(lab, tmp_path) as made:
        yield made


def await_routing(asked: Machine, node: Machine) -> None:
    def missing() -> str | None:
        phases = [entry["phase"] for entry in asked.json("node list") or ()]
        return None if phases == ["routing"] else f"{phases} {node.log.read_text()}"

    until(missing, STARTS_WITHIN_S, pause_s=0.3)


def test_a_node_of_a_former_cluster_is_repaired_by_joining_again(lab: Lab, machines: list[Machine]) -> None:
    first, _, _, node = machines
    init = f"cluster init --address {first.ip.rpartition('.')[0]}.50"
    first.start(first.ctl(init))
    started = node.ctl(f"node join {first.ip} --token {create_token(first, '--role node')} --name web-9")
    config = node.root / "etc/gale/node.toml"
    config.write_text(config.read_text() + HEALTH)
    node.start(started)
    await_routing(first, node)

    first.kill()
    for place in ("etc/gale", "var/lib/gale"):
        shutil.rmtree(first.root / place)
    first.start(first.ctl(init))
    await_voters(first, first)
    until(lambda: None if "run gale-ctl node join" in node.log.read_text() else node.log.read_text(), STARTS_WITHIN_S)
    join = f"node join {first.ip} --token {create_token(first, '--role node')}"
    assert "still runs with its old settings: restart it" in node.ctl(join, code=1)
    node.kill()
    node.start(node.ctl(join))
    await_routing(first, node)
    assert HEALTH in config.read_text()
