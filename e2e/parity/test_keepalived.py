"""Runs keepalived, and gale with the import of the same file, through the same faults in front of a local program.

After each fault, the test compares who answers a client, and which notify scripts have run, with the expected
outcome for that product. The lab has no systemd, so e2e/containers/test_imported_checks.py covers the unit's sandbox.
"""

import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from e2e.comparison.clients import Clients, Connection, HttpSession, ask_once
from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import FIRST, PAIR, SECOND, Host, stopped_lab
from e2e.comparison.peers import Peers
from e2e.comparison.product import Product
from e2e.comparison.programs import Keepalived
from e2e.comparison.requests import longest_pause_s
from e2e.parity.pair import INTERFACE, Pair
from gale_lab import switch_ports
from gale_lab.cluster import Lab
from tests.support.connections import is_answered
from tests.support.keepalived_words import SPLIT
from tests.support.labs import BARE, lab_prefix
from tests.support.listed_nodes import edit
from tests.support.waiting import until

LAB = replace(BARE, load_balancers=3, nodes=1)
SETTLES_WITHIN_S = 20.0
STAYS_FOR_S = 5.0  # This is longer than a check needs to fail, and than keepalived needs to take an address back.
SERVER = "10.77.2.100"
ONE_TABLE = """\
[private_interface]
net_interface_private = "{interface}"
[public_interface]
net_interface_public = "{interface}"
clients_port = false
[[floating_address]]
public = ["{address}"]
source = ["10.77.2.51"]
[[service]]
name = "web"
port = {port}
nodes = ["{server}:80"]
"""
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not all(map(shutil.which, ("curl", "haproxy", "keepalived"))), reason="apt-get install curl haproxy keepalived"
    ),
]


class Outcome(NamedTuple):
    """An Outcome is who answers a client after an event, and the notify scripts that each machine has run for it."""

    answer: str
    first: str
    second: str


class Event(NamedTuple):
    """An Event begins with the address on the first machine, unless it `follows` the event before it."""

    name: str
    cause: Callable[[Pair], object]
    keepalived: Outcome
    gale: Outcome
    follows: bool = False


def kill_everywhere(pair: Pair) -> None:
    pair.kill_program(SECOND)
    time.sleep(STAYS_FOR_S)
    pair.kill_program(FIRST)


def plug_first(pair: Pair, is_plugged: bool) -> None:
    switch_ports.plug(pair.lab.topology, pair.product.hosts[FIRST].instance, INTERFACE, plugged=is_plugged)


EVENTS = [
    Event(
        "the program dies on the holder",
        lambda pair: pair.kill_program(FIRST),
        Outcome(SECOND, "fault", "master"),
        Outcome(SECOND, "backup", "master"),
    ),
    Event(
        "it comes back",
        lambda pair: pair.start_program(FIRST),
        Outcome(FIRST, "backup master", "backup"),
        Outcome(SECOND, "", ""),
        follows=True,
    ),
    Event("it dies everywhere", kill_everywhere, Outcome("nobody", "fault", "fault"), Outcome("refused", "", "")),
    Event(
        "it comes back on the standby",
        lambda pair: pair.start_program(SECOND),
        Outcome(SECOND, "", "backup master"),
        Outcome(SECOND, "backup", "master"),
        follows=True,
    ),
    Event(
        "the holder loses power",
        lambda pair: pair.product.power_off(FIRST),
        Outcome(SECOND, "", "master"),
        Outcome(SECOND, "", "master"),
    ),
    Event(
        "its cable is pulled",
        lambda pair: plug_first(pair, False),
        Outcome(SECOND, "fault", "master"),
        Outcome(SECOND, "backup", "master"),
    ),
    Event(
        "its daemon is stopped",
        lambda pair: pair.product.stop(FIRST),
        Outcome(SECOND, "stop", "master"),
        Outcome(SECOND, "backup", "master"),
    ),
    Event(
        "the program dies on the last machine",
        lambda pair: pair.kill_program(SECOND),
        Outcome("nobody", "", "fault"),
        Outcome("refused", "", ""),
        follows=True,
    ),
]
DIFFERENCES = (
    "gale has one event for losing an address, whatever the cause, and runs notify_backup for it",
    "gale does not move it back to a machine that has recovered",
    "if it fails on every machine, keepalived gives the address up, but gale keeps it",
)
"""These notes of the import announce all the differences between the two outcomes of the events."""


@pytest.fixture
def lab() -> Iterator[Lab]:
    with stopped_lab(lab_prefix("gale-vrrp"), LAB) as lab:
        yield lab


def observe(pair: Pair) -> Outcome:
    return Outcome(pair.answer(), *(" ".join(pair.calls(name, "own")) for name in PAIR))


def require_lasting(wrong: Callable[[], str | None]) -> None:
    until(wrong, SETTLES_WITHIN_S, 0.2)
    end_s = time.monotonic() + STAYS_FOR_S
    while time.monotonic() < end_s:
        assert not (complaint := wrong()), complaint
        time.sleep(0.2)


def restore(pair: Pair) -> None:
    """Repair everything, and wait until the first machine has the address and the scripts have said so."""
    plug_first(pair, True)
    product = pair.product
    product.start_all()  # This comes first, because a boot closes all sockets of a machine.
    for name in PAIR:
        pair.start_program(name)

    def wrong() -> str | None:
        seen = observe(pair)
        if seen.answer == FIRST and seen.first.endswith("master") and not seen.second.endswith(("master", "fault")):
            return None
        if isinstance(product, Gale):  # keepalived takes the address back by itself.
            product.hosts[SECOND].api("address move", product.address, product.ip(FIRST), code=None)
        return f"the address on {FIRST}, but there is {seen}"

    require_lasting(wrong)


