"""Tests that the README's ten-line configuration serves clients on a new machine, and opens no other port."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.waiting import STARTS_WITHIN_S, until

# lb-0 runs but is not used here. Nothing has been started on the other load balancers' machines.
OPTIONS = LabOptions(load_balancers=4, members=1, nodes=2, one_arm=True, agentless=True)
README = Path(__file__).parents[1] / "README.md"
OWN_FOLDERS = ("/var/lib", "/run")
"""Each machine needs its own copy of these folders, which a network namespace alone does not provide."""


def minimal_config(lab: Lab) -> str:
    """Return the README's configuration, with the interface and the node addresses of this lab."""
    (text,) = re.findall(r"```toml\n(.*?)```", README.read_text(), re.DOTALL)
    nodes = iter([str(node.private) for node in lab.topology.node_instances])
    text = re.sub(r"10\.0\.0\.\d", lambda _: next(nodes), text)
    assert next(nodes, None) is None
    return text.replace('"eth0"', '"private"')


@contextmanager
def gale_lb(lab: Lab, name: str, folder: Path, text: str) -> Iterator[Path]:
    """Run gale-lb on a machine with this configuration, and yield the file that collects its output."""
    config, log = folder / f"{name}.toml", folder / f"{name}.log"
    config.write_text(text)
    mounts = ""
    for mount_point in OWN_FOLDERS:
        own = folder / name / mount_point[1:]
        own.mkdir(parents=True, exist_ok=True)
        mounts += f"mount --bind {own} {mount_point} && "
    command = f"{mounts}exec {sys.executable} -m gale.cli.lb --config {config}"
    with log.open("a") as output:
        running = subprocess.Popen(
            lab.command(name, ["unshare", "--mount", "sh", "-c", command]), stdout=output, stderr=output
        )
    try:
        yield log
    finally:
        running.terminate()
        running.wait(30)


def responding_node(lab: Lab, name: str) -> str:
    url = f"http://{lab.topology.instance(name).private}/"
    return lab.run("client", ["curl", "--silent", "--max-time", "2", url]).stdout.strip()


def missing_routing(log: Path) -> str | None:
    """Return None once the log shows that both nodes receive traffic.

    A response would not prove that, because the programs of a previous start may still be forwarding.
    """
    text = log.read_text()
    return None if text.count("to=routing") >= 2 and "event=forwarding" in text else f"both nodes: {text}"


def listening(lab: Lab, name: str) -> Sequence[str]:
    """Return the addresses on which a machine's programs listen for TCP or UDP."""
    output = lab.run(name, ["ss", "--listening", "--tcp", "--udp", "--numeric", "--no-header"]).stdout
    return [line.split()[4] for line in output.splitlines()]


def test_ten_lines_forward_and_open_no_port_to_the_outside(lab: Lab, tmp_path: Path) -> None:
    text = minimal_config(lab)
    assert len([line for line in text.splitlines() if line]) <= 10
    with gale_lb(lab, "lb-1", tmp_path, text) as log:
        until(lambda: missing_routing(log), within_s=STARTS_WITHIN_S)
        assert {responding_node(lab, "lb-1") for _ in range(40)} == {"node-0", "node-1"}
        endpoints = listening(lab, "lb-1")
        assert endpoints
        assert all(endpoint.startswith("127.0.0.1:") for endpoint in endpoints), endpoints


