"""Tests the commands for members, keys and nodes on real load balancers, and warnings that need a real machine."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from e2e import test_agentless, test_minimal_config
from e2e.test_minimal_config import gale_lb, missing_routing, responding_node
from gale_lab.cluster import Lab
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("starts gale-ctl many times; tests/rpc/test_members.py has the quick form")

KEEPS_CONNECTION = """
import http.client, sys
while True:
    connection = http.client.HTTPConnection(sys.argv[1])
    def ask():
        connection.request("GET", "/")
        return connection.getresponse().read().decode().strip()
    if ask() == sys.argv[2]:
        break
    connection.close()
for _ in sys.stdin:
    print(ask(), flush=True)
"""
OLDER_FORM = """
[public_interface]
net_interface_public = "private"
clients_port = 80

[[node]]
address = "{}"

[[node]]
address = "{}"
"""
LISTENS = (
    "import socket, sys; server = socket.create_server(('', 2222)); input(); print('up', flush=True); sys.stdin.read()"
)


def ctl(lab: Lab, name: str, line: str, code: int | None = 0) -> str:
    result = lab.run(name, [sys.executable, "-m", "gale.cli.ctl", *shlex.split(line)], timeout_s=120)
    assert code in (None, result.returncode), result.stdout + result.stderr
    return result.stderr + result.stdout


def data(lab: Lab, name: str, line: str) -> Any:
    return json.loads(ctl(lab, name, f"{line} -o json"))


@contextmanager
def program(lab: Lab, name: str, *words: str) -> Iterator[Any]:
    """Run Python on a machine. The yielded function sends it a line, and returns its answer."""
    command = lab.command(name, [sys.executable, "-c", *words])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as running:

        def ask() -> str:
            print(file=running.stdin, flush=True)
            return running.stdout.readline().strip()

        yield ask


def until_output_contains(lab: Lab, line: str, words: str, code: int | None = 0) -> None:
    """Repeat a command until its output has these words."""
    until(lambda: None if words in (output := ctl(lab, "lb-1", line, code)) else f"{words}: {output}", within_s=20)


def served_by(lab: Lab, *nodes: str) -> None:
    def missing() -> str | None:
        seen = {responding_node(lab, "lb-1") for _ in range(16)}
        return None if seen == set(nodes) else f"answers of {nodes}: they come from {seen}"

    until(missing, within_s=20)


@pytest.mark.lab(test_minimal_config.OPTIONS)
def test_members_of_a_service_without_a_list_are_drained_removed_and_added(lab: Lab, tmp_path: Path) -> None:
    first, second = (str(node.private) for node in lab.topology.node_instances)
    own, text = str(lab.topology.instance("lb-1").private), OLDER_FORM.format(first, second)
    with gale_lb(lab, "lb-1", tmp_path, text) as log:
        until(lambda: missing_routing(log), within_s=STARTS_WITHIN_S)
        with program(lab, "client", KEEPS_CONNECTION, own, "node-0") as ask:
            assert ask() == "node-0"
            until_output_contains(lab, f"member drain default {first} --wait --within 500ms", "1 flows left", code=1)
            served_by(lab, "node-1")
            assert ask() == "node-0"
            assert "1 draining" in ctl(lab, "lb-1", "status")
        assert "all flows have ended" in ctl(lab, "lb-1", f"member drain default {first} --wait --within 1m")

        # A reload of the edited file keeps what the command changed.
        (tmp_path / "lb-1.toml").write_text(f"{text}weight = 2\n")
        pid = lab.run("lb-1", ["ss", "--listening", "--tcp", "--processes"]).stdout
        os.kill(int(re.findall(r"pid=(\d+)", pid)[0]), signal.SIGHUP)
        until_output_contains(lab, "config history", "weight 1 -> 2")
        served_by(lab, "node-1")

        until_output_contains(lab, f"node remove {first}", f"node {first}: forgotten", code=None)
        assert [node["id"] for node in data(lab, "lb-1", "node list")] == [second]
        ctl(lab, "lb-1", f"member add default {first}")
        served_by(lab, "node-0", "node-1")
        with program(lab, "client", KEEPS_CONNECTION, own, "node-1") as ask:
            assert ask() == "node-1"
            undo = data(lab, "lb-1", f"member remove default {second}")["undo"]
            served_by(lab, "node-0")
            assert ask() == "node-1"
        ctl(lab, "lb-1", undo.removeprefix("gale-ctl "))
        served_by(lab, "node-0", "node-1")


@pytest.mark.lab(test_agentless.OPTIONS)
def test_three_load_balancers_are_edited_at_once_and_all_are_asked_before_a_change(lab: Lab) -> None:
    names, nodes = ["lb-0", "lb-1", "lb-2"], [node.name for node in lab.topology.node_instances]
    unheld = str(lab.topology.instance("lb-0").public).rpartition(".")[0] + ".77"
    client, last = lab.topology.usual_client, lab.topology.instance("lb-2")
    try:
        with program(lab, "lb-2", LISTENS) as ask:
            assert ask() == "up"
            (warning,) = data(lab, "lb-0", "service set vip --port 2222 --dry-run")["warnings"]
            assert f"takes port 2222/tcp from a program on load balancer {last.private}" in warning

        line = f"service set vip --port 81 --target-port 80 --address {unheld} --set nodes=[]"
        assert "none answers ARP" in ctl(lab, "lb-0", line)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name, node: ctl(lab, name, f"member add vip {node}"), names, nodes))
        assert [share["node"] for share in data(lab, "lb-1", "service show vip")["shares"]] == nodes

        def reported(count: int) -> str | None:
            problems = [lb["problems"] for lb in data(lab, "lb-0", "status")["load_balancers"]]
            reporting = sum(unheld in by_kind.get("service addresses", "") for by_kind in problems)
            return None if reporting == count else f"{count} load balancers that report it: {problems}"

        until(lambda: reported(3), within_s=10)
        assert "none answers ARP" in ctl(lab, "lb-0", f"explain {client.public}:40000 {unheld}:81")
        # One load balancer with the address is enough, as with keepalived.
        lab.run("lb-2", ["ip", "address", "add", f"{unheld}/32", "dev", "lo"]).check_returncode()
        until(lambda: reported(0), within_s=10)
        lab.run("lb-2", ["ip", "address", "del", f"{unheld}/32", "dev", "lo"]).check_returncode()
        until(lambda: reported(3), within_s=10)
        # A route to the address is enough too, once a client has used it.
        lab.run(client.name, ["ip", "route", "add", unheld, "via", str(last.public)]).check_returncode()
        assert lab.run(client.name, ["curl", "--silent", f"http://{unheld}:81/"]).stdout.startswith("node-")
        until(lambda: reported(0), within_s=10)
    finally:
        lab.run(client.name, ["ip", "route", "del", unheld])
        lab.run("lb-2", ["ip", "address", "del", f"{unheld}/32", "dev", "lo"])
        ctl(lab, "lb-0", "service remove vip")
