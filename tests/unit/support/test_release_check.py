"""Tests which steps the release check runs, how it stops them, and that the three commands reach every test file."""

import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.release_check import main, manual_page, stored
from tests.support.release_claims import CLAIMS, PAGE, selected
from tests.support.release_inputs import input_files, inputs_hash
from tests.support.release_steps import GATE, STEPS, Step, owner
from tests.support.released import COMMITS

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.skipif(not (shutil.which("git") and (ROOT / ".git").exists()), reason="needs a git clone")


def commit():
    git = "git -c user.name=test -c user.email=test@gale.invalid"
    subprocess.run(f"git add --all && {git} commit --quiet --message Test", shell=True, check=True)
    return subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], text=True).strip()


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that runs shell commands as steps in a new clone, and returns the exit code and what ran.

    The inputs of a step are the files whose names begin with its own.
    """
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "-q"], check=True)
    Path(".gitignore").write_text("build\n")
    Path("build").mkdir()
    Path("tests").mkdir()
    PAGE.parent.mkdir(parents=True)
    commit()

    def check(scripts, *arguments, minutes=1):
        Path("build/ran").write_text("")
        steps = {
            name: Step((name,), minutes, command=("sh", "-c", f"echo {name} >>build/ran; {text}"))
            for name, text in scripts.items()
        }
        return main(arguments or ["all"], steps), Path("build/ran").read_text().split()

    return check


def test_a_step_that_has_passed_is_repeated_only_after_a_change_of_its_own(check):
    assert check({"a": "false", "b": "true"}) == (1, ["a", "b"])
    repaired = {"a": "true", "b": "true"}
    assert check(repaired) == (0, ["a"])
    assert check(repaired) == (0, [])
    assert check(repaired, "--again", "b") == (0, ["b"])
    Path("a.py").touch()
    Path("README.md").touch()
    assert check(repaired, "--list", "all") == (0, [])
    assert check(repaired) == (0, ["a"])
    assert check({"a": "true", "b": "true --with-another-option"}) == (0, ["b"])


def test_the_manual_names_the_version_on_which_all_steps_of_a_claim_have_last_passed(check, monkeypatch):
    monkeypatch.setattr("tests.support.release_claims.CLAIMS", {"Area": {"Both": "a b"}})
    for version, b, chosen, ran, claimed in [
        ("0.9.0", "true", "a", ["a"], "no recorded run"),
        ("0.9.0", "true", "all", ["b"], "0.9.0"),
        ("0.10.0", "false", "all", ["a", "b"], "0.9.0"),
        ("0.10.0", "true", "all", ["b"], "0.10.0"),
        ("0.10.0", "false", "all", ["b"], "no recorded run"),
    ]:
        monkeypatch.setattr("gale.__version__", version)
        assert check({"a": "true", "b": b}, chosen)[1] == ran
        assert PAGE.read_text().endswith(f"| Both | {claimed} |\n")


def test_the_manual_says_what_the_record_says_and_has_a_claim_for_every_step(monkeypatch):
    monkeypatch.chdir(ROOT)
    names = " ".join(names for claims in CLAIMS.values() for names in claims.values())
    assert not [name for name in names.split() if not selected(name, STEPS)]
    assert selected(names, STEPS) == list(STEPS)
    assert PAGE.read_text() == manual_page(stored(), STEPS), "run `scripts/release-check --list`"


def test_since_chooses_the_steps_that_a_change_concerns(check):
    Path("a.py").touch()
    commit()
    Path("a.py").unlink()
    Path("c.py").touch()
    assert check(dict.fromkeys("abc", "true"), "--since", "HEAD") == (0, ["a", "c"])
    with pytest.raises(SystemExit, match="2"):
        check({"a": "true"}, "--since", "nowhere")


def test_the_conclusion_names_a_commit_only_if_every_step_ran_on_it(check, capsys):
    steps = dict.fromkeys("ab", "true")
    Path("a.py").touch()
    check(steps)
    assert "on 2 different commits" in capsys.readouterr().out
    head = commit()
    check(steps, "--again", "all")
    assert f"2 of 2 steps have passed, on commit {head}, in" in capsys.readouterr().out


def test_a_step_fails_if_its_inputs_change_while_it_runs(check):
    assert check({"a": "touch a.py"}) == (1, ["a"])
    Path("a.py").unlink()
    assert check({"a": "touch a.py"}) == (1, ["a"])


@pytest.mark.parametrize("reaction", ["exit 0", ""], ids=["it exits", "it ignores the signal"])
def test_a_step_is_stopped_at_its_deadline_and_the_next_one_runs(check, capsys, monkeypatch, reaction):
    monkeypatch.setattr("tests.support.release_check.CLEANS_UP_WITHIN_S", 0.1)
    steps = dict.fromkeys("ab", f"trap '{reaction}' INT; sleep 600")
    assert check(steps, minutes=0.002)[0] == 1
    assert len(re.findall("FAILED .* stopped at its deadline", capsys.readouterr().out)) == 2


def test_the_recorded_gate_took_two_hours_at_most(monkeypatch):
    monkeypatch.chdir(ROOT)
    passed = [result for name, result in stored().items() if name in GATE and result.verdict == "passed"]
    assert 0 < sum(result.seconds for result in passed) <= 2 * 3600


def test_a_change_to_the_readme_makes_only_the_steps_due_that_read_it():
    assert [name for name, step in STEPS.items() if "README.md".startswith(step.inputs)] == [
        "gate-package",
        "docs",
        "containers-guide",
    ]


@pytest.mark.thorough("it reads much of the test code")
@pytest.mark.parametrize(
    ("name", "needed", "needless"),
    [
        ("sim-outages", "tests/sim/network.py", "tests/sim/test_runs.py"),
        ("gate-sustained-pair", "bench/clusters.py", "bench/page.py"),
        ("gate-upgrades", "e2e/chaos/bgp.py", "README.md"),
        ("faults-leaders", "e2e/conftest.py", "e2e/faults/test_floating.py"),
    ],
)
def test_the_test_code_that_a_step_imports_is_among_its_inputs(name, needed, needless, monkeypatch):
    monkeypatch.chdir(ROOT)
    assert input_files(STEPS[name]) & {needed, needless} == {needed}


@pytest.mark.usefixtures("check")
def test_a_step_is_due_when_another_leaves_tests_to_it():
    step = Step(paths=("tests/sim",))
    assert inputs_hash(step, [replace(step, only="a|b")]) != inputs_hash(step, [replace(step, only="a")])


def test_the_gate_upgrades_from_every_release():
    for version in COMMITS:
        test = f"e2e/dataplane/test_upgrade_procedure.py::test_a_cluster_with_configuration_files[{version}]"
        assert owner(test) is GATE["gate-upgrades"]


def test_a_name_selects_its_group(check):
    steps = dict.fromkeys(("sim-1", "sim-2", "simple"), "true")
    assert check(steps, "sim") == (0, ["sim-1", "sim-2"])
    with pytest.raises(SystemExit, match="2"):
        check(steps, "si")


@pytest.mark.parametrize(("reason", "code"), [("needs HAProxy", 1), ("this kernel has no VLANs", 0)])
def test_only_tests_of_optional_kernel_features_may_be_left_out(check, reason, code):
    assert check({"a": f"echo 'SKIPPED [1] test_it.py: {reason}'"}) == (code, ["a"])


def test_every_path_exists_and_belongs_to_one_step():
    paths = [path for step in STEPS.values() if not step.only for path in step.paths]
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


def test_every_input_exists():
    files = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    inputs = {beginning for step in STEPS.values() for beginning in step.inputs}
    assert not [beginning for beginning in inputs if not any(file.startswith(beginning) for file in files)]
