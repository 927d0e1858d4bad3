"""Tests that gale-lb reports the cause and stays ready when clients get no response from healthy nodes."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = LabOptions(load_balancers=1, nodes=1, modes=("l4", "l2", "l3"), checks_timeout="5s")
pytestmark = pytest.mark.thorough("each fault has to last for seconds")

CLIENTS = """
import collections, socket, sys, time
waiting = collections.deque(maxlen=30)
while True:
    for port in sys.argv[2:]:
        waiting.append(socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
        waiting[-1].connect_ex((sys.argv[1], int(port)))
    time.sleep(0.25)
"""


@contextmanager
def clients(lab: Lab) -> Iterator[None]:
    ports = [str(service.port) for service in OPTIONS.services]
    command = [sys.executable, "-c", CLIENTS, str(lab.topology.lbs[0].public), *ports]
    with subprocess.Popen(lab.command("client", command)) as running:
        try:
            yield
        finally:
            running.kill()


@contextmanager
def filtered(lab: Lab, name: str, rule: str) -> Iterator[None]:
    table = f"table inet fault {{ chain c {{ type filter hook input priority 0; {rule}; }}; }}"
    lab.run(name, ["nft", table]).check_returncode()
    try:
        yield
    finally:
        lab.run(name, ["nft", "delete table inet fault"])


def get(lab: Lab, path: str) -> str:
    return lab.run("lb-0", ["curl", "--silent", f"http://127.0.0.1:5556/{path}"]).stdout


def await_causes(lab: Lab, **by_mode: str) -> None:
    wanted = {OPTIONS.service(mode).name: cause for mode, cause in by_mode.items()}

    def missing() -> str | None:
        rows = re.findall(r"(?m)^gale_service_unanswered\{(.*)\}", get(lab, "metrics"))
        labels = [dict(re.findall(r'(\w+)="(.*?)"', row)) for row in rows]
        causes = {label["service"]: label["cause"] for label in labels}
        return None if causes == wanted else f"{wanted}, not {causes}"

    until(missing, within_s=20)


def test_unanswered_services_are_reported_with_their_cause(lab: Lab) -> None:
    of_clients = f"tcp sport >= 1024 tcp dport {OPTIONS.service('l4').target_port}"
    with clients(lab):
        with filtered(lab, "client", "tcp flags syn drop"):
            await_causes(lab, l4="unheard", l2="unheard", l3="unheard")
        with filtered(lab, "node-0", f"{of_clients} tcp flags syn drop"):
            await_causes(lab, l4="silent")
            line = "(TCP over IPv4) get no answer: nodes send nothing back: likely a node's firewall"
            status = lab.run("lb-0", [sys.executable, "-m", "gale.cli.ctl", "cluster", "status"]).stdout
            assert line in " ".join(status.split())
            assert line in lab.log("lb-0")
            assert "gale_ready 1" in get(lab, "metrics")
            lab.run("node-0", ["nft", f"insert rule inet fault c {of_clients} reject with tcp reset"])
            await_causes(lab, l4="refused")
        await_causes(lab)
        lab.stop("node-0")
        await_causes(lab, l4="no_node", l2="no_node", l3="no_node")


@pytest.mark.discards
@pytest.mark.lab(LabOptions(load_balancers=1, nodes=1, agentless=True))
def test_servers_behind_a_second_nic_are_served_or_the_missing_key_is_named(lab: Lab) -> None:
    lb, node = lab.topology.lbs[0], lab.topology.node_instances[0]
    lab.stop("lb-0")
    lab.run("node-0", ["ip", "route", "add", "blackhole", str(lb.public)]).check_returncode()
    lab.store.config("lb-0").write_text(
        f'state.directory = "{lab.store.state("lb-0")}-alone"\napi.socket = "off"\nnode_health.checks_timeout = "2s"\n'
        f'[public_interface]\nnet_interface_public = "public"\nclients_port = 80\n[[node]]\naddress = "{node.private}"'
    )
    lab.start("lb-0")
    key = 'set private_interface.net_interface_private = "private"'
    until(lambda: None if key in get(lab, "readyz") else lab.log("lb-0"), within_s=STARTS_WITHIN_S)
    lab.run("node-0", ["ip", "route", "replace", str(lb.public), "via", str(lb.private)]).check_returncode()
    until(lambda: None if "gale_ready 1" in get(lab, "metrics") else get(lab, "readyz"), within_s=30)
    ask = ["curl", "--silent", "--max-time", "2", f"http://{lb.public}/"]
    until(lambda: None if "node-0" in lab.run("client", ask).stdout else "an answer", within_s=10)
