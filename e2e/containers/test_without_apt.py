"""Follows the manual's steps for Red Hat on a Debian that has no apt-get, no BCC, and only Python 3.12.

The wheel gets the programs that this machine has compiled. e2e/image/test_building.py lets Podman compile them.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

from e2e.containers.base import BUILT_WITHIN_S, inside, make_base
from e2e.containers.machines import Machine, alike_machines
from e2e.containers.web_servers import WEB_SERVER, await_answer
from e2e.image.building import BASE, build_wheel, builder, copy_sources
from e2e.image.hosts import Kind, documented, for_engine

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not shutil.which("micromamba"), reason="needs micromamba, which fetches Python 3.12"),
]
REMOVE_APT = "rm /usr/bin/apt* /usr/bin/dpkg*; test ! -e /usr/lib/python3/dist-packages/bcc"
SUDOERS = "Defaults secure_path = /sbin:/bin:/usr/sbin:/usr/bin\nadmin ALL=(ALL) NOPASSWD: ALL\n"
"""This is the search path of Red Hat's sudo."""


@pytest.fixture
def exported(tmp_path: Path) -> Path:
    """Provide the folder `build` of a clone in which Podman has built the wheel."""
    sources = copy_sources(tmp_path / "sources")
    options = f"--build-arg BASE={BASE} --build-arg GALE_PROGRAMS_FROM={build_wheel(sources).name}"
    shutil.rmtree(sources / "build")
    with builder(Kind("podman", "bookworm").running, tmp_path, "trixie") as engine:
        command = for_engine("podman", documented("a clone without apt"))
        engine.shell(f"{REMOVE_APT}; {command} {options}", cwd=sources, within_s=BUILT_WITHIN_S)
    return sources / "build"


def test_the_steps_lead_to_a_unit_that_serves_after_a_reboot(exported: Path) -> None:
    def install(first: Machine) -> None:
        create = "micromamba create --quiet --yes --override-channels --channel conda-forge python=3.12"
        places = ["--prefix", first.root / "opt/python", "--relocate-prefix", "/opt/python"]
        subprocess.run([*create.split(), *places], check=True)
        inside(first.root, f"{REMOVE_APT}; ln -s /opt/python/bin/python3.12 /usr/bin; useradd --create-home admin")
        first.write("/etc/sudoers", SUDOERS)
        shutil.copytree(exported, first.root / "home/admin/build")
        first.write("/home/admin/steps", documented("every machine without apt"))
        inside(first.root, "runuser --login admin --command 'bash -e steps'")

    with alike_machines(make_base("bookworm", "fresh"), install, {"lb-0": 2, "web-1": 21}) as machines:
        lb, server = machines.values()
        server.run(WEB_SERVER.replace("python3", "python3.12"))
        assert "kernel: " in lb.type("sudo gale-lb --check || true", "admin")
        lb.type(documented("the first machine without apt"), "admin")
        lb.type("sudo gale-ctl service set web --port 80 --node 192.168.1.21", "admin")
        await_answer("http://192.168.1.50/")
        lb.run("systemctl reload gale-lb")
        lb.off()
        lb.boot()
        await_answer("http://192.168.1.50/")
