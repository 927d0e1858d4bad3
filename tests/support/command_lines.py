"""Passes command lines through the real argument parsers of gale's programs, without running them."""

import re
import shlex
from collections.abc import Iterator
from itertools import product

import click

from gale.cli.ctl import main as ctl
from gale.cli.lab import main as lab
from gale.cli.lb import main as lb
from gale.cli.node import main as node

PROGRAMS: dict[str, click.Command] = {"gale-ctl": ctl, "gale-lab": lab, "gale-lb": lb, "gale-node": node}


def expansions(words: str) -> Iterator[list[str]]:
    """Yield every command line that a usage line describes, with all of its optional parts included."""
    plain = words.replace("...", " ").replace("…", " ")
    while (shorter := re.sub(r"\[((?:-|[A-Z])[^][]*)\]", r"\1", plain)) != plain:
        plain = shorter
    alternatives = [word.split("|") if re.fullmatch(r"[\w|-]+", word) else [word] for word in shlex.split(plain)]
    yield from (list(choice) for choice in product(*alternatives))


def usage_error(program: str, words: list[str], whole: bool) -> str:
    """Return what is wrong with a command, or an empty string if it is valid.

    With `whole`, the command must be complete. Otherwise it may leave arguments out.
    """
    command, context = PROGRAMS[program], click.Context(PROGRAMS[program], info_name=program)
    try:
        values, rest, _ = command.make_parser(context).parse_args(list(words))
        while isinstance(command, click.Group) and rest:
            name = str(rest[0])
            if name.isupper():
                return ""  # This is a placeholder for any command.
            inner = command.get_command(context, name)
            if inner is None:
                return f"no command {name!r}"
            command, context = inner, click.Context(inner, context, name)
            values, rest, _ = command.make_parser(context).parse_args([str(word) for word in rest[1:]])
    except click.UsageError as error:
        return error.format_message()
    if rest and not isinstance(command, click.Group):
        return f"too many arguments: {rest}"
    return _value_error(command, values, whole)


def _value_error(command: click.Command, values: dict[str, object], whole: bool) -> str:
    for parameter in command.params:
        value = values.get(str(parameter.name))
        there = isinstance(value, (str, tuple)) and bool(value)
        if whole and parameter.required and not there:
            return f"{parameter.human_readable_name} is missing"
        choices = parameter.type.choices if isinstance(parameter.type, click.Choice) else ()
        if choices and isinstance(value, str) and not value.isupper() and value not in choices:
            return f"{value!r} is none of {', '.join(choices)}"
    return ""
