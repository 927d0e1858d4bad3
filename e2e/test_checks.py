"""Tests every kind of active health check with real load balancers, and the probes of the data path."""

import os
import signal
import socket
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support.commands import filtered, further_addresses
from tests.support.connections import answering, await_served_by, self_signed, service_endpoint
from tests.support.floating import wait_for_holder
from tests.support.labs import BARE, LISTED, SITE
from tests.support.listed_nodes import edit, member_counts, mismatch, phases, status_page
from tests.support.waiting import until

pytestmark = pytest.mark.thorough("checks have to time out")

KINDS = {  # This maps each check to the reason for which it fails, or to "" if it passes.
    "tcp = 81": "",
    "tls = 443": "",
    'http = "/"': "",
    'http = "/", tls = true, port = 443, host = "shop.example"': "",
    'http = "https://me:secret@shop.example/private"': "",
    "ping = true": "",
    'command = ["expr", "{address}", ":", "10.77"]': "",
    "tcp = 82": "tcp 82: Connection refused",
    "tls = 443, verify = true": "its certificate is refused",
    'http = "http://you:secret@{address}:81/private"': "the answer is 401",
    'command = ["/no/such"]': "/no/such: no such command",
}


def serve_page(connection: socket.socket) -> None:
    """Answer one HTTP request. Every path but / needs a login."""
    request = connection.recv(4_096)
    is_allowed = request.startswith(b"GET / ") or b"Basic bWU6c2VjcmV0" in request
    connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n" if is_allowed else b"HTTP/1.0 401 Unauthorized\r\n\r\n")


@pytest.mark.lab(BARE)
def test_every_kind_of_check(lab: Lab, tmp_path: Path) -> None:
    """Each check belongs to a listed node, which is just a further address of node-0."""
    tls = self_signed(tmp_path, "shop.example")
    checks = {f"10.77.2.{110 + number}": check for number, check in enumerate(KINDS)}
    reachable = list(checks)
    checks["10.77.2.109"] = "ping = true "
    reasons = KINDS | {"ping = true ": "ping: "}

    def wrong() -> str | None:
        lab.check_running()
        nodes = {node["name"]: node for node in status_page(lab)["nodes"]}
        for address, check in checks.items():
            node, why = nodes.get(address, {}), reasons[check]
            if node.get("phase") != ("joining" if why else "routing") or why not in node["why"]:
                return f"{check}: {node}"
        return None

    def serve_securely(plain: socket.socket) -> None:
        with tls.wrap_socket(plain, server_side=True) as connection:
            serve_page(connection)

    with (
        further_addresses(lab, "node-0", *reachable),
        answering(lab, "node-0", 81, serve_page),
        answering(lab, "node-0", 443, serve_securely),
    ):
        tables = "".join(f'[[node]]\naddress = "{at}"\ncheck = {{ {check} }}\n' for at, check in checks.items())
        edit(lab, lambda text: text + tables)
        until(wrong, within_s=15, pause_s=0.1)
    assert ":secret" not in lab.log("lb-0") + str(status_page(lab))


def drop_floating_sources(lab: Lab) -> list[str]:
    """Return the firewall rules that drop HTTP packets from the floating source addresses."""
    return [f"{'ip6' if ':' in source else 'ip'} saddr {source} tcp dport 80 drop" for source in lab.topology.sources]


@pytest.mark.lab(LISTED)
def test_the_holder_is_not_outvoted_about_its_source(lab: Lab) -> None:
    """Only the holder probes from the floating source, and what it has found ends with its lease."""
    wait_for_holder(lab)
    with filtered(lab, "node-0", *drop_floating_sources(lab)):
        until(lambda: mismatch(phases(lab), {"node-0": "failed", "node-1": "routing", "node-2": "routing"}), 15, 0.1)
        await_served_by(lab, service_endpoint(lab), "node-1", "node-2")
        assert phases(lab)["node-0"] == "failed"
    edit(lab, lambda text: text.replace('"node-', '"web-'))
    until(lambda: mismatch(phases(lab), dict.fromkeys(("web-0", "web-1", "web-2"), "routing")), 15, 0.1)
    await_served_by(lab, service_endpoint(lab), "node-0", "node-1", "node-2")


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(SITE)
def test_blocked_data_paths_are_reported_in_every_mode(lab: Lab) -> None:
    """A gale-node that is killed leaves its machine set up for l2 and l3, but one that is stopped does not."""
    for name, how in (("node-0", signal.SIGKILL), ("node-1", signal.SIGTERM)):
        os.kill(lab.running(name)["agent"].pid, how)
    until(lambda: mismatch(phases(lab)["node-1"], "left"), within_s=15, pause_s=0.1)
    tables = "".join(
        f'[[node]]\nname = "{node.name}"\naddress = "{node.private}"\naddress6 = "fd77:2::{100 + number}"\n'
        for number, node in enumerate(lab.topology.node_instances)
    )
    edit(lab, lambda text: text + tables)

    def reasons() -> dict[str, tuple[bool, ...]]:
        return {node["name"]: ("for l2" in node["why"], "for l3" in node["why"]) for node in status_page(lab)["nodes"]}

    until(lambda: mismatch(reasons(), {"node-0": (False, False), "node-1": (True, True)}), within_s=15, pause_s=0.1)
    with filtered(lab, "node-1", *drop_floating_sources(lab)):
        until(lambda: mismatch(member_counts(lab), {"default": 1, "l2": 2, "l3": 2}), within_s=15, pause_s=0.1)
        await_served_by(lab, service_endpoint(lab), "node-0")
        for lb in lab.topology.lbs:
            assert status_page(lab, lb.name)["troubles"]["ways to nodes"].startswith(
                "node node-1 answers checks, but not at"
            )
