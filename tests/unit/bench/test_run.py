"""Tests which results `python -m bench` stores, and where."""

import json
import signal
import sys
from pathlib import Path

import pytest

from bench import __main__ as runner


@pytest.fixture(autouse=True)
def _parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writes = "import pathlib, sys; pathlib.Path(sys.argv[-1]).write_text('[1]')"
    parts = {"failing": f"{writes}; sys.exit(1)", "silent": "", "good": writes}
    (tmp_path / "bench").mkdir()
    for name, text in {**parts, "__init__": "", "page": ""}.items():
        (tmp_path / f"bench/{name}.py").write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(runner, "PARTS", dict.fromkeys(parts, 60))
    monkeypatch.setattr(runner, "RESULTS", tmp_path / "results")
    monkeypatch.setattr(runner, "TRIALS", tmp_path / "tries")


@pytest.mark.thorough("it starts programs")
@pytest.mark.parametrize(
    ("quiet", "options", "folder"), [(True, [], "results"), (False, [], "tries"), (True, ["--quick"], "tries")]
)
def test_only_full_runs_on_a_quiet_machine_are_stored_even_after_a_failed_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, quiet: bool, options: list[str], folder: str
) -> None:
    monkeypatch.setattr(runner, "is_quiet", lambda: quiet)
    monkeypatch.setattr(sys, "argv", ["bench", *options])
    assert runner.main() == 1
    (file,) = tmp_path.glob("*/*.json")
    assert file == tmp_path / folder / "good.json"
    stored = json.loads(file.read_text())
    assert stored["results"] == [1]
    assert stored["about"].keys() >= {"commit", "date", "kernel", "machine"}


def test_a_part_that_hangs_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "GRACE_S", 0.1)
    assert -runner.run(["sleep", "600"], 0.01) in (signal.SIGINT, signal.SIGKILL)