@pytest.mark.thorough("a lab of its own")
def test_two_more_join_without_a_broken_connection(lab: Lab, tmp_path: Path) -> None:
    """As in docs/reference/clusters.md, the first load balancer restarts with the list, and then the new ones start."""
    names = ["lb-1", "lb-2", "lb-3"]
    entries = ", ".join(f'{{ ip = "{lab.topology.instance(name).private}" }}' for name in names)
    alone = minimal_config(lab)
    listed = f"{alone}\n[load_balancer_quorum]\naddresses = [{entries}]\n"

    def status(name: str) -> Mapping[str, Any]:
        output = lab.run(name, [sys.executable, "-m", "gale.cli.ctl", "cluster", "status", "-o", "json"]).stdout
        return json.loads(output) if output.startswith("{") else {}

    def missing() -> str | None:
        for name in names:
            now = status(name)
            roles = sorted(lb["role"] for lb in now.get("load_balancers", []))
            phases = [(node["phase"], sorted(node["checks"].values())) for node in now.get("nodes", [])]
            if roles != ["follower", "follower", "leader"] or phases != [("routing", [3, 3, 3])] * 2:
                return f"three load balancers that route: {name} says {roles}, {phases}"
        return None

    endpoint = f"{lab.topology.instance('lb-1').private}:80"
    with ExitStack() as stack:
        with gale_lb(lab, "lb-1", tmp_path, alone) as log:
            until(lambda: missing_routing(log), within_s=STARTS_WITHIN_S)
            kept = stack.enter_context(lab.traffic([endpoint], rate=100, keep=True))
            until(lambda: None if sum(t.ok for t in kept.totals.values()) > 100 else "requests", within_s=10)
        first = stack.enter_context(gale_lb(lab, "lb-1", tmp_path, listed))
        until(lambda: None if first.read_text().count("gale-lb is up") == 2 else "the first", within_s=STARTS_WITHIN_S)
        for name in names[1:]:
            stack.enter_context(gale_lb(lab, name, tmp_path, listed))
        until(missing, within_s=STARTS_WITHIN_S)
        grown_s = time.monotonic()
        until(lambda: None if kept.between(grown_s).ok > 100 else "requests", within_s=10)
        assert responding_node(lab, "lb-2")
        assert responding_node(lab, "lb-3")
        kept.stop()
        assert kept.final is not None
        assert not kept.final.total.failed, kept.final.total.failures


@pytest.mark.thorough("two more starts")
def test_a_reload_during_the_start_and_a_new_address(lab: Lab, tmp_path: Path) -> None:
    old = str(lab.topology.instance("lb-1").private)
    new = f"{old.rpartition('.')[0]}.77"
    with gale_lb(lab, "lb-1", tmp_path, minimal_config(lab)) as log:
        # The lock on the interface is the first thing that a start takes.
        def holders() -> list[str]:
            return re.findall(r"@gale-lb:.*pid=(\d+)", lab.run("lb-1", ["ss", "-xap"]).stdout)

        until(lambda: None if holders() else "the lock", within_s=STARTS_WITHIN_S)
        os.kill(min(map(int, holders())), signal.SIGHUP)
        until(lambda: missing_routing(log), within_s=STARTS_WITHIN_S)
        until(lambda: None if "configuration reloaded" in log.read_text() else "the reload", within_s=STARTS_WITHIN_S)
        for before, after in ((old, new), (new, old)):
            for verb, address in (("del", before), ("add", after)):
                assert not lab.run("lb-1", ["ip", "address", verb, f"{address}/24", "dev", "private"]).returncode

            def unanswered(url: str = f"http://{after}/") -> str | None:
                return log.read_text() if lab.run("client", ["curl", "--max-time", "1", url]).returncode else None

            until(unanswered, within_s=STARTS_WITHIN_S)


@pytest.mark.thorough("one more start")
def test_an_imported_haproxy_cfg_serves_clients(lab: Lab, tmp_path: Path) -> None:
    """The first server fails its own check, so the backup gets the clients."""
    first, second = (node.private for node in lab.topology.node_instances)
    file = tmp_path / "haproxy.cfg"
    file.write_text(f"""
listen web
    bind {lab.topology.instance("lb-1").private}:80
    bind [2001:db8::1]:80
    option httpchk GET / HTTP/1.1 www.example.com
    server first {first}:80 check port 81
    server second {second}:80 check backup
""")
    imported = lab.run("lb-1", [sys.executable, "-m", "gale.cli.ctl", "import", str(file)])
    assert imported.returncode == 0, imported.stderr
    with gale_lb(lab, "lb-1", tmp_path, imported.stdout) as log:
        until(
            lambda: None if all(responding_node(lab, "lb-1") == "node-1" for _ in range(20)) else log.read_text(),
            within_s=STARTS_WITHIN_S,
        )
