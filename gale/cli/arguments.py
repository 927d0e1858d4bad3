"""Parses the start of a gale-ctl command line: accepts options before the command, and suggests fixes for typos."""

import atexit
import gc
from collections.abc import Iterator
from difflib import get_close_matches
from typing import Any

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
"""This maps the verbs of other tools to those of gale-ctl, for suggestions after an unknown command."""


class MainGroup(LazyGroup):
    """MainGroup is the top-level group of gale-ctl. It accepts the shared options before the command as well."""

    def __call__(self, *args: Any, **settings: Any) -> Any:
        """Run as a program. At its exit, Python need not search for garbage, which would take a tenth of the time."""
        atexit.register(gc.freeze)
        return super().__call__(*args, **settings)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args if ctx.resilient_parsing else self._reordered(ctx, args))

    def _reordered(self, context: click.Context, args: list[str]) -> list[str]:
        """Move the shared options to after the command's name, where click expects them.

        Raises UsageError for an unknown command.
        """
        words: list[str] = []
        early: list[list[str]] = []  # Each entry is one option with its value.
        rest = list(args)
        while rest and isinstance(group := context.command, click.Group):
            word = rest[0]
            if word in WITH_VALUE and len(rest) == 1:
                raise click.UsageError(f"option {word!r} needs a value", context)
            if word in WITH_VALUE or word in FLAGS or word.partition("=")[0] in WITH_VALUE:
                length = 2 if word in WITH_VALUE else 1
                early.append(rest[:length])
                rest = rest[length:]
            elif word.startswith("-"):
                break
            elif command := group.get_command(context, word):
                context = click.Context(command, context, word)
                words.append(rest.pop(0))
            else:
                raise click.UsageError(f"no such command {word!r}{_suggestion(group, context, word)}", context)
        # A shell alias that includes --server must also work for the commands that call no load balancer.
        known = {name for parameter in context.command.params for name in parameter.opts}
        ignored = set(CONNECTION) - known
        moved = [word for option in early if option[0].partition("=")[0] not in ignored for word in option]
        return [*words, *moved, *rest]


def _suggestion(group: click.Group, context: click.Context, word: str) -> str:
    """Return a "did you mean" hint for an unknown command, or an empty string if nothing is similar."""
    names = group.list_commands(context)
    meant = [SYNONYMS[word]] if SYNONYMS.get(word) in names else []
    meant = meant or [path for path in _paths(group, context) if path.rpartition(" ")[2] == word]
    meant = meant or get_close_matches(word, names, n=1)
    return f": did you mean {' or '.join(map(repr, meant[:4]))}?" if meant else ""


def _paths(group: click.Group, context: click.Context) -> Iterator[str]:
    """Yield the commands of all subgroups, such as "node list". This imports them all, so use it only for errors."""
    for name in group.list_commands(context):
        if isinstance(inner := group.get_command(context, name), click.Group):
            yield from (f"{name} {verb}" for verb in inner.list_commands(context))
