"""Runs gale's commands in a lab, and checks their error messages."""

import sys
from collections.abc import Sequence
from subprocess import CompletedProcess

from gale_lab.cluster import Lab


def gale(lab: Lab, instance: str, program: str, *arguments: str) -> CompletedProcess[str]:
    return lab.run(instance, [sys.executable, "-m", f"gale.cli.{program}", *arguments])


def assert_one_line_error(result: CompletedProcess[str], program: str, words: str, codes: Sequence[int] = (1,)) -> None:
    """Check that a program exited with one of these codes and printed one error line that contains `words`."""
    assert result.returncode in codes, result
    lines = result.stderr.strip().splitlines()
    assert len(lines) == 1, result.stderr
    assert lines[0].startswith(f"{program}: ")
    assert words in lines[0]
