"""The reference lists every command of gale-ctl, and --help explains every command and option."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from gale.cli.ctl import main

PAGE = (Path(__file__).parents[3] / "docs" / "REFERENCE.md").read_text()
COMMON_OPTIONS = {
    "--server",
    "--timeout",
    "--ca",
    "--cert",
    "--key",
    "--debug",
    "--watch",
    "--why",
    "--dry-run",
    "--yes",
}
"""These options belong to many commands, so the reference explains them once."""


def section(heading: str) -> str:
    return PAGE.split(f"\n### {heading}\n")[1].split("\n#")[0]


def verbs(group: click.Group, words: tuple[str, ...] = ()) -> Iterator[tuple[str, click.Command]]:
    """Yield every command that is not a group, with its full name."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from verbs(command, (*words, name))
        else:
            yield " ".join((*words, name)), command


VERBS = dict(verbs(main))
PROBLEMS = dict(re.findall(r"^\| `([a-z -]+)` \| [^|]+ \| ?([^|]*?) \|$", section("Commands"), re.MULTILINE))
"""This maps each command in the reference to the problem for which it exits with code 1, which may be empty."""


def options(command: click.Command) -> set[str]:
    names = (name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts))
    return {name for name in names if name.startswith("--")}


def test_the_reference_lists_exactly_the_commands_that_exist() -> None:
    assert set(PROBLEMS) == set(VERBS)


@pytest.mark.parametrize("name", VERBS)
def test_help_says_what_a_command_does_and_what_each_option_means(name: str) -> None:
    command = VERBS[name]
    assert command.help, name
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert parameter.help, f"{name}: {parameter.opts}"


@pytest.mark.parametrize("name", [name for name, verb in VERBS.items() if "--watch" in options(verb)])
def test_the_reference_and_help_agree_on_which_queries_exit_with_code_1(name: str) -> None:
    assert bool(PROBLEMS[name]) == ("code 1" in " ".join((VERBS[name].help or "").split()))


def test_the_reference_explains_exactly_the_common_options() -> None:
    text = section("Common options")
    assert set(re.findall(r"(?<![\w-])--[a-z][a-z-]*", text)) == COMMON_OPTIONS
    assert {option for command in VERBS.values() for option in options(command)} >= COMMON_OPTIONS
    assert "`-o json`" in text
