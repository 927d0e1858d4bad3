"""Pulls each cable of a pair with three networks, under keepalived's sync group and under gale's import of it.

Run it with -s to see the failed requests of both.
"""

import re
import shutil
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from e2e.parity.pair import FIRST, MACHINES, keepalived_command
from gale_lab import netns, processes, switch_ports
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support import haproxy
from tests.support.commands import run
from tests.support.ctl import Ctl
from tests.support.labs import BARE, lab_prefix
from tests.support.listed_nodes import edit
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    haproxy.NEEDS_HAPROXY,
    pytest.mark.skipif(not shutil.which("keepalived"), reason="apt-get install keepalived"),
]

ADDRESSES = {"public": "10.77.1.50", "office": "172.16.0.50", "private": "10.77.2.50"}
SERVICE_PORT, PROGRAM_PORT = 8080, 8443
RATE, WATCH_S, SETTLES_WITHIN_S = 20, 6, 40
SERVICE = f"listen web\n timeout connect 1s\n bind :{SERVICE_PORT}\n server one 10.77.2.100:80 check\n"
PROGRAM = f"frontend name\n mode http\n bind :{PROGRAM_PORT}\n http-request return content-type text/plain string "
INSTANCE = (
    "vrrp_instance {0} {{\n interface {0}\n virtual_router_id 7\n nopreempt\n virtual_ipaddress {{\n {1}/24\n }}\n}}\n"
)
GROUP = "vrrp_sync_group all {\n group {\n public\n office\n private\n }\n}\n" + "".join(
    INSTANCE.format(*entry) for entry in ADDRESSES.items()
)


@pytest.fixture
def lab() -> Iterator[Lab]:
    """Return a lab with two empty machines, which share a third network with the client."""
    lab = Lab(lab_prefix("gale-group"))
    lab.down()
    try:
        lab.up(replace(BARE, load_balancers=3, nodes=1, one_arm=False))
        lab.kill("lb-0")
        Faults(lab).detach("lb-0")
        run(lab, "client", "ip link add office address 02:00:00:00:16:01 type bridge")
        for name in MACHINES:
            peer = f"peer name office netns {lab.topology.instance(name).namespace}"
            run(lab, "client", f"ip link add {name} up master office type veth {peer}")
        for number, name in enumerate((*MACHINES, "client"), 1):
            run(lab, name, f"ip address add 172.16.0.{number}/24 dev office")
            run(lab, name, "ip link set office up")
        yield lab
    finally:
        lab.down()


def plug(lab: Lab, names: Sequence[str], network: str, plugged: bool) -> None:
    for name in names:
        if network == "office":
            run(lab, "client", f"ip link set {name} {'up' if plugged else 'down'}")
        else:
            switch_ports.plug(lab.topology, lab.topology.instance(name), network, plugged=plugged)


def request(lab: Lab, network: str, port: int = PROGRAM_PORT) -> str:
    """Return the answer to a client on this network, or nothing if it has to wait for a second."""
    client = lab.topology.instance("node-0" if network == "private" else "client")
    with netns.inside(client.namespace, socket.socket) as sock, sock.makefile("rb") as reader:
        try:
            sock.settimeout(1)
            sock.connect((ADDRESSES[network], port))
            sock.sendall(b"GET / HTTP/1.0\r\nConnection: close\r\n\r\n")
            return reader.read().strip().rpartition(b"\n")[2].decode()
        except OSError:
            return ""


def failed_requests(lab: Lab) -> dict[str, int]:
    """Send requests to the service on every network at a steady rate, and count those that fail."""
    with ThreadPoolExecutor(4 * RATE) as pool:
        rounds = []
        for _ in range(RATE * WATCH_S):
            rounds.append({network: pool.submit(request, lab, network, SERVICE_PORT) for network in ADDRESSES})
            time.sleep(1 / RATE)
    return {network: sum(not sent[network].result() for sent in rounds) for network in ADDRESSES}


def await_holder(lab: Lab, *allowed: str, networks: Sequence[str] = (*ADDRESSES,)) -> str:
    """Wait until the program of one of these machines answers on all the networks, and return that machine."""
    seen = set[str]()

    def wrong() -> str | None:
        nonlocal seen
        seen = {request(lab, network) for network in networks}
        return None if len(seen) == 1 and seen <= {*allowed} else f"one of {allowed} instead of {seen}"

    until(wrong, SETTLES_WITHIN_S, 0.2)
    return seen.pop()


def await_problem(lab: Lab, text: str = "") -> None:
    """Wait until the status has a problem with this text, or without a text until it has none."""

    def wrong() -> str | None:
        status = Ctl.of(lab, FIRST).json("status", code=None)
        problems = status["problems"] if status else ["no answer"]
        return None if text in str(problems) and bool(problems) == bool(text) else f"{text!r} instead of {problems}"

    until(wrong, SETTLES_WITHIN_S, 0.5)


