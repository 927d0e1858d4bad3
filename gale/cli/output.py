"""Prints the result of a command: tables for people, JSON or YAML for programs.

Tables are made from the same data as JSON and YAML, so a script can read all that a person sees.
"""

import functools
import json
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from gale.cli.errors import debug_option, one_line_errors

if TYPE_CHECKING:
    from rich.console import RenderableType

FORMATS = ("table", "json", "yaml")
EXIT_UNHEALTHY = 1


@dataclass(frozen=True, slots=True)
class CommandResult:
    """A CommandResult is what a command returns for printing, in a form that suits every output format."""

    # JSON and YAML print this value.
    data: object
    # This returns the tables and lines that people see.
    render: "Callable[[], Iterable[RenderableType]]"
    # If this is set, the command ends with exit code 1.
    failed: bool = False
    # If this is set, it returns text that is printed unchanged, in place of `render`.
    document: Callable[[], str] | None = None


output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(FORMATS),
    default=FORMATS[0],
    show_default=True,
    help="Output format. JSON and YAML contain all values, and are meant for scripts.",
)


def print_result(result: CommandResult, output: str, again: bool = False) -> None:
    """Print a result in the format `output`.

    Set `again` for one result of a series. JSON is then a single line, YAML is a separate document, and a table
    replaces the previous one on the terminal.
    """
    match output:
        case "json":
            click.echo(json.dumps(result.data, indent=None if again else 2))
        case "yaml":
            click.echo(_yaml(result.data, again), nl=False)
        case _ if result.document:
            click.echo(result.document().encode(), nl=False)
        case _:
            from gale.cli.terminal import render_text  # slow to import, and JSON does not need it

            click.echo(render_text(result.render(), again), nl=False, color=True)


def offline(command: Callable[..., CommandResult]) -> Callable[..., None]:
    """Decorate a command that calls no load balancer: add --output and --debug, and print its result."""

    @functools.wraps(command)
    @one_line_errors("gale-ctl")
    def run(output: str, debug: bool, **own_options: Any) -> None:
        result = command(**own_options)
        print_result(result, output)
        if result.failed:
            sys.exit(EXIT_UNHEALTHY)

    return with_options(run, (output_option, debug_option))


def with_options(command: Callable[..., None], options: Iterable[Callable[..., Any]]) -> Callable[..., None]:
    """Add click options to a command. --help lists them in this order."""
    for option in reversed(list(options)):
        command = option(command)
    return command


def _yaml(data: object, again: bool) -> str:
    import yaml  # slow to import, and only this format needs it

    dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)  # the C version is faster, but not always built
    return str(yaml.dump(data, Dumper=dumper, sort_keys=False, allow_unicode=True, explicit_start=again))
