"""Tests what the scripts and setup.py refuse, and what they show, before anything is installed."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from e2e.image.building import build_wheel, copy_sources
from e2e.installation.machine import ROOT, Machine, machine_without_bcc

pytestmark = [pytest.mark.release, pytest.mark.timeout(1500)]

SCRIPTS = ("install", "deb", "build")
STATE = "find . /usr/local/bin /var/lib/apt /var/cache/apt /var/lib/dpkg/status -type f,l -printf '%p %T@\\n'; ls -A"
# After this, the machine has neither Python nor package lists, and its only source offers the version $version.
WITHOUT_PYTHON = r"""
rm -rf /usr/bin/python3 /etc/apt/sources.list.d/* /var/lib/apt/lists/*
sed -i '/^Package: python3$/,/^$/d' /var/lib/dpkg/status
mkdir -p /run/mirror
printf 'Package: python3\nVersion: %s\nArchitecture: all\nFilename: a.deb\nSize: 1\n' $version >/run/mirror/Packages
echo 'deb [trusted=yes] copy:/run/mirror ./' >/etc/apt/sources.list
"""
OLD_PYTHONS = {
    "installed": "rm /usr/bin/python3; install /dev/stdin /usr/bin/python3 <<<'echo Python 3.10.6'",
    "in the lists": f"version=3.10.6-1~22.04; {WITHOUT_PYTHON} apt-get update",
    "on the mirror": f"version=3.10.6-1~22.04; {WITHOUT_PYTHON}",
}


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    """Provide a machine that has the scripts in /clone."""
    shutil.copytree(ROOT / "scripts", tmp_path / "clone/scripts")
    shutil.copy(ROOT / "Containerfile", tmp_path / "clone")
    (tmp_path / "mounts").mkdir()
    with machine_without_bcc(tmp_path / "mounts", tmp_path / "clone") as started:
        started.run(f"cp -r {tmp_path}/clone /")
        yield started


@pytest.mark.parametrize("where", OLD_PYTHONS)
def test_an_old_python_is_refused_before_anything_changes(machine: Machine, where: str) -> None:
    machine.run(OLD_PYTHONS[where])
    before = machine.run(f"cd /clone; {STATE}")
    for script in SCRIPTS:
        refusal = machine.attempt(f"/clone/scripts/{script}")
        assert refusal.returncode == 1
        assert "python3 is version 3.10.6, but gale needs 3.11 or newer" in refusal.stdout.splitlines()[-1]
    assert machine.run(f"cd /clone; {STATE}") == before


def test_a_missing_python_that_is_new_enough_is_asked_from_apt(machine: Machine) -> None:
    machine.run(f"version=3.11.2-1+b1; {WITHOUT_PYTHON}")
    assert "install: installing python3 " in machine.attempt("/clone/scripts/install").stdout


def test_a_machine_without_apt_is_sent_to_the_manual(machine: Machine) -> None:
    machine.run("rm /usr/bin/apt-get")
    for script in SCRIPTS:
        refusal = machine.attempt(f"/clone/scripts/{script}")
        assert (refusal.returncode, "#ubuntu-and-the-red-hat-family" in refusal.stdout) == (1, True)


def test_the_version_for_debian_testing_sorts_between_two_releases(machine: Machine) -> None:
    machine.run("sed -i '/^Package: base-files$/,/^$/s/^Version:.*/Version: 14.2/' /var/lib/dpkg/status")
    suffixes = [
        machine.run(f"echo ID=debian {line} >/etc/os-release; . /clone/scripts/debian.sh; version_suffix").strip()
        for line in ("VERSION_ID=12", "VERSION_ID=13", "VERSION_CODENAME=forky", "VERSION_ID=14")
    ]
    assert suffixes == ["", "+deb13", "+deb14~forky", "+deb14"]
    for earlier, later in pairwise(suffixes):
        machine.run(f"dpkg --compare-versions 1{earlier} lt 1{later}")


def test_the_programs_of_an_outdated_wheel_are_refused(tmp_path: Path) -> None:
    sources = copy_sources(tmp_path / "sources")
    wheel = build_wheel(sources)
    for file, addition, complaint in (
        ("gale/cli/lb.py", "\n", ""),
        ("bpf/nat/nat.c", "\n", "other sources"),
        ("bpf/flows/flow.h", "\n", "other sources"),
        ("gale/linux/bpf/compiler.py", "\n", "compiler.py differs"),
        ("gale/core/config/shared_config.py", "SLOTS += 1\n", "other sources"),
        (wheel.name, " " * 100_000, "cannot be read"),
    ):
        original = (sources / file).read_bytes()
        (sources / file).write_bytes(original + addition.encode())
        environment = os.environ | {"GALE_PROGRAMS_FROM": str(wheel)}
        command = [sys.executable, "setup.py", "build_py"]
        done = subprocess.run(command, cwd=sources, env=environment, capture_output=True, text=True, check=False)
        assert (bool(done.returncode), complaint in done.stderr) == (bool(complaint), True), f"{file}: {done.stderr}"
        (sources / file).write_bytes(original)


def test_a_terminal_shows_the_progress_that_pip_hides(tmp_path: Path) -> None:
    pip = f"{sys.executable} -m pip wheel --no-deps --no-build-isolation ."
    terminal = ["script", "--quiet", "--return", "--command", pip, "/dev/null"]
    shown = subprocess.check_output(terminal, cwd=copy_sources(tmp_path / "sources"), stdin=subprocess.DEVNULL)
    assert b"BPF programs: 1 of " in shown
