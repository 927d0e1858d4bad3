"""Tests simultaneous edits on real load balancers, and the warnings that need a real machine."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from gale_lab.cluster import Lab
from tests.support.connections import UNANSWERED, listen, responding_nodes
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER
from tests.support.listed_nodes import relax_checks
from tests.support.waiting import until

pytestmark = pytest.mark.release  # tests/rpc/test_members.py has the quick form.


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
