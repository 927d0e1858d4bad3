"""Tests that the examples in the help texts of gale-ctl are valid command lines."""

import re
import shlex
from collections.abc import Iterator

import click
import pytest

from gale.cli.ctl import main


def examples(command: click.Command) -> Iterator[str]:
    """Yield the arguments of each example of a command and its subcommands, without pipes and redirections."""
    for line in re.findall(r"^ +(?:sudo )?gale-ctl (.*)$", (command.help or "").partition("Example")[2], re.MULTILINE):
        yield re.split(r" [|>] ", line)[0]
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from examples(command.get_command(context, name))


EXAMPLES = [line for line in examples(main) if not line.endswith("--help")]


def test_the_examples_are_found() -> None:
    assert "service remove web" in EXAMPLES


@pytest.mark.parametrize("line", EXAMPLES)
def test_an_example_parses(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    parsed = []
    monkeypatch.setattr(click.Command, "invoke", lambda command, context: parsed.append(command))
    main.main(shlex.split(line), "gale-ctl", standalone_mode=False)
    assert not isinstance(parsed[-1], click.Group)
