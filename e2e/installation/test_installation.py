"""Installs gale's wheel, and forwards packets with it on a machine that has no compiler.

The tests need pip's package index. Set GALE_TEST_PYTHON to install the wheel for another Python. e2e/containers tests
the Debian package and pipx.
"""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from e2e.containers.clone import make_repository
from e2e.installation.machine import ROOT, Machine, machine_without_bcc
from e2e.kernel.verifier_guest import Build
from gale.dataplane.programs.builds import all_builds
from gale.linux.bpf import shipped
from tests.packet.builds import NAMES, builds, shipped_builds
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(1500)]

PYTHON = os.environ.get("GALE_TEST_PYTHON", "/usr/bin/python3")
"""The wheel is installed for this Python. Set the variable to try another one."""
PIP = [sys.executable, "-m", "pip", "--no-input", "--disable-pip-version-check"]
FLOATING_ADDRESS = "10.77.1.50"
PORTS = {"l4": 8080, "l3": 8083}


def run(*command: str | Path, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> str:
    """Run a command on this machine, where pip has its usual settings, and return its output."""
    environment = {**os.environ, **(env or {})}
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Provide the folder for packages and installations. The machines see it too."""
    folder = tmp_path_factory.mktemp("installation")
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a repository with the files of this checkout as they are now, committed or not."""
    return make_repository(tmp_path_factory.mktemp("clone"))


@pytest.fixture(scope="module")
def locked_versions(work: Path) -> dict[str, str]:
    """Provide the environment in which pip picks the locked versions, so that a new release cannot fail a test."""
    locks = (ROOT / "requirements/runtime.lock").read_text() + (ROOT / "requirements/build.lock").read_text()
    constraints = work / "constraints.txt"
    constraints.write_text("\n".join(re.findall(r"^[\w.-]+==\S+", locks, re.MULTILINE)))
    return {"PIP_CONSTRAINT": str(constraints)}


@pytest.fixture(scope="module")
def wheel(clone: Path, work: Path, locked_versions: dict[str, str]) -> Path:
    """Build the wheel in pip's isolated environment, which cannot import BCC."""
    run(*PIP, "wheel", "--no-deps", "--wheel-dir", work, clone, env=locked_versions)
    (file,) = work.glob("gale-*.whl")
    return file


@pytest.fixture(scope="module")
def compiled(wheel: Path, work: Path) -> Path:
    """Provide the wheel's folder of compiled programs."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(work / "unpacked")
    return work / "unpacked/gale/compiled"


@pytest.fixture(scope="module")
def venv(wheel: Path, work: Path, locked_versions: dict[str, str]) -> Path:
    """Provide a plain virtual environment in which the wheel is installed."""
    folder = work / "venv"
    run(PYTHON, "-m", "venv", folder)
    run(folder / "bin/pip", "install", "--no-compile", wheel, env=locked_versions)
    return folder


@pytest.fixture
def machine(work: Path, tmp_path: Path) -> Iterator[Machine]:
    with machine_without_bcc(tmp_path, work) as started:
        yield started


def assert_forwards(machine: Machine, commands: Path) -> None:
    """Run a lab with the installed commands. It needs the packet path, the node's programs and those of `explain`."""
    lab = f"{commands}/gale-lab"
    options = "--load-balancers 1 --nodes 1 --floating --mode l4 --mode l3 --checks-timeout 10s"
    machine.run(f"{lab} up {options} --checks-before-routing 1 || {{ {lab} logs lb-0; {lab} logs node-0; false; }}")
    for port in PORTS.values():

        def no_reply(port: int = port) -> str | None:
            reply = machine.attempt(f"{lab} exec client -- curl -sS -m 5 http://{FLOATING_ADDRESS}:{port}/")
            return None if reply.returncode == 0 and "node-0" in reply.stdout else f"port {port}: {reply.stdout}"

        until(no_reply, within_s=60)
    explain = f"{commands}/gale-ctl explain 10.77.1.200:40000 {FLOATING_ADDRESS}:{PORTS['l4']}"
    assert "node-0" in machine.run(f"{lab} exec lb-0 -- {explain}")
    assert re.search(r"loaded without compiling.*/site-packages/gale/compiled/", machine.run(f"{lab} logs lb-0"))
    assert "bcc" not in check(machine, commands)
    assert machine.run("find /var/cache -path '/var/cache/gale/*'") == ""


def check(machine: Machine, commands: Path) -> str:
    """Return what `gale-lb --check` prints for a minimal file."""
    machine.run("""printf '[public_interface]\\nnet_interface_public = "lo"\\n' >/run/lb.toml""")
    return machine.run(f"{commands}/gale-lb --config /run/lb.toml --check")


def test_the_wheel_forwards_in_a_plain_virtual_environment(venv: Path, machine: Machine) -> None:
    assert_forwards(machine, venv / "bin")


def test_edited_sources_and_damaged_programs_are_never_loaded(venv: Path, machine: Machine) -> None:
    """This also shows that the machine really cannot compile, so that the other tests can fail."""
    (installed,) = venv.glob("lib/python*/site-packages/gale")
    load = f"{venv}/bin/gale-lb --config /run/lb.toml --compile"
    assert "bcc" not in check(machine, venv / "bin")
    machine.run(load)
    for path, complaint in (
        ("bpf/flows/flow.h", "bcc is missing"),
        ("bpf/nat/nat.c", "bcc is missing"),
        ("compiled", "damaged"),
    ):
        # The change is mounted over the original, because the other tests share this installation.
        change = "truncate --size=-9 /run/changed/*" if path == "compiled" else "echo >>/run/changed"
        machine.run(f"cp -r {installed / path} /run/changed; {change}; mount --bind /run/changed {installed / path}")
        assert re.search(f"will not work: .*{complaint}", check(machine, venv / "bin"))
        refusal = machine.attempt(load)
        assert (refusal.returncode, complaint in refusal.stdout) == (1, True), refusal.stdout
        machine.run(f"umount {installed / path}; rm -r /run/changed")


def test_a_build_without_bcc_fails_and_says_why(clone: Path, work: Path, machine: Machine) -> None:
    source, tools = work / "source", work / "tools"
    run("git", "clone", clone, source)
    run(*PIP, "install", "--no-compile", "--target", tools, "--require-hashes", "-r", ROOT / "requirements/build.lock")
    build = f"cd {source}; PYTHONPATH={tools} python3 -c 'from setuptools import build_meta as b; b.build_%s(\"/run\")'"
    machine.run("mkdir -p /usr/include/linux; touch /usr/include/linux/version.h")
    refusal = machine.attempt(build % "wheel")
    assert refusal.returncode == 1
    assert re.search("cannot be compiled: bcc is missing.*apt-get install python3-bpfcc", refusal.stdout)
    machine.run(build % "editable")


def test_the_wheel_has_each_build_and_nothing_else(compiled: Path) -> None:
    expected = {shipped.file_name(*build) for build in all_builds()}
    assert {file.name for file in compiled.iterdir()} == expected


def instructions(build: Build) -> list[object]:
    """Return what the kernel gets to see of a build, regardless of how the compiler has numbered the maps."""
    code = build.compiled
    layouts = sorted(code.maps.values(), key=lambda layout: layout.name)
    maps = {number: layouts.index(layout) for number, layout in code.maps.items()}
    return [layouts, *((code.linked(name, maps, values), code.functions[name]) for name, _, values in build.loads)]


@pytest.mark.parametrize("name", NAMES)
def test_the_shipped_programs_equal_those_compiled_from_the_sources(compiled: Path, name: str) -> None:
    from_wheel = shipped_builds(name, compiled)
    for packaged, fresh in zip(from_wheel, builds(name), strict=True):
        is_equal = instructions(packaged) == instructions(fresh)  # pytest would take minutes to explain a difference.
        assert is_equal, [load.program for load in fresh.loads]
