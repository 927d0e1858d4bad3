"""Tests that every port refuses wrong certificates without flooding the log, and that no node can pose as another."""

import json
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from e2e.faults.results import Results
from gale.net.certificates import Pair, issue, make_ca, write
from gale.net.identities import Identity, Role
from gale_lab import certificates, view
from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command
from tests.support import helpers
from tests.support.handshakes import handshake
from tests.support.labs import LISTED
from tests.support.reconfigure import reconfigure
from tests.support.waiting import until

pytestmark = pytest.mark.release


OPTIONS = LISTED
PORTS = {"checks": 7070, "api": 5555, "raft": 9090}
# This script sends one check with the given node name and certificate, and prints the reply.
CHECK = """
import asyncio, json, sys
from pathlib import Path
from gale.errors import RemoteError
from gale.net.tls import Credentials
from gale.rpc.client import Server, node_link
from gale.rpc.v1 import node_pb2 as pb

async def main(server, name, *files):
    async def checks():
        yield pb.Check(node=name, weight=1, reports_to=3, condition=pb.CONDITION_SERVING)
        await asyncio.sleep(1)
    try:
        async with node_link(Server(server, Credentials(*map(Path, files)))) as link:
            async for reply in link.checks(checks()):
                print(json.dumps([reply.phase, reply.refusal]))
                return
        print(json.dumps(["ended", ""]))
    except RemoteError as error:
        print(json.dumps(["error", str(error)]))

asyncio.run(main(*sys.argv[1:]))
"""


def write_wrong_certificates(lab: Lab, directory: Path) -> None:
    now = datetime.now(UTC)
    tls = lab.store.tls
    ca = Pair((tls / "ca.crt").read_bytes(), (tls / "ca.key").read_bytes())
    lb = Identity(Role.LOAD_BALANCER, str(lab.topology.instance("lb-1").private))
    write(directory, "stranger", issue(make_ca(now), lb, now))
    write(directory, "expired", issue(ca, lb, now - timedelta(days=60), days=30))


def try_wrong_certificates(lab: Lab, port: int, directory: Path) -> dict[str, str]:
    """Try each wrong certificate at a port of lb-0, and return the outcome of each handshake."""
    tried = {
        "none": handshake(lab, port, ""),
        "another authority's": handshake(lab, port, "stranger", directory=directory),
        "an expired one": handshake(lab, port, "expired", directory=directory),
        "TLS 1.2": handshake(lab, port, "lb-1", version="TLSv1_2"),
    }
    if port == PORTS["raft"]:
        tried["a node's"] = handshake(lab, port, "node-0")
        tried["an operator's"] = handshake(lab, port, "operator")
    return tried


def test_wrong_certificates_are_refused_at_every_port(lab: Lab, results: Results, long: bool, tmp_path: Path) -> None:
    write_wrong_certificates(lab, tmp_path)
    before, began_s = refusals(lab), time.monotonic()
    accepted = []
    for name, port in PORTS.items():
        accepted += [
            f"{certificate} at {name}"
            for certificate, outcome in try_wrong_certificates(lab, port, tmp_path).items()
            if outcome[:4] == "TLSv"
        ]
        assert handshake(lab, port, "lb-1") == "TLSv1.3"
        at = f"{lab.topology.instance('lb-0').private}:{port}"
        for kind in ("bytes", "gadgets"):  # Send plain text to a port that expects TLS.
            attack = [sys.executable, "-P", str(helpers.ATTACKS), f"--kind={kind}", f"--at={at}"]
            namespace = lab.topology.instance("lb-1").namespace
            command = namespace_command(namespace, [*attack, f"--count={20_000 if long else 300}"])
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=300)
    until(lambda: None if refusals(lab) > before else "a line in the log", within_s=10)
    lines, seconds = refusals(lab) - before, time.monotonic() - began_s
    with lab.watch(0.1, local=True) as watch:
        helpers.wait_caught_up(watch, lab.servers, within_s=10)
    results.check(
        "wrong certificates",
        "at every port: none, a stranger's, an expired one, TLS 1.2, plain bytes; on Raft a node's and an operator's",
        "0 accepted; at most a line a second and port in the log",
        f"accepted: {accepted or 'none'}; {lines} log lines in {seconds:.1f} s",
        not accepted and lines <= len(PORTS) * (seconds + 1),
    )


def refusals(lab: Lab) -> int:
    return sum("refused" in line for line in lab.log("lb-0").splitlines())


@pytest.mark.discards
def test_a_node_cannot_send_checks_for_another_node(lab: Lab, results: Results) -> None:
    reconfigure(lab, agentless=False)
    for node in lab.topology.node_instances:
        lab.start(node.name)
    with lab.watch(0.1) as watch:
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
        began_s = time.monotonic()
        files = certificates.files(lab.store.tls, "node-0")
        server = f"{lab.topology.instance('lb-0').private}:{PORTS['checks']}"
        replies = {}
        for name in ("node-1", "node-9", "node-0"):
            command = [sys.executable, "-P", "-c", CHECK, server, name, *files.values()]
            result = lab.run("node-0", command)
            assert result.returncode == 0, result.stderr
            replies[name] = json.loads(result.stdout)
        time.sleep(0.5)
        known = {node for report in watch.since(began_s) for node in view.phases(report)}
        until(lambda: helpers.missing_routing(lab, watch), within_s=10)
    accepted = [name for name, (phase, refusal) in replies.items() if phase != "error" and not refusal]
    results.check(
        "a node that poses as another",
        "node-0's certificate, checks in the names of node-1 and of one that is not there",
        "only its own checks are accepted",
        f"accepted: {', '.join(accepted)}; known nodes: {', '.join(sorted(known))}",
        accepted == ["node-0"] and "node-9" not in known,
    )
