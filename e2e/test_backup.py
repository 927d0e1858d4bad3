"""Tests that a backup brings a cluster back after its machines are lost."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gale_lab.cluster import Lab
from tests.support.commands import further_addresses, gale
from tests.support.connections import await_served_by, further_server, is_answered, responding_nodes, service_endpoint
from tests.support.ctl import Ctl, ExitCodes
from tests.support.labs import CLUSTER
from tests.support.listed_nodes import edit
from tests.support.reconfigure import reconfigure
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.discards]

OPTIONS = CLUSTER
LBS, NODES = ("lb-0", "lb-1", "lb-2"), ("node-0", "node-1", "node-2")
BANNED_CLIENT, FOURTH_NODE = "10.77.1.201", "10.77.2.103"


@pytest.fixture(autouse=True)
def _fourth_node(lab: Lab) -> Iterator[None]:
    """List a further address of node-2 as node-3, in every load balancer's file."""
    reconfigure(lab, checks_timeout="3s")
    with further_addresses(lab, "node-2", FOURTH_NODE), further_server(lab, "node-2", (FOURTH_NODE, 80), "node-3"):
        for name in LBS:
            edit(lab, lambda text: f'{text}[[node]]\nname = "node-3"\naddress = "{FOURTH_NODE}"\n', name)
        await_served_by(lab, service_endpoint(lab), *NODES, "node-3")
        yield


def await_cluster(lab: Lab, name: str) -> None:
    """Wait until a load balancer has a quorum, and the log has a configuration."""
    ctl = Ctl.of(lab, name)
    until(lambda: ctl.run("status --strong", code=None).stderr or None, STARTS_WITHIN_S, pause_s=0.3)
    until(lambda: None if ctl.json("config history") else "a first revision", STARTS_WITHIN_S, pause_s=0.3)


def destroy(lab: Lab, *names: str) -> None:
    """Leave nothing of these load balancers: no process, no program in the kernel, and no disk."""
    for name in names:
        lab.kill(name)
    for name in names:
        assert gale(lab, name, "lb", "--config", str(lab.store.config(name)), "--detach").returncode == 0
        shutil.rmtree(lab.store.state(name))


def settings(lab: Lab, at: str, code: ExitCodes = 0) -> dict[str, Any]:
    nodes = {node["id"]: (node["phase"], node["weight"]) for node in Ctl.of(lab, at).json("node list")}
    shown = (("service", "list"), ("config", "history"), ("client", "list"))
    return {"nodes": nodes, **{words[0]: Ctl.of(lab, at).json(*words, code=code) for words in shown}}


def serves_as_before(lab: Lab, before: dict[str, Any], at: str) -> None:
    # `service list` exits with 1 until the first member has passed its checks.
    until(lambda: None if (now := settings(lab, at, (0, 1))) == before else f"{now} is not {before}", 20, pause_s=0.3)
    assert settings(lab, at) == before  # From now on, every command must exit with 0.
    for name in LBS:
        until(
            lambda name=name: (
                None if is_answered(lab, service_endpoint(lab, 81, lb=name)) else f"{name} does not serve"
            ),
            STARTS_WITHIN_S,
        )
        served = responding_nodes(lab, service_endpoint(lab, 81, lb=name), 60)
        assert served.total() == 60
        assert served.keys() <= {"node-2", "node-3"}
        assert served["node-2"] > 40


def test_everything_comes_back_after_all_three_machines_are_lost_and_after_two_are(lab: Lab, tmp_path: Path) -> None:
    ctl = Ctl.of(lab)
    file = str(tmp_path / "gale.backup")
    ctl("service set shop --port 81 --target-port 80 --owner team")
    client = lab.topology.usual_client.name
    assert lab.run(client, ["ip", "address", "add", f"{BANNED_CLIENT}/32", "dev", "lo"]).returncode == 0
    until(
        lambda: (
            None if is_answered(lab, service_endpoint(lab, 81), source=BANNED_CLIENT) else "the client is not served"
        ),
        STARTS_WITHIN_S,
    )
    ctl("client ban", BANNED_CLIENT, "--for", "1h")
    ctl("node drain node-0")
    ctl("node ban node-1")
    ctl("node weight node-2 20")
    before = settings(lab, "lb-0")
    Ctl.of(lab, "lb-1").json("backup", file)

    for name in NODES:  # These nodes report only after the restore.
        lab.kill(name)
    destroy(lab, *LBS)
    assert not is_answered(lab, service_endpoint(lab, 81), source=BANNED_CLIENT)
    for name in LBS:
        lab.start(name)
    await_cluster(lab, "lb-2")
    Ctl.of(lab, "lb-2").json("restore", file)
    for name in NODES:
        lab.start(name)
    serves_as_before(lab, before, "lb-1")
    assert not is_answered(lab, service_endpoint(lab, 81), source=BANNED_CLIENT)

    # Two machines begin a new log while the third is down. Only that one has the services, and gives them back.
    lab.kill("lb-2")
    destroy(lab, "lb-0", "lb-1")
    for name in ("lb-0", "lb-1"):
        lab.start(name)
    await_cluster(lab, "lb-0")
    logged = len(lab.log("lb-2"))
    lab.start("lb-2")
    until(lambda: None if "backup --local" in lab.log("lb-2")[logged:] else "no advice", STARTS_WITHIN_S)
    Path(file).unlink()
    Ctl.of(lab, "lb-2").json("backup --local", file)
    ctl("restore", file)
    lab.stop("lb-2")
    for name in ("journal", "meta", "snapshot"):
        (lab.store.state("lb-2") / name).unlink(missing_ok=True)
    logged = len(lab.log("lb-2"))
    lab.start("lb-2")
    await_cluster(lab, "lb-2")
    # The two logs number the nodes differently, so the connections of the previous programs end at the takeover.
    until(lambda: None if "event=forwarding" in lab.log("lb-2")[logged:] else "no takeover", STARTS_WITHIN_S)
    serves_as_before(lab, before, "lb-2")