def start_gale(lab: Lab, text: str) -> None:
    members = [lab.topology.instance(name).private for name in MACHINES]
    text = re.sub(r"(?ms)^\[load_balancer_quorum\]\n.*?(?=^\[|\Z)", "", text)
    for name in MACHINES:
        config = lab.store.config(name)
        directories = "".join(re.findall(r"(?ms)^\[(?:state|api|web)\]\n.*?(?=^\[|\Z)", config.read_text()))
        config.write_text(f"{text}\n[load_balancer_quorum]\naddresses = {members}\n\n{directories}")
        haproxy.start(lab, name, f"global\n maxconn 200\n{PROGRAM}{name}\n")
        lab.start(name)
    until(lambda: None if request(lab, "office") else "the first answer", STARTS_WITHIN_S, 0.5)
    await_problem(lab)


@pytest.mark.parametrize("product", ["keepalived", "gale"])
def test_the_addresses_stay_together_when_a_cable_is_pulled(lab: Lab, tmp_path: Path, product: str) -> None:
    (vrrp := tmp_path / "keepalived.conf").write_text(GROUP)
    (proxy := tmp_path / "haproxy.cfg").write_text(SERVICE)
    if product == "gale":
        start_gale(
            lab, lab.run(FIRST, python("gale.cli.ctl", "import", str(vrrp), str(proxy), "--source=10.77.2.51")).stdout
        )
    for name in MACHINES if product == "keepalived" else ():
        haproxy.start(lab, name, f"global\n maxconn 200\n{SERVICE}{PROGRAM}{name}\n")
        log = lab.store.log(f"{name}-keepalived")
        processes.spawn(lab.topology.instance(name).namespace, keepalived_command(vrrp, name), log)
    for whose in ("holder", "standby", "both"):
        for network in ADDRESSES:
            holder = await_holder(lab, *MACHINES)
            (standby,) = {*MACHINES} - {holder}
            names = {"holder": [holder], "standby": [standby], "both": MACHINES}[whose]
            plug(lab, names, network, False)
            failed = failed_requests(lab)
            sys.stdout.write(f"{product}, {network} cable of {whose}: {failed} of {RATE * WATCH_S} failed\n")
            if whose == "both":  # keepalived gives up the whole group.
                await_holder(lab, *MACHINES if product == "gale" else [""], networks=[*ADDRESSES.keys() - {network}])
            else:
                await_holder(lab, standby if whose == "holder" else holder)
                assert all(request(lab, where, SERVICE_PORT) for where in ADDRESSES)
            if product == "gale" and network == "office":
                await_problem(lab, "office has no carrier")
            plug(lab, names, network, True)
            sys.stdout.write(f"    after the repair, {failed_requests(lab)} failed\n")
            if product == "gale":
                await_problem(lab)


def test_a_program_without_services_has_its_only_address_on_a_further_interface(lab: Lab) -> None:
    start_gale(
        lab,
        '[private_interface]\nnet_interface_private = "private"\n'
        '[public_interface]\nnet_interface_public = ["public", "office"]\nclients_port = false\n'
        '[[floating_address]]\npublic = ["172.16.0.50"]\n',
    )
    holder = await_holder(lab, *MACHINES, networks=["office"])
    (standby,) = {*MACHINES} - {holder}

    run(lab, holder, "ip address flush office")  # Network managers do this when the carrier is lost.
    await_holder(lab, standby, networks=["office"])
    await_problem(lab, "no address in the subnet of 172.16.0.50")
    lab.stop(holder)
    lab.start(holder)
    await_problem(lab, "it lacks a subnet")
    run(lab, holder, "ip address add 172.16.0.9/24 dev office")
    await_problem(lab)
    lab.kill(standby)
    await_holder(lab, holder, networks=["office"])
    lab.start(standby)
    await_problem(lab)

    run(lab, FIRST, "ip link add unlisted up type bridge")
    run(lab, FIRST, "ip address add 172.17.0.1/24 dev unlisted")
    edit(lab, lambda text: text.replace('"172.16.0.50"', '"172.16.0.50", "10.77.1.50", "172.17.0.50"'), FIRST)
    await_problem(lab, advice := "172.17.0.50 is in the subnet of unlisted")
    await_holder(lab, *MACHINES, networks=["office", "public"])
    checked = lab.run(FIRST, python("gale.cli.lb", "--config", str(lab.store.config(FIRST)), "--check"), 120)
    assert f"it will not work: floating address {advice}" in checked.stderr
