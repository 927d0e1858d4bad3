"""Tests that gale-ctl starts quickly, because each command imports only what it uses."""

import json
import subprocess
import sys

import click
import pytest

from gale.cli import ctl
from gale.cli.lazy import LazyCommand
from gale.cli.subcommands import config, show

GROUPS = (ctl.COMMANDS, ctl.CLUSTER, ctl.NODE, config.HISTORY_COMMANDS, show.CHANGES)
SLOW = {"asyncio", "cryptography", "google", "grpc", "msgspec", "rich", "structlog", "uvloop", "yaml"}


def imported(*arguments: str, **environment: str) -> set[str]:
    """Run gale-ctl, and return the packages that it has imported by the time it ends."""
    program = f"""
import json, sys
sys.argv = ["gale-ctl", *{arguments!r}]
from gale.cli.ctl import COMPLETED_BY, main
try:
    main(prog_name="gale-ctl", complete_var=COMPLETED_BY)
finally:
    print(json.dumps([name.partition(".")[0] for name in sys.modules]), file=sys.stderr)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    return set(json.loads(done.stderr.splitlines()[-1]))


@pytest.mark.parametrize("arguments", [("--version",), ("--help",), ("cluster", "--help"), ("completion", "bash")])
def test_help_and_version_import_no_library_that_is_slow(arguments: tuple[str, ...]) -> None:
    assert "click" in imported(*arguments)
    assert not SLOW & imported(*arguments)


def test_commands_are_completed_without_a_library_that_is_slow() -> None:
    environment = {"_GALE_CTL_COMPLETE": "bash_complete", "COMP_WORDS": "gale-ctl node ", "COMP_CWORD": "2"}
    assert not SLOW & imported(**environment)


def test_a_json_status_imports_no_tables_and_no_certificates() -> None:
    packages = imported("cluster", "status", "-o", "json", "--server", "127.0.0.1:9", "--timeout", "0.1")
    assert "grpc" in packages
    assert not packages & {"cryptography", "msgspec", "rich", "structlog", "uvloop", "yaml"}


@pytest.mark.parametrize(("name", "lazy"), [entry for group in GROUPS for entry in group.items()])
def test_the_summary_of_a_lazy_command_is_the_first_sentence_of_its_help(name: str, lazy: LazyCommand) -> None:
    command = lazy.load()
    assert isinstance(command, click.Command)
    assert command.name == name
    text = " ".join((command.help or "").split("\n\n")[0].split())
    assert text.startswith(lazy.summary.rstrip("."))
