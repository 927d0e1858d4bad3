"""Runs commands on the machines of a lab, and checks gale's error messages. For gale-ctl, see ctl.py."""

import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from subprocess import CompletedProcess

import pytest

from gale_lab.cluster import Lab
from tests.support.timeouts import WAIT_S


def needs(*programs: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test unless these programs are installed."""
    return pytest.mark.skipif(not all(map(shutil.which, programs)), reason=f"needs {', '.join(programs)}")


def gale(lab: Lab, instance: str, program: str, *arguments: str) -> CompletedProcess[str]:
    return lab.run(instance, [sys.executable, "-m", f"gale.cli.{program}", *arguments], 2 * WAIT_S)


def assert_one_line_error(result: CompletedProcess[str], program: str, words: str, codes: Sequence[int] = (1,)) -> None:
    """Check that a program exited with one of these codes and printed one error line that contains `words`."""
    assert result.returncode in codes, result
    lines = result.stderr.strip().splitlines()
    assert len(lines) == 1, result.stderr
    assert lines[0].startswith(f"{program}: ")
    assert words in lines[0]


def run(lab: Lab, name: str, line: str, *words: str) -> str:
    """Run a command that must succeed, and return its output. `line` is split, and `words` are added unchanged."""
    result = lab.run(name, [*line.split(), *words])
    assert not result.returncode, f"{line}: {result.stderr}"
    return result.stdout


@contextmanager
def filtered(lab: Lab, name: str, *rules: str) -> Iterator[None]:
    """Apply these nftables rules to the packets that a machine receives. They are in the chain `inet fault input`."""
    chain = f"chain input {{ type filter hook input priority 0; {'; '.join(rules)}; }}"
    run(lab, name, "nft", f"table inet fault {{ {chain}; }}")
    yield
    run(lab, name, "nft delete table inet fault")


@contextmanager
def further_addresses(lab: Lab, name: str, *addresses: str) -> Iterator[None]:
    """Give a machine these addresses too, so that it can stand for several."""
    for address in addresses:
        run(lab, name, f"ip address add {address}/32 dev lo")
    yield
    for address in addresses:
        run(lab, name, f"ip address del {address}/32 dev lo")