@pytest.mark.parametrize("product", [Peers, Gale], ids=["keepalived", "gale"])
def test_the_same_file_and_the_same_faults(lab: Lab, tmp_path: Path, product: type[Product]) -> None:
    pair = Pair(lab, tmp_path, dict(replace(LAB, floating=True).topology(lab.prefix).lbs[0].serves)[4], product)
    if product is Gale:
        assert [note for note in DIFFERENCES if note not in pair.notes] == []
    for event in EVENTS:
        if not event.follows:
            restore(pair)
        pair.forget_calls()
        event.cause(pair)
        wanted = event.gale if product is Gale else event.keepalived

        def wrong(event: Event = event, wanted: Outcome = wanted) -> str | None:
            return None if (seen := observe(pair)) == wanted else f"{event.name}: {wanted}, but there is {seen}"

        require_lasting(wrong)
        for name, priority in zip(PAIR, (150, 100), strict=True):
            general = [f"INSTANCE entry {state.upper()} {priority}" for state in pair.calls(name, "own")]
            assert pair.calls(name, "general") == general, event.name


@pytest.mark.parametrize("kind", [Peers, Gale], ids=["keepalived", "gale"])
def test_a_further_address_disturbs_no_client_of_the_first(lab: Lab, kind: type[Product]) -> None:
    """Add an address by a reload, and remove it again, several times. Run it with -s to see the pauses."""
    first, further, port = "10.77.2.50", "10.77.2.60", 8080
    hosts = [Host(lab, name) for name in PAIR]
    product = kind(hosts, first, INTERFACE)

    def section(*addresses: str) -> str:
        return "\n".join(["listen web", *(f"bind {ip}:{port}" for ip in addresses), f"server one {SERVER}:80 check"])

    def configure(*addresses: str) -> None:
        if isinstance(product, Gale):
            edit(lab, lambda text: re.sub(r"(?m)^public = .*", f"public = {[*addresses]}", text), FIRST)
            return
        product.reload(section(*addresses))
        for daemon in map(Keepalived, hosts):
            listed = "".join(f"{ip}/24\n" for ip in addresses)
            daemon.write(re.sub(r"(?<=virtual_ipaddress \{\n)[^}]*", listed, daemon.file.read_text()))
            os.kill(int(daemon.pid_file.read_text()), signal.SIGHUP)

    def await_further(is_served: bool) -> None:
        def wrong() -> str | None:
            present = any(f" {further}/" in host.shell("ip address") for host in hosts)
            return None if present == is_answered(lab, (further, port)) == is_served else f"{further}: {is_served}"

        until(wrong, 2 * SETTLES_WITHIN_S, 0.2)

    if isinstance(product, Gale):
        for name in PAIR:
            product.write_config(name, ONE_TABLE.format(interface=INTERFACE, address=first, port=port, server=SERVER))
        product.start_all()
        product.await_ready()
        product.move(FIRST)
    else:
        product.set_up(section(first))
        product.await_redundancy()
    session = partial(HttpSession, (first, port))
    until(lambda: None if is_answered(lab, (first, port)) else "an answer", SETTLES_WITHIN_S)
    with Clients(product.name, "web", lab.topology.client.namespace) as clients, product.address_stays_on(FIRST):
        clients.keep_requesting(partial(ask_once, session), 0.05)
        for number in range(5):
            clients.keep_busy(Connection(clients, str(number), session))
        for _ in range(4):
            configure(first, further)
            await_further(True)
            configure(first)
            await_further(False)
    failed, pause_s = [one for one in clients.requests if one.error], longest_pause_s(clients.requests)
    sys.stdout.write(f"{product.name}: {len(failed)} of {len(clients.requests)} failed, pause {pause_s:.2f} s\n")
    if kind is Gale:
        assert not failed
        assert pause_s < 0.9, "a lost SYN is repeated after a second"


def test_keepalived_splits_commands_as_the_import_does(lab: Lab, tmp_path: Path) -> None:
    daemon, text = Keepalived(Host(lab, FIRST)), "global_defs {\nscript_user root\n}\n"
    for number, (written, _) in enumerate(SPLIT):
        program = tmp_path / str(number)
        program.write_text(
            f"#!{sys.executable}\nimport json, os, sys\nwith open(sys.argv[0] + '.new', 'w') as file:\n"
            "    json.dump(sys.argv[1:], file)\nos.rename(file.name, sys.argv[0] + '.json')\n"
        )
        program.chmod(0o755)
        text += f"vrrp_script s{number} {{\ninterval 60\nscript {written.replace('PROGRAM', str(program))}\n}}\n"
    tracked = "".join(f"s{number}\n" for number in range(len(SPLIT)))
    text += f"vrrp_instance a {{\ninterface {INTERFACE}\nvirtual_router_id 1\ntrack_script {{\n{tracked}}}\n"
    daemon.start(text + "virtual_ipaddress {\n192.0.2.1\n}\n}\n")
    until(
        lambda: None if len(list(tmp_path.glob("*.json"))) == len(SPLIT) else daemon.log.read_text(), SETTLES_WITHIN_S
    )
    got = [json.loads((tmp_path / f"{number}.json").read_text()) for number in range(len(SPLIT))]
    assert got == [words for _, words in SPLIT]
