"""Describes the commands of gale-ctl, and the other programs, from their help texts."""

import inspect
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module

import click

from docgen.markdown import Sections, escaped, slug, wrapped
from gale.cli.ctl import main as gale_ctl

COMMON_OPTIONS = (
    "--server",
    "--ca",
    "--cert",
    "--key",
    "--timeout",
    "--output",
    "--debug",
    "--watch",
    "--why",
    "--dry-run",
    "--yes",
)
"""The page explains these options once, and only names them at each command."""
DAEMONS = {"gale-lb": "gale.cli.lb", "gale-node": "gale.cli.node", "gale-kubernetes": "gale.cli.kubernetes"}


def leaves(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield every command that is not a group, with its full name."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from leaves(command, f"{prefix}{name} ")
        elif command is not None and not command.hidden:
            yield prefix + name, command


def help_text(command: click.Command) -> Iterator[str]:
    """Yield the paragraphs of a help text. As in click, one that begins with a backspace line is not rewrapped."""
    for paragraph in inspect.cleandoc(command.help or "").partition("\f")[0].strip().split("\n\n"):
        if paragraph.startswith("\b"):
            yield f"```text\n{textwrap.dedent(paragraph[2:])}\n```"
        else:
            yield wrapped(escaped(" ".join(paragraph.split())))


def describe(name: str, command: click.Command, common: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the section of one command."""
    context = click.Context(command, info_name=name)
    yield f"### {name}"
    if arguments := command.collect_usage_pieces(context)[1:]:
        yield f"Arguments: `{' '.join(arguments)}`"
    yield from help_text(command)
    own, shared = [], set()
    for option in command.params:
        if names := set(option.opts) & set(common):
            shared |= names
        elif isinstance(option, click.Option) and (record := option.get_help_record(context)):
            own.append(f"- `{record[0]}`: {escaped(' '.join(record[1].split()))}")
    if own:
        yield "\n".join(own)
    if shared:
        names_text = ", ".join(f"`{name}`" for name in common if name in shared)
        yield wrapped(f"[Common options](#common-options): {names_text}.")


def overview() -> Iterator[str]:
    """Yield a list of links to all commands, with a line for each group. Their sections say what they do."""
    groups, single = defaultdict[str, list[str]](list), list[str]()
    for name, _ in leaves(gale_ctl):
        group, _, rest = name.partition(" ")
        (groups[f"`{group}`"] if rest else single).append(f"[`{rest or name}`](#{slug(name)})")
    yield "\n".join(f"- {group}: {', '.join(links)}" for group, links in (*groups.items(), ("Others", single)))


def ctl_commands() -> Iterator[str]:
    for name, command in leaves(gale_ctl):
        yield from describe(name, command, COMMON_OPTIONS)


def daemons() -> Iterator[str]:
    for name, module in DAEMONS.items():
        yield from describe(name, import_module(module).main)


SECTIONS: Sections = {"overview of commands": overview, "commands of gale-ctl": ctl_commands, "daemons": daemons}
