"""Imports the module of a command when the command runs, so that --help, --version and completion are quick."""

from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import click
from click.shell_completion import CompletionItem

from gale.cli.errors import OneLineGroup


@dataclass(frozen=True, slots=True)
class LazyCommand:
    """A LazyCommand describes a command whose module has not been imported yet."""

    # This is "module:name" of the command, where the module is in gale.cli.subcommands.
    target: str
    # This is the first sentence of the command's help. The group's --help shows it without importing the module.
    summary: str

    def load(self) -> click.Command:
        module, _, name = self.target.partition(":")
        command: click.Command = getattr(import_module(f"gale.cli.subcommands.{module}"), name)
        return command


class LazyGroup(OneLineGroup):
    """A LazyGroup is a click group that imports each of its `lazy` commands on first use."""

    def __init__(self, *args: Any, lazy: Mapping[str, LazyCommand], **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._lazy = lazy

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*self.commands, *self._lazy})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.commands and cmd_name in self._lazy:
            self.add_command(self._lazy[cmd_name].load(), cmd_name)
        return super().get_command(ctx, cmd_name)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, self._summary(name)) for name in self.list_commands(ctx)])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        names = [name for name in self.list_commands(ctx) if name.startswith(incomplete)]
        commands = [CompletionItem(name, help=self._summary(name)) for name in names]
        return [*commands, *click.Command.shell_complete(self, ctx, incomplete)]

    def _summary(self, name: str) -> str:
        return self._lazy[name].summary if name in self._lazy else self.commands[name].get_short_help_str(limit=80)
