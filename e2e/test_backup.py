"""Tests that a backup brings a cluster back after its machines are lost."""

import json
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from gale.cli.ctl import main
from gale_lab.cluster import Lab
from tests.support.commands import gale
from tests.support.labs import lenient_lab
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.thorough("it installs load balancers again"), pytest.mark.discards]

OPTIONS = lenient_lab(nodes=4)
LBS, NODES = ("lb-0", "lb-1", "lb-2"), ("node-0", "node-1", "node-2", "node-3")
BANNED_CLIENT = "10.77.1.201"


def run_ctl(lab: Lab, at: str, *arguments: str) -> Result:
    """Run gale-ctl in this process, which saves a second each time, on the socket of a load balancer."""
    server = f"unix:{lab.store.state(at)}.sock"
    return CliRunner().invoke(main, [*arguments, "-o", "json", "--timeout", "60", "--server", server])


def ctl(lab: Lab, *arguments: str, at: str = "lb-0") -> Any:
    result = run_ctl(lab, at, *arguments)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def succeeds(lab: Lab, *arguments: str, at: str = "lb-0") -> None:
    """Repeat a command until the cluster is ready for it."""
    until(
        lambda: result.output if (result := run_ctl(lab, at, *arguments)).exit_code else None,
        STARTS_WITHIN_S,
        pause_s=0.5,
    )


def destroy(lab: Lab, *names: str) -> None:
    """Leave nothing of these load balancers: no process, no program in the kernel, and no disk."""
    for name in names:
        lab.kill(name)
    for name in names:
        assert gale(lab, name, "lb", "--config", str(lab.store.config(name)), "--detach").returncode == 0
        shutil.rmtree(lab.store.state(name))


def answers(lab: Lab, at: str, port: int, count: int, client: str = "") -> Counter[str]:
    """Count the answers of each node to a client's requests."""
    url = f"http://{lab.topology.instance(at).public}:{port}/"
    command = ["curl", "-s", "-m", "2" if client else "20", "-H", "Connection: close", *[url] * count]
    return Counter(
        lab.run(lab.topology.usual_client.name, command + ["--interface", client] * bool(client)).stdout.split()
    )


def settings(lab: Lab, at: str) -> dict[str, Any]:
    nodes = {node["id"]: (node["phase"], node["weight"]) for node in ctl(lab, "node", "list", at=at)}
    shown = (("service", "list"), ("config", "history"), ("client", "list"))
    return {"nodes": nodes, **{words[0]: ctl(lab, *words, at=at) for words in shown}}


def serves_as_before(lab: Lab, before: dict[str, Any], at: str) -> None:
    until(lambda: None if (now := settings(lab, at)) == before else f"{now} is not {before}", 20, pause_s=0.3)
    for name in LBS:
        until(lambda name=name: None if answers(lab, name, 81, 1) else f"{name} does not serve", STARTS_WITHIN_S)
        served = answers(lab, name, 81, 60)
        assert served.total() == 60
        assert served.keys() <= {"node-2", "node-3"}
        assert served["node-2"] > 40


def test_everything_comes_back_after_all_three_machines_are_lost_and_after_two_are(lab: Lab, tmp_path: Path) -> None:
    file = str(tmp_path / "gale.backup")
    succeeds(lab, "service", "set", "shop", "--port", "81", "--target-port", "80", "--owner", "team")
    client = lab.topology.usual_client.name
    assert lab.run(client, ["ip", "address", "add", f"{BANNED_CLIENT}/32", "dev", "lo"]).returncode == 0
    until(lambda: None if answers(lab, "lb-0", 81, 1, BANNED_CLIENT) else "the client is not served", STARTS_WITHIN_S)
    ctl(lab, "client", "ban", BANNED_CLIENT, "--for", "1h")
    ctl(lab, "node", "drain", "node-0")
    ctl(lab, "node", "ban", "node-1")
    ctl(lab, "node", "weight", "node-2", "20")
    before = settings(lab, "lb-0")
    ctl(lab, "backup", file, at="lb-1")

    for name in NODES[:3]:  # These nodes report only after the restore.
        lab.kill(name)
    destroy(lab, *LBS)
    assert not answers(lab, "lb-0", 81, 1, BANNED_CLIENT)
    for name in LBS:
        lab.start(name)
    succeeds(lab, "restore", file, at="lb-2")
    for name in NODES[:3]:
        lab.start(name)
    serves_as_before(lab, before, "lb-1")
    assert not answers(lab, "lb-0", 81, 1, BANNED_CLIENT)

    # Two machines begin a new log while the third is down. Only that one has the services, and gives them back.
    lab.kill("lb-2")
    destroy(lab, "lb-0", "lb-1")
    for name in ("lb-0", "lb-1"):
        lab.start(name)
    succeeds(lab, "config", "export")
    lab.start("lb-2")
    until(lambda: None if "backup --local" in lab.log("lb-2") else "no advice", STARTS_WITHIN_S)
    Path(file).unlink()
    succeeds(lab, "backup", "--local", file, at="lb-2")
    ctl(lab, "restore", file)
    lab.stop("lb-2")
    for name in ("journal", "meta", "snapshot"):
        (lab.store.state("lb-2") / name).unlink(missing_ok=True)
    lab.start("lb-2")
    succeeds(lab, "cluster", "status", "--strong", at="lb-2")
    serves_as_before(lab, before, "lb-2")
