"""Tests that the release check continues where it stopped, and that the three commands reach every test file."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.release_check import main
from tests.support.release_steps import STEPS, Step

ROOT = Path(__file__).parents[3]


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that runs shell commands as steps in a new clone, and returns the exit code and what ran."""
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "-q"], check=True)
    Path(".gitignore").write_text("build\n")
    Path("build").mkdir()

    def check(scripts, *arguments):
        Path("build/ran").write_text("")
        steps = {name: Step(command=("sh", "-c", f"echo {name} >>build/ran; {text}")) for name, text in scripts.items()}
        return main(arguments, steps), Path("build/ran").read_text().split()

    return check


def test_a_step_that_has_passed_is_repeated_only_after_a_change(check):
    assert check({"a": "false", "b": "true"}) == (1, ["a", "b"])
    repaired = {"a": "true", "b": "true"}
    assert check(repaired) == (0, ["a"])
    assert check(repaired) == (0, [])
    assert check(repaired, "--again", "b") == (0, ["b"])
    Path("new.py").touch()
    assert check(repaired, "--list") == (0, [])
    assert check(repaired) == (0, ["a", "b"])


def test_a_name_selects_its_group(check):
    steps = dict.fromkeys(("sim-1", "sim-2", "simple"), "true")
    assert check(steps, "sim") == (0, ["sim-1", "sim-2"])
    with pytest.raises(SystemExit, match="2"):
        check(steps, "si")


@pytest.mark.parametrize(("reason", "code"), [("needs HAProxy", 1), ("this kernel has no VLANs", 0)])
def test_only_tests_of_optional_kernel_features_may_be_left_out(check, reason, code):
    assert check({"a": f"echo 'SKIPPED [1] test_it.py: {reason}'"}) == (code, ["a"])


def test_every_path_exists_and_belongs_to_one_step():
    paths = [path for step in STEPS.values() if step.part == 0 for path in step.paths]
    assert len(set(paths)) == len(paths)
    for path in paths:
        file, _, test = path.partition("::")
        assert f"def {test}(" in (ROOT / file).read_text() if test else (ROOT / file).exists(), path


def test_every_test_file_is_in_a_layer_of_scripts_test():
    """Collecting a layer then proves that each of its tests has a command (tests/support/suites.py)."""
    layers = [ROOT / folder for folder in re.findall(r"'layer [^']* (\S+)'", (ROOT / "scripts/test").read_text())]
    files = [file for folder in ("tests", "e2e", "bench") for file in (ROOT / folder).rglob("test_*.py")]
    assert files
    assert not [file for file in files if not any(map(file.is_relative_to, layers))]


def test_contributing_names_exactly_the_groups_of_steps():
    table = (ROOT / "CONTRIBUTING.md").read_text().partition("| after changing |")[2].partition("\n\n")[0]
    named = {name for cell in re.findall(r"(?m)`([^`]*)` \|$", table) for name in cell.split()}
    assert {name.partition("-")[0] for name in named} == {name.partition("-")[0] for name in STEPS}
    assert not [name for name in named if not any(f"{step}-".startswith(f"{name}-") for step in STEPS)]
