"""Warns before a command does harm, asks on a terminal, and says afterwards how to undo it.

A script is never asked. It gets the warnings on standard error, or with JSON and YAML in the field `warnings`.
"""

import functools
import os
import shlex
import signal
import sys
from collections.abc import Awaitable, Iterable, Sequence
from typing import Any

import click
from click.core import ParameterSource

from gale.cli.command import Command, Session
from gale.cli.output import CommandResult
from gale.errors import GaleError

DIFFERENCES_MAX = 30  # above the question
_CONNECTION = ("server", "ca", "cert", "key")

dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would change, but change nothing.")
yes_option = click.option(
    "--yes",
    "-y",
    is_flag=True,
    envvar="GALE_YES",
    show_envvar=True,
    help="Do not ask before a change that has warnings.",
)


def is_interactive() -> bool:
    """Return whether a person can see a question and answer it. Pipes, files and background jobs cannot."""
    try:
        return (
            all(os.isatty(stream.fileno()) for stream in (sys.stdin, sys.stdout, sys.stderr)) and not _in_background()
        )
    except (AttributeError, OSError, ValueError):  # a stream is closed, or is no file
        return False


def _in_background() -> bool:
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    except OSError:  # It is not the controlling terminal, so reading does not stop this process.
        return False


class Confirmation:
    """Decides for one run of a command how warnings reach the operator."""

    def __init__(self, dry_run: bool, yes: bool) -> None:
        self.dry_run = dry_run
        self.asks = not dry_run and not yes and is_interactive()
        self.prints = self.asks or click.get_current_context().params.get("output") == "table"

    def warn(self, warnings: Sequence[str], differences: Sequence[str] = ()) -> None:
        """Show the warnings of a change that is not made yet. Raises GaleError if the operator declines it."""
        if not warnings or not self.prints:
            return
        if self.asks:
            more = [f"and {len(differences) - DIFFERENCES_MAX} more"] if len(differences) > DIFFERENCES_MAX else []
            for line in (*differences[:DIFFERENCES_MAX], *more):
                click.echo(line, err=True)
        for line in warnings:
            click.echo(f"warning: {line}", err=True)
        if self.asks and not _agrees():
            raise GaleError("not confirmed: nothing was changed")


def confirmed(command: Command) -> Command:
    """Decorate a command with the options --dry-run and --yes, so that it gets one `confirmation` instead."""

    @functools.wraps(command)
    def run(session: Session, *, dry_run: bool, yes: bool, **options: Any) -> Awaitable[CommandResult]:
        return command(session, confirmation=Confirmation(dry_run, yes), **options)

    return run


def _agrees() -> bool:
    """Ask the question. Anything but yes declines, also Ctrl-C and Ctrl-D."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # asyncio's handler would not end the read
    try:
        click.echo("Continue? [y/N] ", nl=False, err=True)
        answer = sys.stdin.buffer.readline()
    except KeyboardInterrupt:
        answer = b""
    finally:
        signal.signal(signal.SIGINT, before)
    if not answer.endswith(b"\n"):
        click.echo(err=True)
    return answer.strip().lower() in (b"y", b"yes")


def command_line(*words: str) -> str:
    """Return a command for the shell that reaches the same cluster as the running one."""
    context = click.get_current_context()
    given = (name for name in _CONNECTION if context.get_parameter_source(name) is not ParameterSource.DEFAULT)
    options = (word for name in given if context.params[name] for word in (f"--{name}", str(context.params[name])))
    return shlex.join(("gale-ctl", *words, *options))


def undo_lines(undo: str, warnings: Sequence[str]) -> Iterable[str]:
    return [f"to undo: {undo}"] if undo and warnings else []
