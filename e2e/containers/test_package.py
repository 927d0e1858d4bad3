"""The Debian package and the units in it, on machines that boot: installed, started, troubled, removed, purged.

One load balancer and one node, which are all the cluster there is. The node's service answers with its name.
"""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.containers import web_servers
from e2e.containers.base import SUITES, make_base
from e2e.containers.machines import Machine, network
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400), pytest.mark.parametrize("suite", SUITES, indirect=True)]
EXPOSURE_MAX = 3.0
SERVES_WITHIN_S = 90.0
LOG = "journalctl --no-pager --output=cat -u gale-lb"  # The status shows a reload for a second only.
LB_TOML = """
[private_interface]
net_interface_private = "eth2"
node_port = 7070
api_port = 5555
load_balancer_port = 9090
[public_interface]
net_interface_public = "eth1"
clients_port = 8080
[node_health]
checks_before_routing = 3
checks_timeout = "2s"
black_list_after_fails = 5
black_list_expiry = "5m"
[load_balancer_quorum]
enforce_single_configuration = false
addresses = [{ ip = "192.168.56.10" }]
[forwarding]
mode = "l4"
target_port = 80
"""
NODE_TOML = 'load_balancer = { addresses = [{ ip = "192.168.56.10" }] }\n'
POOL = 'pool = [{ name = "public", ranges = ["10.78.1.64/28"], source = ["192.168.56.111"] }]\n'
KUBECONFIG = """
current-context: gale
contexts: [{name: gale, context: {cluster: gale, user: gale}}]
clusters: [{name: gale, cluster: {server: "https://127.0.0.1:6443"}}]
users: [{name: gale, user: {token: none}}]
"""
SERVICE = (
    "systemctl stop service 2>/dev/null; systemctl reset-failed service 2>/dev/null;"
    " systemd-run --quiet --unit=service"
    " /usr/lib/gale/bin/python3 -P -m gale_lab.clients.server --name node-0 --port 80"
)


@pytest.fixture(scope="module")
def machines(suite: str, package: Path) -> Iterator[dict[str, Machine]]:
    """Both with the package installed, configured and at work."""
    base = make_base(suite)
    with network(), Machine("lb-0", 10, base) as lb, Machine("node-0", 20, base) as node:
        made = {"lb-0": lb, "node-0": node}
        for machine in made.values():
            machine.boot()
        install(made, package)
        yield made


def install(machines: dict[str, Machine], package: Path) -> None:
    for machine in machines.values():
        machine.install(package)
    lb, node = machines.values()
    lb.write("/etc/gale/lb.toml", LB_TOML)
    node.write("/etc/gale/node.toml", NODE_TOML)
    node.run(SERVICE)
    lb.run("systemctl start gale-lb")
    node.run("systemctl start gale-node")
    until(unanswered, SERVES_WITHIN_S)


@pytest.fixture
def lb(machines: dict[str, Machine]) -> Machine:
    return machines["lb-0"]


@pytest.fixture
def node(machines: dict[str, Machine]) -> Machine:
    return machines["node-0"]


def unanswered() -> str | None:
    """Why a client at the bridge gets no answer; None when it does."""
    return web_servers.unanswered("curl --max-time 1 http://10.78.1.10:8080/", ["node-0"])


def shown(machine: Machine, unit: str, what: str) -> str:
    return machine.run(f"systemctl show --property={what} --value {unit}").strip()


@pytest.mark.parametrize(("name", "unit"), [("lb-0", "gale-lb"), ("node-0", "gale-node")])
def test_a_unit_runs_as_its_own_user_with_few_rights(machines: dict[str, Machine], name: str, unit: str) -> None:
    machine = machines[name]
    assert shown(machine, unit, "ActiveState") == "active"
    pid = shown(machine, unit, "MainPID")
    status = machine.run(f"cat /proc/{pid}/status; stat -c 'Owner: %U' /proc/{pid}")
    assert "Owner: gale" in status
    assert "NoNewPrivs:\t1" in status
    rights = int(re.search(r"CapEff:\s*(\w+)", status)[1], 16)  # type: ignore[index]
    assert not rights >> 21 & 1, "CAP_SYS_ADMIN"
    told = machine.run(f"systemd-analyze security --no-pager {unit} | tail -n 1")
    assert float(re.search(r"([\d.]+) (?:OK|SAFE)", told)[1]) <= EXPOSURE_MAX, told  # type: ignore[index]


def test_a_stuck_process_is_started_again_while_packets_flow(lb: Machine) -> None:
    before = shown(lb, "gale-lb", "NRestarts")
    pid = shown(lb, "gale-lb", "MainPID")
    lb.run(f"kill -STOP {pid}")

    def not_restarted() -> str | None:
        assert unanswered() is None
        return "a restart of gale-lb" if shown(lb, "gale-lb", "NRestarts") == before else None

    until(not_restarted, SERVES_WITHIN_S)
    lb.await_output("systemctl is-active gale-lb", "^active")
    assert "Watchdog timeout" in lb.run("journalctl --no-pager -u gale-lb")
    assert unanswered() is None


