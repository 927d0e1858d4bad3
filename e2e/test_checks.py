"""Tests every kind of active health check with real load balancers, and the probes of the data path."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support.labs import SITE, lenient_lab
from tests.support.listed_nodes import edit, mismatch, phases, serving, status_page
from tests.support.waiting import until

pytestmark = pytest.mark.discards

SERVER = """
import http.server, ssl, sys, threading
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == "/" or self.headers["Authorization"] == "Basic bWU6c2VjcmV0" else 401)
        self.end_headers()
plain, secure = (http.server.ThreadingHTTPServer(("", port), Page) for port in (81, 443))
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:])
secure.socket = context.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=plain.serve_forever).start()
secure.serve_forever()
"""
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


@pytest.mark.lab(lenient_lab(load_balancers=1, nodes=1, agentless=True))
def test_every_kind_of_check(lab: Lab, tmp_path: Path) -> None:
    """Each check belongs to a listed node, which is just a further address of node-0."""
    certificate, key = str(tmp_path / "crt"), str(tmp_path / "key")
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop.example"
    subprocess.run([*request.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    checks = {f"10.77.2.{110 + number}": check for number, check in enumerate(KINDS)}
    for address in checks:
        lab.run("node-0", ["ip", "address", "add", address, "dev", "lo"])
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

    with serving(lab, "node-0", [sys.executable, "-c", SERVER, certificate, key], tmp_path / "log"):
        edit(
            lab,
            lambda text: text + "".join(f'[[node]]\naddress = "{a}"\ncheck = {{ {c} }}\n' for a, c in checks.items()),
        )
        until(wrong, within_s=15)
    assert ":secret" not in lab.log("lb-0") + str(status_page(lab))


def block_floating_sources(lab: Lab, node: str) -> None:
    """Make a node's firewall drop HTTP packets from the floating source addresses."""
    rules = "".join(
        f"{'ip6' if ':' in source else 'ip'} saddr {source} tcp dport 80 drop; " for source in lab.topology.sources
    )
    result = lab.run(
        node, ["nft", f"table inet strict {{ chain in {{ type filter hook input priority 0; {rules}}}; }}"]
    )
    assert not result.returncode, result.stderr


def responding_nodes(lab: Lab) -> set[str]:
    curl = ["curl", "--silent", "--max-time", "5", f"http://{lab.topology.lbs[0].serves[0][1]}:8080/"]
    return {lab.run("client", curl).stdout.strip() for _ in range(30)}


@pytest.mark.thorough("a lab of its own")
@pytest.mark.lab(lenient_lab(nodes=2, floating=True, agentless=True))
def test_the_holder_is_not_outvoted_about_its_source(lab: Lab) -> None:
    block_floating_sources(lab, "node-0")
    until(lambda: mismatch(phases(lab), {"node-0": "failed", "node-1": "routing"}), within_s=15)
    until(lambda: mismatch(responding_nodes(lab), {"node-1"}), within_s=15)
    assert phases(lab)["node-0"] == "failed"
    lab.run("node-0", ["nft", "delete table inet strict"])
    edit(lab, lambda text: text.replace('"node-', '"web-'))
    until(lambda: mismatch(phases(lab), {"web-0": "routing", "web-1": "routing"}), within_s=15)
    until(lambda: mismatch(responding_nodes(lab), {"node-0", "node-1"}), within_s=15)


@pytest.mark.thorough("it waits for timeouts")
@pytest.mark.lab(SITE)
def test_blocked_data_paths_are_reported_in_every_mode(lab: Lab) -> None:
    """A gale-node that is killed leaves its machine set up for l2 and l3, but one that is stopped does not."""
    for name, how in (("node-0", signal.SIGKILL), ("node-1", signal.SIGTERM)):
        os.kill(lab.running(name)["agent"].pid, how)
    until(lambda: mismatch(phases(lab)["node-1"], "left"), within_s=15)
    tables = "".join(
        f'[[node]]\nname = "{node.name}"\naddress = "{node.private}"\naddress6 = "fd77:2::{100 + number}"\n'
        for number, node in enumerate(lab.topology.node_instances)
    )
    edit(lab, lambda text: text + tables)

    def reasons() -> dict[str, tuple[bool, ...]]:
        return {node["name"]: ("for l2" in node["why"], "for l3" in node["why"]) for node in status_page(lab)["nodes"]}

    def nodes() -> dict[str, int]:
        return {service["name"]: service["nodes"] for service in status_page(lab)["services"]}

    until(lambda: mismatch(reasons(), {"node-0": (False, False), "node-1": (True, True)}), within_s=15)
    block_floating_sources(lab, "node-1")
    until(lambda: mismatch(nodes(), {"default": 1, "l2": 2, "l3": 2}), within_s=15)
    until(lambda: mismatch(responding_nodes(lab), {"node-0"}), within_s=15)
    for lb in lab.topology.lbs:
        assert status_page(lab, lb.name)["troubles"]["ways to nodes"].startswith(
            "node node-1 answers checks, but not at"
        )
