"""Tests the commands of the README and of INSTALLING.md in a clone, on a machine with nothing installed yet."""

import sys
import time
from collections.abc import Iterator

import pytest

from e2e.containers.base import ROOT, make_base
from e2e.containers.clone import CLONE, copy_clone
from e2e.containers.doc_commands import blocks
from e2e.containers.machines import Machine, network

pytestmark = pytest.mark.timeout(5400)
COMMANDS = ("gale-lb", "gale-node", "gale-ctl", "gale-lab", "gale-kubernetes")
LINKS = "ls /usr/local/bin"


@pytest.fixture
def machine(suite: str) -> Iterator[Machine]:
    fresh = Machine(f"{suite}-new", 10, make_base(suite, "fresh"))
    with network():
        try:
            fresh.make()
            copy_clone(fresh)
            fresh.boot()
            fresh.connect()
            yield fresh
        finally:
            fresh.destroy()


def test_a_fresh_clone_runs_the_demo_and_the_tests_and_can_be_installed_and_removed(
    machine: Machine, capfd: pytest.CaptureFixture[str]
) -> None:
    def typed(text: str) -> str:
        began = time.monotonic()
        output = machine.run(f"cd {CLONE}\nset -e\n{text}", within_s=3600)
        with capfd.disabled():
            sys.stdout.write(f"\n{time.monotonic() - began:4.0f} s  {text.splitlines()[0]}")
        return output

    demo, tests = (block.text for block in blocks(ROOT / "README.md"))
    assert "The demo has passed" in typed(demo)
    assert " passed, 0 failed" in typed(tests)
    assert machine.run(LINKS) == ""

    install, remove = (block.text for block in blocks(ROOT / "docs/INSTALLING.md"))
    typed(install)
    assert machine.run(LINKS).split() == sorted(COMMANDS)
    assert "gale-lb, version" in machine.run("runuser -u gale -- gale-lb --version")
    for unit in ("gale-lb", "gale-node"):
        assert f"/usr/local/bin/{unit} --config" in machine.run(f"systemctl show --property=ExecStart {unit}")
    typed(remove)
    assert machine.run(LINKS) == ""
