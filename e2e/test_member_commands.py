"""Tests the commands for members, keys and nodes on real load balancers, and warnings that need a real machine."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support.connections import UNANSWERED, await_served_by, connect_to_node, listen, node_of, responding_nodes
from tests.support.ctl import Ctl
from tests.support.labs import BARE, CLUSTER
from tests.support.listed_nodes import relax_checks
from tests.support.machines import empty_machines
from tests.support.waiting import until

pytestmark = pytest.mark.release  # tests/rpc/test_members.py has the quick form.

OLDER_FORM = """
[public_interface]
net_interface_public = "private"
clients_port = 80

[[node]]
address = "{}"

[[node]]
address = "{}"
"""


def until_output_contains(ctl: Ctl, line: str, words: str, code: int | None = 0) -> None:
    """Repeat a command until its output has these words."""
    until(lambda: None if words in (output := ctl(line, code=code)) else f"{words}: {output}", within_s=20)


@pytest.mark.lab(BARE)
def test_members_of_a_service_without_a_list_are_drained_removed_and_added(lab: Lab, tmp_path: Path) -> None:
    first, second = (str(node.private) for node in lab.topology.node_instances)
    text = OLDER_FORM.format(first, second)
    with empty_machines(lab, tmp_path) as (machine, *_):
        ctl, web = machine.ctl, (machine.ip, 80)
        machine.boot(text)
        machine.await_routing()
        with connect_to_node(lab, web, "node-0") as kept:
            assert node_of(kept) == "node-0"
            until_output_contains(ctl, f"member drain default {first} --wait --within 500ms", "1 flows left", code=1)
            await_served_by(lab, web, "node-1")
            assert node_of(kept) == "node-0"
            assert "1 draining" in ctl("status")
        assert "all flows have ended" in ctl(f"member drain default {first} --wait --within 1m")

        # A reload of the edited file keeps what the command changed.
        machine.config.write_text(f"{text}weight = 2\n")
        machine.reload()
        until_output_contains(ctl, "config history", "weight 1 -> 2")
        await_served_by(lab, web, "node-1")

        until_output_contains(ctl, f"node remove {first}", f"node {first}: forgotten", code=None)
        assert [node["id"] for node in ctl.json("node list")] == [second]
        ctl(f"member add default {first}")
        await_served_by(lab, web, "node-0", "node-1")
        with connect_to_node(lab, web, "node-1") as kept:
            assert node_of(kept) == "node-1"
            undo = ctl.json(f"member remove default {second}")["undo"]
            await_served_by(lab, web, "node-0")
            assert node_of(kept) == "node-1"
        ctl(undo.removeprefix("gale-ctl "))
        await_served_by(lab, web, "node-0", "node-1")


@pytest.mark.lab(CLUSTER)
def test_three_load_balancers_are_edited_at_once_and_all_are_asked_before_a_change(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    relax_checks(lab)
    names, nodes = ["lb-0", "lb-1", "lb-2"], [node.name for node in lab.topology.node_instances]
    unheld = str(lab.topology.instance("lb-0").public).rpartition(".")[0] + ".77"
    client, last = lab.topology.usual_client, lab.topology.instance("lb-2")
    try:
        with listen(lab, "lb-2", 2222):
            (warning,) = ctl.json("service set vip --port 2222 --dry-run")["warnings"]
            assert f"takes port 2222/tcp from a program on load balancer {last.private}" in warning

        line = f"service set vip --port 81 --target-port 80 --address {unheld} --set nodes=[]"
        assert "none answers ARP" in ctl(line)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name, node: Ctl.of(lab, name, process=True)(f"member add vip {node}"), names, nodes))
        assert [share["node"] for share in Ctl.of(lab, "lb-1").json("service show vip")["shares"]] == nodes

        def reported(count: int) -> str | None:
            problems = [lb["problems"] for lb in ctl.json("status")["load_balancers"]]
            reporting = sum(unheld in by_kind.get("service addresses", "") for by_kind in problems)
            return None if reporting == count else f"{count} load balancers that report it: {problems}"

        until(lambda: reported(3), within_s=10, pause_s=0.2)
        assert "none answers ARP" in ctl(f"explain --timeout 100 {client.public}:40000 {unheld}:81")
        # One load balancer with the address is enough, as with keepalived.
        lab.run("lb-2", ["ip", "address", "add", f"{unheld}/32", "dev", "lo"]).check_returncode()
        until(lambda: reported(0), within_s=10, pause_s=0.2)
        lab.run("lb-2", ["ip", "address", "del", f"{unheld}/32", "dev", "lo"]).check_returncode()
        until(lambda: reported(3), within_s=10, pause_s=0.2)
        # A route to the address is enough too, once a client has used it.
        lab.run(client.name, ["ip", "route", "add", unheld, "via", str(last.public)]).check_returncode()
        assert UNANSWERED not in responding_nodes(lab, (unheld, 81))
        until(lambda: reported(0), within_s=10, pause_s=0.2)
    finally:
        lab.run(client.name, ["ip", "route", "del", unheld])
        lab.run("lb-2", ["ip", "address", "del", f"{unheld}/32", "dev", "lo"])
