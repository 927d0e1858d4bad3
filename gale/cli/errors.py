"""Prints errors of all gale programs as one line on standard error. --debug prints a traceback instead.

With `-o json` or `-o yaml` the line is a JSON object with the error and the exit code.
"""

import functools
import io
import json
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ParamSpec

import click
from click.exceptions import NoArgsIsHelpError

from gale.errors import GaleError
from gale.installed.manual import with_manual_paths

P = ParamSpec("P")
BUG = 1
_TOKEN_SECRET = re.compile(r"(?<=[0-9a-f]{8})\.[0-9a-f]{32}[0-9a-f.]*")

debug_option = click.option("--debug", is_flag=True, help="Print a traceback after an error, and log in more detail.")


def print_error(program: str, what: str, code: int = BUG, output: object = "") -> None:
    """Print an error on standard error, as JSON if `output`, the value of --output, is "json" or "yaml"."""
    what = _TOKEN_SECRET.sub("...", what)  # A join token may have been typed in the place of any other argument.
    line = f"{program}: {with_manual_paths(what)}"
    click.echo(json.dumps({"error": what, "code": code}) if output in ("json", "yaml") else line, err=True)


def one_line_errors(program: str) -> Callable[[Callable[P, None]], Callable[P, None]]:
    """Decorate a command: print its errors as one line that begins with the program's name."""

    def decorate(command: Callable[P, None]) -> Callable[P, None]:
        @functools.wraps(command)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
            output = kwargs.get("output")
            # File names may be invalid UTF-8, and the terminal may not support UTF-8.
            if isinstance(sys.stdout, io.TextIOWrapper):
                sys.stdout.reconfigure(errors="backslashreplace")
            try:
                _require_text(kwargs)
                command(*args, **kwargs)
            except GaleError as error:
                if kwargs.get("debug"):
                    raise
                print_error(program, str(error), error.exit_code, output)
                sys.exit(error.exit_code)
            except (click.ClickException, click.Abort, click.exceptions.Exit):
                raise
            except BrokenPipeError:  # The reader has stopped, as in `gale-ctl … | head`.
                os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
                sys.exit(BUG)
            except Exception as error:
                if kwargs.get("debug"):
                    raise
                print_error(
                    program, f"internal error: {error!r}; please report it with the output of --debug", BUG, output
                )
                sys.exit(BUG)

        return guarded

    return decorate


def _require_text(values: Mapping[str, object]) -> None:
    """Raise BadParameter for a value that is not UTF-8. Paths and UNPROCESSED arguments may have other bytes."""
    context = click.get_current_context(silent=True)
    for parameter in context.command.params if context else ():
        value = values.get(parameter.name or "")
        if parameter.type is click.UNPROCESSED or not isinstance(value, str):
            continue
        try:
            value.encode()
        except UnicodeEncodeError:
            raise click.BadParameter(f"{value!r}: it is not UTF-8", context, parameter) from None


class OneLineCommand(click.Command):
    """OneLineCommand is a click command that reports usage errors in one line, where click prints three."""

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        **more: Any,
    ) -> Any:
        if not standalone_mode:
            return super().main(args, prog_name, complete_var, False, **more)
        try:
            code = super().main(args, prog_name, complete_var, False, **more)
        except NoArgsIsHelpError as error:
            error.show()
            sys.exit(error.exit_code)
        except click.ClickException as error:
            context = getattr(error, "ctx", None)
            path = context.command_path if context else str(self.name)
            message = (
                _unknown_option(error) if isinstance(error, click.NoSuchOption) else _sentence(error.format_message())
            )
            print_error(path, f"{message}{' See' if message.endswith('?') else ': see'} {path} --help")
            sys.exit(error.exit_code)
        except click.Abort:
            print_error(str(self.name), "stopped")
            sys.exit(BUG)
        sys.exit(code if isinstance(code, int) else 0)


class OneLineGroup(OneLineCommand, click.Group):
    """OneLineGroup is a click group that reports usage errors in one line."""


def _unknown_option(error: click.NoSuchOption) -> str:
    """Describe an unknown option. Say where it belongs if it is in the wrong position, or suggest a similar one."""
    name, context = error.option_name, error.ctx
    if context and context.parent and any(name in parameter.opts for parameter in context.find_root().command.params):
        return f"option {name!r} belongs before the command {context.info_name!r}"
    return f"no such option {name!r}" + (f": did you mean {error.possibilities[0]!r}?" if error.possibilities else "")


def _sentence(message: str) -> str:
    """Convert one of click's messages to the form of gale's errors: one line, in lower case, without a full stop."""
    text = " ".join(message.split()).rstrip(".").replace(". Did you mean", ": did you mean")
    return f"{text[:1].lower()}{text[1:]}"
