"""Builds a cluster from a wheel that pipx has installed below /root, where the package's units could not see it."""

import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.containers.base import ROOT, inside, make_base
from e2e.containers.distributions import token_in
from e2e.containers.machines import Machine, alike_machines, in_network
from tests.support.waiting import until

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(3600),
    pytest.mark.parametrize("suite", ["trixie"], indirect=True),
]
NETWORKS = {"eth0": ("private", "192.168.1")}
NUMBERS = {"lb-0": 2, "lb-1": 3, "web-1": 21}
CTL = "/root/.local/bin/gale-ctl"
SERVES_WITHIN_S = 90.0


@pytest.fixture
def machines(suite: str, tmp_path: Path) -> Iterator[dict[str, Machine]]:
    """Provide machines that have the last commit from pipx, and neither BCC, nor the units, nor the user `gale`."""
    subprocess.run(["git", "clone", "--quiet", ROOT, tmp_path], check=True)

    def install(first: Machine) -> None:
        build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", first.root / "root"]
        subprocess.run([*build, tmp_path], check=True)
        pipx = "apt-get update -q && apt-get install -y -q --no-install-recommends pipx"
        inside(first.root, f"{pipx} && pipx install /root/gale-*.whl")

    first = Machine(f"{suite}-pipx", 99, make_base(suite, "fresh"), NETWORKS)
    with alike_machines(first, install, NUMBERS, NETWORKS) as made:
        yield made


def ctl(machine: Machine, arguments: str) -> str:
    return machine.run(f"{CTL} {arguments} || {{ journalctl --no-pager --unit='gale-*' --lines=25; false; }}")


def unanswered() -> str | None:
    request = in_network("curl", "--silent", "--show-error", "--max-time", "2", "http://192.168.1.50/")
    reply = subprocess.run(request, check=False, capture_output=True, text=True)
    return None if reply.stdout == "web-1\n" else reply.stdout + reply.stderr


def lacks(machine: Machine, arguments: str, text: str) -> str | None:
    printed = machine.run(f"{CTL} {arguments}", check=False)
    return None if text in printed else printed


def test_the_units_that_gale_ctl_installs_serve_and_survive_a_reboot(machines: dict[str, Machine]) -> None:
    first, second, server = machines.values()
    server.run("hostname >/srv/index.html; systemd-run --quiet python3 -m http.server 80 --directory /srv")
    token = token_in(ctl(first, "cluster init --address 192.168.1.50"))
    assert "has 2 load balancers" in ctl(second, f"cluster join 192.168.1.2 --token {token}")
    ctl(server, f"node join 192.168.1.3 --token {token_in(ctl(first, 'cluster token create --role node'))}")
    ctl(first, "service set web --port 80 --node web-1")
    until(unanswered, SERVES_WITHIN_S)
    first.run("systemctl reload gale-lb")

    ctl(second, "cluster remove 192.168.1.2")
    until(partial(lacks, first, "status", "was removed from the cluster"), SERVES_WITHIN_S)
    first.off()
    second.off()
    assert unanswered()
    second.boot()
    until(unanswered, SERVES_WITHIN_S)
