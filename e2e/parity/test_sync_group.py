"""Pulls each cable of a pair with three networks, under keepalived's sync group and under gale's import of it.

Run it with -s to see the failed requests and the pauses of both.
"""

import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from e2e.comparison.clients import Clients, HttpSession, ask_once
from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import FIRST, PAIR, Host, stopped_lab
from e2e.comparison.peers import Peers
from e2e.comparison.requests import Request, longest_pause_s
from e2e.parity.pair import ask_local_program, start_local_program
from gale_lab import switch_ports
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from tests.support import haproxy
from tests.support.commands import run
from tests.support.connections import is_answered
from tests.support.ctl import Ctl
from tests.support.labs import BARE, lab_prefix
from tests.support.listed_nodes import edit
from tests.support.waiting import until

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    haproxy.NEEDS_HAPROXY,
    pytest.mark.skipif(not shutil.which("keepalived"), reason="apt-get install keepalived"),
]

ADDRESSES = {"public": "10.77.1.50", "office": "172.16.0.50", "private": "10.77.2.50"}
SERVICE_PORT = 8080
RATE, WATCH_S, SETTLES_WITHIN_S = 20, 6, 40
SERVICE = f"listen web\n timeout connect 1s\n bind :{SERVICE_PORT}\n server one 10.77.2.100:80 check\n"
INSTANCE = (
    "vrrp_instance {0} {{\n interface {0}\n virtual_router_id 7\n nopreempt\n virtual_ipaddress {{\n {1}/24\n }}\n}}\n"
)
GROUP = "vrrp_sync_group all {\n group {\n public\n office\n private\n }\n}\n" + "".join(
    INSTANCE.format(*entry) for entry in ADDRESSES.items()
)


@pytest.fixture
def lab() -> Iterator[Lab]:
    """Return a lab with two empty machines, which share a third network with the client."""
    with stopped_lab(lab_prefix("gale-group"), replace(BARE, load_balancers=3, nodes=1, one_arm=False)) as lab:
        run(lab, "client", "ip link add office address 02:00:00:00:16:01 type bridge")
        for name in PAIR:
            peer = f"peer name office netns {lab.topology.instance(name).namespace}"
            run(lab, "client", f"ip link add {name} up master office type veth {peer}")
        for number, name in enumerate((*PAIR, "client"), 1):
            run(lab, name, f"ip address add 172.16.0.{number}/24 dev office")
            run(lab, name, "ip link set office up")
        yield lab


def plug(lab: Lab, names: Sequence[str], network: str, plugged: bool) -> None:
    for name in names:
        if network == "office":
            run(lab, "client", f"ip link set {name} {'up' if plugged else 'down'}")
        else:
            switch_ports.plug(lab.topology, lab.topology.instance(name), network, plugged=plugged)


def client_on(network: str) -> str:
    return "node-0" if network == "private" else "client"


def watch(lab: Lab, product: str) -> dict[str, list[Request]]:
    """Send requests to the service on every network at a steady rate. Each may wait for a second."""
    requests: dict[str, list[Request]] = {network: [] for network in ADDRESSES}
    with ExitStack() as stack:
        everybody = []
        for network, address in ADDRESSES.items():
            namespace = lab.topology.instance(client_on(network)).namespace
            everybody.append(clients := stack.enter_context(Clients(product, network, namespace, requests[network])))
            clients.keep_requesting(partial(ask_once, partial(HttpSession, (address, SERVICE_PORT), 1)), 1 / RATE)
        time.sleep(WATCH_S)
        for clients in everybody:  # Otherwise, some would go on while the others wait for their last answers.
            clients.makes_new_requests = False
    return requests


def harm(requests: dict[str, list[Request]]) -> str:
    return "; ".join(
        f"{network}: {sum(bool(one.error) for one in own)} of {len(own)} failed, pause {longest_pause_s(own):.1f} s"
        for network, own in requests.items()
    )


def await_holder(lab: Lab, *allowed: str, networks: Sequence[str] = (*ADDRESSES,)) -> str:
    """Wait until the program of one of these machines answers on all the networks, and return that machine."""
    seen = set[str]()

    def wrong() -> str | None:
        nonlocal seen
        seen = {ask_local_program(lab, client_on(network), ADDRESSES[network]) for network in networks}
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


def hosts_with_programs(lab: Lab) -> list[Host]:
    hosts = [Host(lab, name) for name in PAIR]
    for host in hosts:
        start_local_program(host)
    return hosts


def start_gale(lab: Lab, text: str) -> None:
    gale = Gale(hosts_with_programs(lab), ADDRESSES["office"], "office")
    for name in PAIR:
        gale.write_config(name, text)
    gale.start_all()
    gale.await_holder()
    await_problem(lab)


@pytest.mark.parametrize("product", ["keepalived", "gale"])
def test_the_addresses_stay_together_when_a_cable_is_pulled(lab: Lab, tmp_path: Path, product: str) -> None:
    if product == "gale":
        (vrrp := tmp_path / "keepalived.conf").write_text(GROUP)
        (proxy := tmp_path / "haproxy.cfg").write_text(SERVICE)
        imported = lab.run(FIRST, python("gale.cli.ctl", "import", str(vrrp), str(proxy), "--source=10.77.2.51"))
        start_gale(lab, imported.stdout)
    else:
        Peers(hosts_with_programs(lab), ADDRESSES["office"], "office", keepalived=GROUP).set_up(SERVICE)
    for whose in ("holder", "standby", "both"):
        for network in ADDRESSES:
            holder = await_holder(lab, *PAIR)
            (standby,) = {*PAIR} - {holder}
            names = {"holder": [holder], "standby": [standby], "both": PAIR}[whose]
            plug(lab, names, network, False)
            sys.stdout.write(f"{product}, {network} cable of {whose}: {harm(watch(lab, product))}\n")
            if whose == "both":  # keepalived gives up the whole group.
                await_holder(lab, *PAIR if product == "gale" else ["nobody"], networks=[*ADDRESSES.keys() - {network}])
            else:
                await_holder(lab, standby if whose == "holder" else holder)
                for where, address in ADDRESSES.items():
                    assert is_answered(lab, (address, SERVICE_PORT), client_on(where))
            if product == "gale" and network == "office":
                await_problem(lab, "office has no carrier")
            plug(lab, names, network, True)
            sys.stdout.write(f"    after the repair: {harm(watch(lab, product))}\n")
            if product == "gale":
                await_problem(lab)


def test_a_program_without_services_has_its_only_address_on_a_further_interface(lab: Lab) -> None:
    start_gale(
        lab,
        '[private_interface]\nnet_interface_private = "private"\n'
        '[public_interface]\nnet_interface_public = ["public", "office"]\nclients_port = false\n'
        '[[floating_address]]\npublic = ["172.16.0.50"]\n',
    )
    holder = await_holder(lab, *PAIR, networks=["office"])
    (standby,) = {*PAIR} - {holder}

    run(lab, holder, "ip address flush office")  # Network managers do this when the carrier is lost.
    await_holder(lab, standby, networks=["office"])
    await_problem(lab, "no address in the subnet of 172.16.0.50")
    lab.stop(holder)
    lab.start(holder)
    await_problem(lab, "172.16.0.50 is in no local subnet, and may belong on office")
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
    await_holder(lab, *PAIR, networks=["office", "public"])
    checked = lab.run(FIRST, python("gale.cli.lb", "--config", str(lab.store.config(FIRST)), "--check"), 120)
    assert f"it will not work: floating address {advice}" in checked.stderr
