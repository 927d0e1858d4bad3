"""Follows the advice of an agent whose cluster was made anew. It uses no systemd."""

import shutil

import pytest

from e2e.test_joining import OPTIONS, Machine, await_voters, create_token, machines  # noqa: F401 - for the fixtures
from gale_lab.cluster import Lab
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.thorough("starts daemons"), pytest.mark.discards, pytest.mark.timeout(600)]
HEALTH = '\n[health]\ncommand = ["true"]\n'


def await_routing(asked: Machine, node: Machine) -> None:
    def missing() -> str | None:
        phases = [entry["phase"] for entry in asked.json("node list") or ()]
        return None if phases == ["routing"] else f"{phases} {node.log.read_text()}"

    until(missing, STARTS_WITHIN_S, pause_s=0.3)


def test_a_node_of_a_former_cluster_is_repaired_by_joining_again(lab: Lab, machines: list[Machine]) -> None:  # noqa: F811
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
