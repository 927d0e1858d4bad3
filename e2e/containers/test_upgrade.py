"""Upgrades a cluster from the Debian package of the previous release, under traffic, with the steps of UPGRADING.md.

The cluster comes from that release's `gale-ctl cluster init`, so it has a floating address and TLS.
"""

import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import gale
from e2e.containers.base import make_base
from e2e.containers.machines import NAMESPACE, Machine, alike_machines, in_network
from gale_lab.clients import server
from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.traffic import TrafficPlan
from tests.support.clients import FlowFeed, wait_for_round
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]
NETWORKS = {"eth0": ("private", "192.168.1")}
NUMBERS = {"lb-0": 2, "lb-1": 3, "lb-2": 4, "web-1": 21, "web-2": 22}
LOAD_BALANCERS = ("lb-0", "lb-1", "lb-2")
ADDRESS = "192.168.1.50"
FLOWS = 40
REQUESTS = TrafficPlan((f"{ADDRESS}:80",), concurrency=4, rate=20, interval_s=0.5, duration_s=3600)


@pytest.fixture
def machines(suite: str, package: Path, released_package: Path) -> Iterator[dict[str, Machine]]:
    """Provide machines that have the released package installed, and the new one in /root/new.deb."""

    def install(first: Machine) -> None:
        for source, name in ((released_package, "old.deb"), (package, "new.deb"), (server.__file__, "server.py")):
            shutil.copy(source, first.root / "root" / name)
        first.boot()
        first.run("apt-get install --yes /root/old.deb")

    first = Machine(f"{suite}-released", 99, make_base(suite), NETWORKS)
    with alike_machines(first, install, NUMBERS, NETWORKS) as made:
        yield made


def create_cluster(machines: dict[str, Machine]) -> None:
    """Create a cluster whose service has one server without an agent, web-1, and one with an agent, web-2."""
    first = machines["lb-0"]
    for name in ("web-1", "web-2"):
        machines[name].run(f"systemd-run --quiet /usr/lib/gale/bin/python3 /root/server.py --name {name}")
    (token,) = re.findall(r"--token (\S+)", first.run(f"gale-ctl cluster init --address {ADDRESS}"))
    for name in LOAD_BALANCERS[1:]:
        machines[name].run(f"gale-ctl cluster join 192.168.1.2 --token {token}")
    (token,) = re.findall(r"--token (\S+)", first.run("gale-ctl cluster token create --role node"))
    machines["web-2"].run(f"gale-ctl node join 192.168.1.2 --token {token}")
    first.run("gale-ctl service set web --port 80 --node 192.168.1.21 --node web-2")
    until(partial(unsettled, machines, set()), STARTS_WITHIN_S)
    until(unserved, STARTS_WITHIN_S)


def unserved() -> str | None:
    """Return None once a series of requests to the floating address succeeds, and reaches both servers."""
    curl = ["curl", "-sS", "--fail-early", "--max-time", "2", "-H", "Connection: close", f"http://{ADDRESS}/?[1-40]"]
    reply = subprocess.run(in_network(*curl), check=False, capture_output=True, text=True)
    servers = {line.split()[0] for line in reply.stdout.splitlines()}
    return None if not reply.returncode and servers == {"web-1", "web-2"} else f"{servers} responded. {reply.stderr}"


def unsettled(machines: dict[str, Machine], upgraded: set[str]) -> str | None:
    """Return None once every load balancer sees a leader, two followers, two healthy nodes and these upgrades."""
    for name in LOAD_BALANCERS:
        printed = machines[name].run("gale-ctl cluster status -o json 2>/dev/null", check=False)
        if not printed.startswith("{"):
            return machines[name].run("journalctl --no-pager --unit=gale-lb --lines=20")
        status = json.loads(printed)
        roles = sorted(lb["role"] for lb in status["load_balancers"])
        new = sum(lb["version"] == gale.__version__ for lb in status["load_balancers"])
        phases = [node["phase"] for node in status["nodes"]]
        if (roles, new, phases) != (["follower", "follower", "leader"], len(upgraded), ["routing"] * 2):
            return f"{name} sees {roles}, of which {new} are upgraded, and the nodes {phases}"
    return None


def leader_of(machines: dict[str, Machine]) -> str:
    address = json.loads(machines["lb-0"].run("gale-ctl cluster status -o json"))["leader"].partition(":")[0]
    return next(name for name in LOAD_BALANCERS if machines[name].addresses["eth0"] == address)


def upgrade(machine: Machine) -> None:
    assert "to start a cluster" not in machine.run("apt-get install --yes /root/new.deb")
    assert machine.run("gale-ctl --version").split()[-1] == gale.__version__


def test_an_upgrade_fails_no_request_and_breaks_no_connection(machines: dict[str, Machine], tmp_path: Path) -> None:
    create_cluster(machines)
    log, upgraded = tmp_path / "clients.log", set()
    with TrafficFeed(NAMESPACE, REQUESTS, log) as requests:
        with FlowFeed(NAMESPACE, [f"--at={ADDRESS}:80", f"--flows={FLOWS}"], log) as kept:
            wait_for_round(kept, 0, STARTS_WITHIN_S)
            assert kept.last.alive == FLOWS, kept.broken
            leader = leader_of(machines)
            for name in sorted(LOAD_BALANCERS, key=lambda name: name == leader):
                if name == leader_of(machines):
                    machines[name].run("gale-ctl cluster transfer")
                upgrade(machines[name])
                upgraded.add(name)
                until(partial(unsettled, machines, upgraded), STARTS_WITHIN_S)
            wait_for_round(kept, time.monotonic(), STARTS_WITHIN_S)
        assert not kept.broken
        assert (kept.last.alive, kept.last.crossed, set(kept.last.nodes)) == (FLOWS, 0, {"web-1", "web-2"})

        machines["web-2"].run("systemctl stop gale-node")
        upgrade(machines["web-2"])
        machines["web-2"].run("systemctl start gale-node")
        back_s = time.monotonic()
        until(lambda: None if requests.between(back_s).nodes["web-2"] else "a response of web-2", STARTS_WITHIN_S)
    assert not requests.final.total.listed
    for name in LOAD_BALANCERS:
        assert machines[name].run("gale-ctl status").startswith("Serving 1 of 1 service, with no problems.")
    for machine in machines.values():
        assert not machine.run("systemctl list-units --failed --no-legend 'gale*'")
        assert "Traceback" not in machine.run("journalctl --no-pager --unit='gale-*'")


def test_the_package_has_its_version_and_keeps_the_paths_of_the_release(package: Path, released_package: Path) -> None:
    def paths(file: Path) -> set[str]:
        """Return the paths in a package, except those of Python modules, which may change."""
        lines = subprocess.check_output(["dpkg-deb", "--contents", file], text=True).splitlines()
        return {line.split()[5] for line in lines if "/site-packages/" not in line}

    version = subprocess.check_output(["dpkg-deb", "--field", package, "Version"], text=True)
    assert version.strip().partition("+")[0] == gale.__version__
    assert paths(released_package) - paths(package) == set()
