"""Tests that gale-ctl starts quickly, because each command imports only what it uses."""

import asyncio
import json
import subprocess
import sys

import click
import pytest

from gale.cli import ctl
from gale.cli.lazy import LazyCommand
from gale.cli.subcommands import config, show
from tests.rpc.box import load_balancer

GROUPS = (ctl.COMMANDS, ctl.CLUSTER, ctl.NODE, config.HISTORY_COMMANDS, show.CHANGES)
SLOW = {"asyncio", "cryptography", "google", "grpc", "msgspec", "rich", "structlog", "uvloop", "yaml"}
STATUS_NEEDS = {
    *("core", "core.text", "core.text.host_port", "core.text.listing", "core.text.names"),
    *("core.state", "core.state.phase", "core.status.problems"),
    *("core.status", "core.status.causes", "core.status.facts", "core.status.findings"),
    *("core.status.names", "core.status.routing", "core.status.terms", "core.status.verdict"),
    *("core.machine", "core.machine.container_options", "core.machine.installation"),
    *("installed", "installed.installation", "installed.manual", "linux", "linux.container"),
    *("dataplane", "dataplane.host", "dataplane.host.interface_lock"),
    *("errors", "net", "net.released_texts", "net.streams"),
}
"""Add a module only if it is quick to import. `python -m bench.idle --case ctl` measures the result."""


def imported(*arguments: str, **environment: str) -> set[str]:
    """Run gale-ctl, and return the modules that it has imported by the time it ends."""
    program = f"""
import json, sys
sys.argv = ["gale-ctl", *{arguments!r}]
from gale.cli.ctl import COMPLETED_BY, main
try:
    main(prog_name="gale-ctl", complete_var=COMPLETED_BY)
finally:
    print(json.dumps(list(sys.modules)), file=sys.stderr)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    return set(json.loads(done.stderr.splitlines()[-1]))


@pytest.mark.thorough("it starts another Python")
@pytest.mark.parametrize("arguments", [("--version",), ("--help",), ("cluster", "--help"), ("completion", "bash")])
def test_help_and_version_import_no_library_that_is_slow(arguments: tuple[str, ...]) -> None:
    modules = imported(*arguments)
    assert "click" in modules
    assert not SLOW & modules


def test_commands_are_completed_without_a_library_that_is_slow() -> None:
    environment = {"_GALE_CTL_COMPLETE": "bash_complete", "COMP_WORDS": "gale-ctl node ", "COMP_CWORD": "2"}
    assert not SLOW & imported(**environment)


@pytest.mark.thorough("it starts another Python")
@pytest.mark.parametrize(("output", "libraries"), [("json", set()), ("table", {"rich"})])
async def test_the_status_imports_only_what_it_needs(output: str, libraries: set[str]) -> None:
    """The replicated state and the daemons' types would take as long to import as gRPC does."""
    async with load_balancer() as box:
        modules = await asyncio.to_thread(imported, "status", "--details", "-o", output, "--server", str(box.api))
    assert SLOW & modules == {"asyncio", "google", "grpc", *libraries}
    assert "google.protobuf.descriptor_pb2" not in modules
    own = {name.removeprefix("gale.") for name in modules if name.startswith("gale.")}
    assert {name for name in own if not name.startswith(("cli", "rpc"))} == STATUS_NEEDS


@pytest.mark.parametrize(("name", "lazy"), [entry for group in GROUPS for entry in group.items()])
def test_the_summary_of_a_lazy_command_is_the_first_sentence_of_its_help(name: str, lazy: LazyCommand) -> None:
    command = lazy.load()
    assert isinstance(command, click.Command)
    assert command.name == name
    text = " ".join((command.help or "").split("\n\n")[0].split())
    assert text.startswith(lazy.summary.rstrip("."))