def test_a_restart_of_the_agent_keeps_the_node_in_service(lb: Machine, node: Machine) -> None:
    """An upgrade of the package does this, on all servers at once if it is unattended."""

    def node_events() -> list[str]:
        return [line for line in lb.run("gale-ctl events --last 0 -o json").splitlines() if "node node-0" in line]

    lb.await_output("gale-ctl node list -o json", '"routing"')
    pid, before = shown(node, "gale-node", "MainPID"), node_events()
    node.run("systemctl restart gale-node")
    assert shown(node, "gale-node", "MainPID") not in ("0", pid)
    for _ in range(8):  # This outlasts `checks_timeout`.
        assert unanswered() is None
        time.sleep(0.5)
    assert before
    assert node_events() == before


def test_a_reload_takes_what_can_be_taken_and_names_the_rest(lb: Machine) -> None:
    pid = shown(lb, "gale-lb", "MainPID")
    lb.write("/etc/gale/lb.toml", LB_TOML.replace("black_list_after_fails = 5", "black_list_after_fails = 7"))
    lb.run("systemctl reload gale-lb")
    lb.await_output(LOG, '"configuration reloaded" changed=', 10)
    lb.write("/etc/gale/lb.toml", LB_TOML.replace("5555", "5557"))
    assert "refused" in lb.run("systemctl reload gale-lb || echo refused")
    lb.await_output(LOG, "which cannot change private_interface.api_port: restart it", 10)
    lb.write("/etc/gale/lb.toml", LB_TOML.replace("= 5555", "= none"))
    refused = lb.run("systemctl reload gale-lb || echo refused", check=False)
    assert "refused" in refused
    assert shown(lb, "gale-lb", "MainPID") == pid
    lb.write("/etc/gale/lb.toml", LB_TOML)
    assert unanswered() is None


def test_a_machine_that_loses_power_comes_back_by_itself(lb: Machine) -> None:
    lb.cut()
    lb.boot()
    until(unanswered, SERVES_WITHIN_S)


def test_what_an_operator_expects_is_installed(lb: Machine) -> None:
    assert "gale-ctl" in lb.run("cat /usr/share/bash-completion/completions/gale-ctl")
    for page in ("man1/gale-ctl.1", "man8/gale-lb.8", "man8/gale-node.8"):
        lb.run(f"test -s /usr/share/man/{page}.gz")
    dashboard = json.loads(lb.run("cat /usr/share/gale/monitoring/gale-dashboard.json"))
    assert dashboard["panels"]
    assert "alert: " in lb.run("cat /usr/share/gale/monitoring/gale-alerts.yml")
    status = json.loads(lb.run("gale-ctl cluster status -o json"))
    assert status["quorum"]
    lb.run("gale-lb --config /etc/gale/lb.toml.sample --check")


def test_the_advice_for_a_sample_that_does_not_fit_starts_a_load_balancer(suite, package, node) -> None:
    with Machine("lb-1", 11, make_base(suite)) as alone:
        alone.boot()
        alone.install(package)
        advice = alone.run("! gale-lb --config /etc/gale/lb.toml.sample")
        *lines, start = re.findall(r"(?m)^  (.*)", advice)
        nodes = f'nodes = ["{node.addresses["eth1"]}"]'
        alone.write("/etc/gale/lb.toml", re.sub("nodes = .*", nodes, "\n".join(lines)))
        alone.run(start)
        node.await_output(f"curl -sS -m 2 http://{alone.addresses['eth1']}/", "node-0")


def test_gale_kubernetes_runs_in_its_unit_and_names_a_missing_api_server(lb: Machine, package: Path) -> None:

    lb.install(*package.parent.glob("gale-kubernetes_*.deb"))
    lb.write("/etc/gale/kubeconfig", KUBECONFIG)
    lb.write("/etc/gale/kubernetes.toml", POOL)
    try:
        lb.run("systemctl enable --now gale-kubernetes")
        lb.await_output("curl -sS http://127.0.0.1:5558/readyz", "127.0.0.1:6443")
        assert shown(lb, "gale-kubernetes", "NRestarts") == "0"
    finally:
        lb.run("apt-get purge -y -q gale-kubernetes; rm /etc/gale/kubeconfig /etc/gale/kubernetes.toml")
    assert shown(lb, "gale-kubernetes", "ActiveState") == "inactive"
    assert unanswered() is None


def test_removed_it_leaves_the_machine_as_it_was_and_comes_back(machines: dict[str, Machine], package: Path) -> None:
    try:
        for machine in reversed(machines.values()):
            machine.write("/var/lib/gale-old/earlier/ca.key", "")
            assert "/var/lib/gale-old/earlier/ca.key is the key" in machine.run("apt-get remove -y -q gale")
            assert "prog/xdp" not in machine.run("ip link")
            assert machine.run("test -e /etc/gale/*.toml && echo kept").strip() == "kept"
            machine.run("apt-get purge -y -q gale")
            places = "/etc/gale /var/lib/gale* /var/cache/gale /usr/lib/gale /run/gale* /sys/fs/bpf/gale"
            assert machine.run(f"ls -d {places} 2>/dev/null; getent passwd gale", check=False) == ""
            assert "gale" not in machine.run("systemctl list-units --all --no-legend 'gale*'")
    finally:
        install(machines, package)
