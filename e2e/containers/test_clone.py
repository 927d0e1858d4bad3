"""Tests the commands of the README and of INSTALLING.md in a clone, on a machine with nothing installed yet."""

from collections.abc import Iterator

import pytest

from e2e.containers.base import ROOT, SUITES, make_base
from e2e.containers.clone import CLONE, copy_clone
from e2e.containers.doc_commands import README, blocks
from e2e.containers.machines import Machine, network

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]
COMMANDS = ("gale-lb", "gale-node", "gale-ctl", "gale-lab", "gale-kubernetes")
LINKS = "ls /usr/local/bin"
DEMO, TESTS = next(blocks(README)).text.splitlines()


@pytest.fixture(params=[*SUITES, "forky"])
def machine(request: pytest.FixtureRequest) -> Iterator[Machine]:
    """Debian testing is among the machines, because it has the newest BCC, LLVM and Python."""
    with network(), Machine(f"{request.param}-new", 10, make_base(request.param, "fresh")) as fresh:
        copy_clone(fresh)
        fresh.boot()
        fresh.connect()
        yield fresh


def type_in_clone(machine: Machine, text: str) -> str:
    return machine.run(f"cd {CLONE}\nset -e\n{text}")


def test_the_demo_and_the_tests_pass_and_the_clone_can_be_installed_and_removed(machine: Machine) -> None:
    """This is a single test, because each new machine would install the packages and compile the programs again."""
    assert "The demo has passed" in type_in_clone(machine, DEMO)
    assert " passed, 0 failed" in type_in_clone(machine, TESTS)
    assert machine.run(LINKS) == ""

    install, remove = (block.text for block in blocks(ROOT / "docs/INSTALLING.md") if block.where == ("a clone",))
    type_in_clone(machine, install)
    assert machine.run(LINKS).split() == sorted(COMMANDS)
    assert "gale-lb, version" in machine.run("runuser -u gale -- gale-lb --version")
    for unit in ("gale-lb", "gale-node"):
        assert f"/usr/local/bin/{unit} --config" in machine.run(f"systemctl show --property=ExecStart {unit}")
    type_in_clone(machine, remove)
    assert machine.run(LINKS) == ""
