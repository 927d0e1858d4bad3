"""Describes the commands of gale-ctl, and the other programs, from their help texts."""

import inspect
import re
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import import_module

import click

from docgen.markdown import Sections, escaped, slug, wrapped
from gale.cli.ctl import main as gale_ctl

CONNECTION_OPTIONS = ("--server", "--ca", "--cert", "--key", "--timeout", "--debug")
"""Most commands have all of these, so the page says that once and their sections do not name them."""
COMMON_OPTIONS = (*CONNECTION_OPTIONS, "--output", "--watch", "--why", "--dry-run", "--yes")
"""The page explains these options once."""
LINKED_WORDS_MIN = 15
"""Shorter descriptions of options are repeated, because a link would save little."""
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
            lines = re.sub(r"\AExamples?:\n", "", paragraph[2:])
            yield f"```text\n{textwrap.dedent(lines)}\n```"
        else:
            yield wrapped(escaped(" ".join(paragraph.split())))


def _listed(options: Iterable[str]) -> str:
    *others, last = (f"`{option}`" for option in options)
    return f"{', '.join(others)} and {last}" if others else last


def own_options(command: click.Command, common: Sequence[str]) -> dict[str, str]:
    """Return the line that describes each option which is not a common one, by the option's name."""
    context = click.Context(command)
    return {
        max(option.opts, key=len): f"- `{record[0]}`: {escaped(' '.join(record[1].split()))}"
        for option in command.params
        if isinstance(option, click.Option) and not set(option.opts) & set(common)
        if (record := option.get_help_record(context))
    }


def option_list(name: str, own: Mapping[str, str], first_with: dict[str, str]) -> Iterator[str]:
    """Yield the lines for a command's options, with a link in place of a long text that an earlier command has.

    `first_with` maps each line to the first command that has it, and gains the new lines of this one.
    """
    by_command = defaultdict[str, list[str]](list)
    for option, line in own.items():
        by_command[first_with.setdefault(line, name)].append(option)
    links = []
    for other, options in by_command.items():
        if other != name and sum(len(own[option].split()) for option in options) >= LINKED_WORDS_MIN:
            verb = "are" if len(options) > 1 else "is"
            links.append(f"- {_listed(options)} {verb} the same as for [`{other}`](#{slug(other)}).")
            own = {option: line for option, line in own.items() if option not in options}
    yield from (*own.values(), *links)


def common_options(command: click.Command, common: Sequence[str]) -> Iterator[str]:
    """Name the common options of a command, but leave out the CONNECTION_OPTIONS if it has them all."""
    names = [name for name in common if any(name in option.opts for option in command.params)]
    if set(CONNECTION_OPTIONS) <= set(names):
        if further := [f"`{name}`" for name in names if name not in CONNECTION_OPTIONS]:
            yield f"[Other options](#common-options): {', '.join(further)}."
    elif names:
        noun, verb = ("options", "are") if len(names) > 1 else ("option", "is")
        yield wrapped(f"Its only [common {noun}](#common-options) {verb} {_listed(names)}.")


def describe(commands: Mapping[str, click.Command], common: Sequence[str] = ()) -> Iterator[str]:
    """Yield a section for each command. That of an alias only links to the command's shortest name."""
    first_with: dict[str, str] = {}
    for name, command in commands.items():
        yield f"### {name}"
        shortest = min((other for other in commands if commands[other] is command), key=len)
        if name != shortest:
            yield f"This is the same command as [`{shortest}`](#{slug(shortest)})."
            continue
        if arguments := command.collect_usage_pieces(click.Context(command, info_name=name))[1:]:
            yield f"Arguments: `{' '.join(arguments)}`"
        yield from help_text(command)
        if own := own_options(command, common):
            yield "\n".join(option_list(name, own, first_with))
        yield from common_options(command, common)


def overview() -> Iterator[str]:
    """Yield a list of links to all commands, with a line for each group. Their sections say what they do."""
    groups, single = defaultdict[str, list[str]](list), list[str]()
    for name, _ in leaves(gale_ctl):
        group, _, rest = name.partition(" ")
        (groups[f"`{group}`"] if rest else single).append(f"[`{rest or name}`](#{slug(name)})")
    yield "\n".join(f"- {group}: {', '.join(links)}" for group, links in (*groups.items(), ("Others", single)))


def ctl_commands() -> Iterator[str]:
    return describe(dict(leaves(gale_ctl)), COMMON_OPTIONS)


def daemons() -> Iterator[str]:
    return describe({name: import_module(module).main for name, module in DAEMONS.items()})


SECTIONS: Sections = {"overview of commands": overview, "commands of gale-ctl": ctl_commands, "daemons": daemons}
