"""Implements the subcommands of gale-ctl, in one module for each topic.

gale/cli/ctl.py imports a module only when one of its commands runs, so this file must import nothing. A command is a
coroutine that calls the management API and returns a `CommandResult`. The decorators in gale/cli/command.py add the
connection options, print the result and set the exit code.

The docstring of a command is its `--help` text and its section of the manual page. It is the only reference for that
command, so it names the limits and the exit codes, and it usually ends with an example.
"""
