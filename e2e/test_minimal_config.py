"""Tests that the README's ten-line configuration serves clients on a new machine, and opens no other port."""

import json
import re
import socket

import pytest

from e2e.containers.doc_commands import quick_start
from gale_lab.cluster import Lab
from tests.support.clients import assert_no_failures, wait_for_answers
from tests.support.commands import filtered, run
from tests.support.connections import UNANSWERED, await_served_by, responding_nodes
from tests.support.labs import BARE
from tests.support.machines import Machine
from tests.support.waiting import STARTS_WITHIN_S, until

# lb-0 runs but is not used here. Nothing has been started on the other load balancers' machines.
OPTIONS = BARE
pytestmark = pytest.mark.thorough("starts gale-lb")


def minimal_config(lab: Lab) -> str:
    """Return the README's configuration, with the interface and the node addresses of this lab."""
    text = quick_start()
    nodes = iter([str(node.private) for node in lab.topology.node_instances])
    text = re.sub(r"10\.0\.0\.\d", lambda _: next(nodes), text)
    assert next(nodes, None) is None
    return text.replace('"eth0"', '"private"')


def unlike_one_healthy_service(machine: Machine) -> str | None:
    """Return the status if it shows anything but the quick start's service and an active machine."""
    expected = (
        "Serving 1 of 1 service, with no problems. service address members web *:80 2 healthy"
        f" load balancer address role {socket.gethostname().partition('.')[0]} {machine.ip} active"
    )
    status = machine.ctl.run("status", code=None).stdout
    return None if status.split() == expected.split() else f"{expected}, instead of {status}"


def test_ten_lines_forward_and_open_no_port_to_the_outside(lab: Lab, machines: list[Machine]) -> None:
    text = minimal_config(lab)
    assert len([line for line in text.splitlines() if line]) <= 10
    machine = machines[0]
    machine.boot(text)
    machine.await_routing()
    assert responding_nodes(lab, (machine.ip, 80), 40).keys() == {"node-0", "node-1"}
    until(lambda: unlike_one_healthy_service(machine), STARTS_WITHIN_S, pause_s=0.3)
    endpoints = [line.split()[4] for line in run(lab, machine.name, "ss -Hltun").splitlines()]
    assert endpoints
    assert all(endpoint.startswith("127.0.0.1:") for endpoint in endpoints), endpoints


def test_a_firewall_is_not_passed_unless_the_service_names_its_clients(lab: Lab, machines: list[Machine]) -> None:
    machine, text = machines[0], minimal_config(lab)
    refusal = "may keep clients from port 80/tcp of service web"

    def await_status(words: str) -> None:
        def missing() -> str | None:
            status = " ".join(machine.ctl.run("status", code=None).stdout.split())
            return None if words in status else status

        until(missing, 60, pause_s=0.3)

    def restart(config: str) -> None:
        machine.stop()
        machine.log.write_text("")
        machine.boot(config)

    with filtered(lab, machine.name, "tcp dport { 80, 81 } drop"):
        machine.boot(text)
        await_status(refusal)
        assert responding_nodes(lab, (machine.ip, 80), timeout_s=6) == {UNANSWERED: 1}
        assert "event=forwarding" not in machine.log.read_text()
    machine.reload()
    machine.await_routing()

    with filtered(lab, machine.name, "tcp dport { 80, 81 } drop"):
        nodes = text[text.index("nodes") :]
        restart(f'{text}\n[[service]]\nname = "db"\nport = 81\ntarget_port = 80\n{nodes}')
        await_status("port 81/tcp of service db")
        await_status(f"{refusal}, but gale serves them all")
        assert UNANSWERED not in responding_nodes(lab, (machine.ip, 80), 5)
        assert responding_nodes(lab, (machine.ip, 81), timeout_s=2) == {UNANSWERED: 1}
        assert 'write allow = "all"' in machine.ctl.run("service change web ports=81", code=1).stderr
        machine.config.write_text(f'{text}\nallow = "all"\n')
        machine.reload()
        await_status("with no problems")

    assert json.loads((machine.root / "var/lib/gale/interfaces").read_text()) == {"version": 1, "public": ["private"]}
    restart(text.replace('"private"', '["private", "public"]') + '\nallow = "all"\n')
    await_status("would answer on the new public interface public")
    assert "event=forwarding" not in machine.log.read_text()
    machine.ctl.run(f"service change web addresses={machine.ip}")
    await_status("with no problems")
    assert UNANSWERED not in responding_nodes(lab, (machine.ip, 80), 5)
    machine.stop()


@pytest.mark.release
def test_two_more_join_without_a_broken_connection(lab: Lab, machines: list[Machine]) -> None:
    """As in docs/CLUSTERS.md, the first load balancer restarts with the list, and then the new ones start."""
    first, *others = trio = machines[:3]
    entries = ", ".join(f'{{ ip = "{machine.ip}" }}' for machine in trio)
    alone = minimal_config(lab)
    listed = f"{alone}\n[load_balancer_quorum]\naddresses = [{entries}]\n"

    def missing() -> str | None:
        for machine in trio:
            now = machine.json("cluster status") or {}
            roles = sorted(lb["role"] for lb in now.get("load_balancers", []))
            phases = [(node["phase"], sorted(node["checks"].values())) for node in now.get("nodes", [])]
            if roles != ["follower", "follower", "leader"] or phases != [("routing", [3, 3, 3])] * 2:
                return f"three load balancers that route: {machine.name} says {roles}, {phases}"
        return None

    first.boot(alone)
    first.await_routing()
    with lab.traffic([f"{first.ip}:80"], rate=100, keep=True) as kept:
        wait_for_answers(kept, 100)
        first.stop()
        first.boot(listed)
        until(lambda: None if first.log.read_text().count("gale-lb is up") == 2 else "the first", STARTS_WITHIN_S)
        for machine in others:
            machine.boot(listed)
        until(missing, within_s=STARTS_WITHIN_S)
        wait_for_answers(kept, 100)
        for machine in others:
            assert UNANSWERED not in responding_nodes(lab, (machine.ip, 80))
    assert_no_failures(kept)


@pytest.mark.release
def test_a_reload_during_the_start_and_a_new_address(lab: Lab, machines: list[Machine]) -> None:
    machine = machines[0]
    old, new = machine.ip, f"{machine.ip.rpartition('.')[0]}.77"
    machine.boot(minimal_config(lab))
    # The lock on the interface is the first thing that a start takes.
    until(lambda: None if "@gale-lb:" in run(lab, machine.name, "ss -xa") else "the lock", STARTS_WITHIN_S)
    machine.reload()
    machine.await_routing()
    until(lambda: None if "configuration reloaded" in machine.log.read_text() else "the reload", STARTS_WITHIN_S)
    for before, after in ((old, new), (new, old)):
        run(lab, machine.name, f"ip address del {before}/24 dev private")
        run(lab, machine.name, f"ip address add {after}/24 dev private")
        await_served_by(lab, (after, 80), "node-0", "node-1")
