"""Reads the first words of a gale-ctl command line: options that stand before the command, and mistyped commands."""

from collections.abc import Iterator
from difflib import get_close_matches

import click

from gale.cli.lazy import LazyGroup

CONNECTION = ("--server", "--timeout", "--ca", "--cert", "--key")
WITH_VALUE = (*CONNECTION, "--output", "-o")
FLAGS = ("--debug",)
SYNONYMS = {
    **dict.fromkeys(("rm", "del", "delete"), "remove"),
    **dict.fromkeys(("edit", "update", "unset"), "change"),
    **dict.fromkeys(("get", "describe"), "show"),
    **dict.fromkeys(("add", "create"), "set"),
    "ls": "list",
}
"""What other programs call a command -> what gale-ctl calls it."""


class MainGroup(LazyGroup):
    """The group of all commands. The options that they share may stand before the command too."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args if ctx.resilient_parsing else self._reordered(ctx, args))

    def _reordered(self, context: click.Context, args: list[str]) -> list[str]:
        """Move shared options behind the command's words. Raises UsageError for an unknown command."""
        words, early, rest = list[str](), list[list[str]](), list(args)
        while rest and isinstance(group := context.command, click.Group):
            word = rest[0]
            if word in WITH_VALUE and len(rest) == 1:
                raise click.UsageError(f"option {word!r} needs a value", context)
            if word in WITH_VALUE or word in FLAGS or word.partition("=")[0] in WITH_VALUE:
                length = 2 if word in WITH_VALUE else 1
                early, rest = [*early, rest[:length]], rest[length:]
            elif word.startswith("-"):
                break
            elif command := group.get_command(context, word):
                context = click.Context(command, context, word)
                words.append(rest.pop(0))
            else:
                raise click.UsageError(f"no such command {word!r}{_suggestion(group, context, word)}", context)
        # An alias with --server must also work for the commands that call no load balancer.
        known = {name for parameter in context.command.params for name in parameter.opts}
        useless = set(CONNECTION) - known
        return [*words, *(word for each in early if each[0].partition("=")[0] not in useless for word in each), *rest]


def _suggestion(group: click.Group, context: click.Context, word: str) -> str:
    """Name the commands that the word may stand for: in this group, or else in the groups below it."""
    names = group.list_commands(context)
    meant = [SYNONYMS[word]] if SYNONYMS.get(word) in names else []
    meant = meant or [path for path in _paths(group, context) if path.rpartition(" ")[2] == word]
    meant = meant or get_close_matches(word, names, n=1)
    return f": did you mean {' or '.join(map(repr, meant[:4]))}?" if meant else ""


def _paths(group: click.Group, context: click.Context) -> Iterator[str]:
    """Yield the words of the commands one level further down. This imports all of them, so it is for errors only."""
    for name in group.list_commands(context):
        if isinstance(inner := group.get_command(context, name), click.Group):
            yield from (f"{name} {each}" for each in inner.list_commands(context))
