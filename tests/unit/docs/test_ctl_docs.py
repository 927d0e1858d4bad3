"""docs/GALE-CTL.md and --help tell of every command and option that gale-ctl has, and of none that it has not."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from gale.cli.ctl import main

PAGE = (Path(__file__).parents[3] / "docs" / "GALE-CTL.md").read_text()
EVERYWHERE = {"server", "timeout", "ca", "cert", "key", "debug", "output", "watch", "help"}
"""Options that the page explains once, before the commands."""
OF_CHANGES = {"why", "dry-run", "yes"}
"""Of its sections about changes and warnings."""


def verbs(group: click.Group, words: tuple[str, ...] = ()) -> Iterator[tuple[str, click.Command]]:
    """Each command that is no group, by its words."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from verbs(command, (*words, name))
        else:
            yield " ".join((*words, name)), command


VERBS = dict(verbs(main))
SECTIONS = dict(re.findall(r"^### ([^\n]+)\n(.*?)(?=^##|\Z)", PAGE, re.MULTILINE | re.DOTALL))
"""Command -> its section."""


def options(command: click.Command) -> set[str]:
    names = (name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts))
    return {name for name in names if name.startswith("--")}


def test_every_command_has_a_section_and_every_section_a_command() -> None:
    assert set(SECTIONS) == set(VERBS)


@pytest.mark.parametrize("name", VERBS)
def test_help_says_what_a_command_does_and_what_each_option_means(name: str) -> None:
    command = VERBS[name]
    assert command.help, name
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert parameter.help, f"{name}: {parameter.opts}"


@pytest.mark.parametrize("name", VERBS)
def test_the_options_of_a_command_are_in_its_section_and_none_else(name: str) -> None:
    named = set(re.findall(r"(?<![\w-])--[a-z][a-z-]*", re.sub(r"```.*?```", "", SECTIONS[name], flags=re.DOTALL)))
    assert named - {"--check"} <= options(VERBS[name])  # that is gale-lb's
    own = {f"--{option}" for option in EVERYWHERE | OF_CHANGES}
    assert options(VERBS[name]) - own <= named


@pytest.mark.parametrize("name", [name for name, verb in VERBS.items() if "--watch" in options(verb)])
def test_page_and_help_say_when_a_query_ends_with_code_1(name: str) -> None:
    assert ("Exit code 1:" in SECTIONS[name]) == ("code 1" in (VERBS[name].help or ""))


def test_what_every_command_has_is_on_the_page() -> None:
    common = PAGE.split("## Connection")[1].split("\n## Exit codes")[0]
    for name in EVERYWHERE - {"output", "help"}:
        assert f"--{name}" in common
    assert "`-o json`" in common
    of_changes = PAGE.split("## Changes")[1].split("\n## Cluster")[0]
    for name in OF_CHANGES:
        assert f"--{name}" in of_changes
