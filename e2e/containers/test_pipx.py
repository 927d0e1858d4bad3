"""Builds a cluster from a wheel that pipx has installed below /root, where the package's units could not see it."""

import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.containers import distributions
from e2e.containers.base import ROOT, inside, make_base
from e2e.containers.distributions import token_in
from e2e.containers.machines import Machine, alike_machines
from e2e.containers.web_servers import WEB_SERVER, await_answer, unanswered

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(3600),
    pytest.mark.parametrize("suite", ["trixie"], indirect=True),
]
NUMBERS = {"lb-0": 2, "lb-1": 3, "web-1": 21}
CTL = "/root/.local/bin/gale-ctl"
ctl = partial(distributions.ctl, program=CTL)
URL = "http://192.168.1.50/"


@pytest.fixture
def machines(suite: str, tmp_path: Path) -> Iterator[dict[str, Machine]]:
    """Provide machines that have the last commit from pipx, and neither BCC, nor the units, nor the user `gale`."""
    subprocess.run(["git", "clone", "--quiet", ROOT, tmp_path], check=True)

    def install(first: Machine) -> None:
        build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", first.root / "root"]
        subprocess.run([*build, tmp_path], check=True)
        pipx = "apt-get update -q && apt-get install -y -q --no-install-recommends pipx"
        inside(first.root, f"{pipx} && pipx install /root/gale-*.whl")

    with alike_machines(make_base(suite, "fresh"), install, NUMBERS) as made:
        yield made


def test_the_units_that_gale_ctl_installs_serve_and_survive_a_reboot(machines: dict[str, Machine]) -> None:
    first, second, server = machines.values()
    server.run(WEB_SERVER)
    token = token_in(ctl(first, "cluster init --address 192.168.1.50"))
    assert "has 2 load balancers" in ctl(second, f"cluster join 192.168.1.2 --token {token}")
    ctl(server, f"node join 192.168.1.3 --token {token_in(ctl(first, 'cluster token create --role node'))}")
    ctl(first, "service set web --port 80 --node web-1")
    await_answer(URL)
    first.run("systemctl reload gale-lb")

    ctl(second, "cluster remove 192.168.1.2")
    first.await_output(f"{CTL} status", "was removed from the cluster")
    first.off()
    second.off()
    assert unanswered(f"curl {URL}")
    second.boot()
    await_answer(URL)
