"""Test an installed wheel of gale, away from its checkout: it contains every file, and the programs compile."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.about import ROOT

COMPILE_SCRIPT = """
from gale.linux.bpf.compiler import compile_text, source
from gale.node.prepare.programs import CLAMP, DECAP
import gale
made = compile_text(source("node/decap.c"), [], [DECAP, CLAMP])
print(gale.__file__, all(made.linked(name, dict.fromkeys(made.maps, 0), {}) for name in (DECAP, CLAMP)))
"""


def tracked_files(*folders: str) -> list[Path]:
    """Return the files that git tracks in these folders."""
    if not (ROOT / ".git").exists():
        pytest.skip("needs a git clone")
    listed = subprocess.run(["git", "ls-files", "-z", *folders], cwd=ROOT, check=True, capture_output=True, text=True)
    return [Path(name) for name in listed.stdout.split("\0") if name]


def install(copy: Path, folder: Path) -> None:
    """Install gale into `folder`. It is built in a copy of the checkout, because a build leaves files behind."""
    files = "\0".join(map(str, tracked_files())).encode()
    into = ["xargs", "-0", "cp", "--archive", "--parents", f"--target-directory={copy}"]
    subprocess.run(into, input=files, cwd=ROOT, check=True)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-input", "--disable-pip-version-check"]
    what = ["--root-user-action=ignore", "--no-deps", "--no-build-isolation", "--no-compile", f"--target={folder}", "."]
    quick = os.environ | {"GALE_WITHOUT_PROGRAMS": "1"}  # e2e/installation tests wheels with compiled programs.
    done = subprocess.run([*pip, *what], cwd=copy, check=False, capture_output=True, text=True, env=quick)
    assert done.returncode == 0, done.stdout + done.stderr


def python(installed: Path, *words: str) -> str:
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(installed)}
    command = [sys.executable, "-P", *words]
    done = subprocess.run(command, cwd="/", check=False, capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.release("it builds a wheel")
def test_a_wheel_has_all_that_gale_needs(tmp_path: Path) -> None:
    copy, installed = tmp_path / "copy", tmp_path / "installed"
    copy.mkdir()
    install(copy, installed)
    files = [path for path in tracked_files("bpf", "gale", "gale_lab") if path != Path("gale/bpf")]
    needed = ["gale" / path if path.parts[0] == "bpf" else path for path in files]
    needed += [Path("gale/units", path.name) for path in tracked_files("systemd")]
    assert not [str(path) for path in needed if not (installed / path).is_file()]
    for program, sample in (("gale-lb", "lb.toml"), ("gale-node", "node.toml")):
        python(installed, str(installed / "bin" / program), "--config", str(ROOT / "cmd" / sample), "--check")
    assert python(installed, "-c", COMPILE_SCRIPT).split() == [str(installed / "gale/__init__.py"), "True"]


IN_A_CONTAINER = """
import errno, sys
from gale.linux.bpf.compiler import compile_for_package, source
from gale.linux.bpf.rootless import filter_bpf_calls

filter_bpf_calls(0x00050000 | errno.EPERM)  # This is SECCOMP_RET_ERRNO, as in Docker and systemd-nspawn.
print(*compile_for_package(sys.executable, source("node/decap.c"), []).programs)
"""


def test_programs_are_compiled_for_a_package_where_a_container_forbids_bpf() -> None:
    assert "gale_" in python(ROOT, "-c", IN_A_CONTAINER)
