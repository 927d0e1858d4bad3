"""Runs gale-ctl for tests and benchmarks.

    ctl = Ctl.of(lab)
    ctl("node drain", name)
    ctl.json("address list")[0]["holder"]
    ctl("node drain nobody", code=1)

Starting Python costs more CPU time than most commands, so gale-ctl normally runs inside the test's process. Ask for a
real process if the command looks at its own machine, if the connection's user or certificate matters, or if several
commands must run at the same time.
"""

import asyncio
import functools
import json
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Container, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from click.testing import CliRunner

import gale.rpc  # noqa: F401 - it sets what grpc reads from the environment
from gale.cli.ctl import main
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from tests.support import forks
from tests.support.timeouts import WAIT_S

PROGRAM = (sys.executable, "-m", "gale.cli.ctl")
ExitCodes = int | Container[int] | None
"""This is the exit code that a test expects, or several of them. None accepts every code."""

_ONE_AT_A_TIME = threading.Lock()  # click's runner replaces the standard streams of the whole process.


class Finished(subprocess.CompletedProcess[str]):
    """This is the result of a command. `output` has both streams, in the order of writing if it ran in this process."""

    def __init__(self, arguments: Sequence[str], code: int, stdout: str, stderr: str, output: str) -> None:
        super().__init__(arguments, code, stdout, stderr)
        self.output = output


@dataclass(frozen=True)
class Ctl:
    """A Ctl runs gale-ctl against one load balancer.

    `server` is the value of --server, unless a command has its own. With `program`, each command is a process that
    this command line starts. In both cases, `environment` is added to its variables.
    """

    server: str = ""
    program: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    timeout_s: float = 2 * WAIT_S

    @classmethod
    def of(cls, lab: Lab, name: str = "lb-0", *, process: bool = False) -> "Ctl":
        """Return gale-ctl for a load balancer of a lab. Its Unix socket can be reached from outside the namespace."""
        if process:
            return cls(program=lab.command(name, PROGRAM), environment=lab.environment)
        return cls(f"unix:{lab.store.state(name)}.sock")

    def run(self, line: str, *words: object, code: ExitCodes = 0, stdin: str | bytes = "") -> Finished:
        """Run a command and check its exit code. `line` is split as by a shell, and `words` are added unchanged."""
        arguments = [*shlex.split(line), *map(str, words)]
        if self.server and "--server" not in arguments:
            arguments += ["--server", self.server]
        done = self._execute(arguments, stdin)
        is_expected = code is None or done.returncode in ((code,) if isinstance(code, int) else code)
        assert is_expected, f"gale-ctl {shlex.join(arguments)}: exit code {done.returncode}: {done.stdout}{done.stderr}"
        return done

    def __call__(self, line: str, *words: object, code: ExitCodes = 0, stdin: str = "") -> str:
        """Run a command, and return its output followed by its error output."""
        done = self.run(line, *words, code=code, stdin=stdin)
        return done.stdout + done.stderr

    def json(self, line: str, *words: object, code: ExitCodes = 0) -> Any:
        """Run a command with `-o json`, and return its result, or None if it has printed none."""
        output = self.run(line, *words, "-o", "json", code=code).stdout
        return json.loads(output) if output else None

    def _execute(self, arguments: Sequence[str], stdin: str | bytes) -> Finished:
        return self._as_process(arguments, stdin) if self.program else self._in_this_process(arguments, stdin)

    def _as_process(self, arguments: Sequence[str], stdin: str | bytes) -> Finished:
        done = subprocess.run(
            [*self.program, *arguments],
            input=stdin if isinstance(stdin, str) else stdin.decode(),
            env={**os.environ, **self.environment},
            capture_output=True,
            text=True,
            timeout=self.timeout_s,
            check=False,
        )
        return Finished(done.args, done.returncode, done.stdout, done.stderr, done.stdout + done.stderr)

    def _in_this_process(self, arguments: Sequence[str], stdin: str | bytes) -> Finished:
        if not _ONE_AT_A_TIME.acquire(timeout=self.timeout_s):
            raise TimeoutError("another gale-ctl is still running in this process: give one of them its own process")
        try:
            keep_grpc_running()
            runner = CliRunner(env=self.environment)
            result = runner.invoke(main, arguments, stdin, catch_exceptions=False, prog_name="gale-ctl")
        finally:
            _ONE_AT_A_TIME.release()
        cause: BaseException | None = result.exception
        while cause := cause and cause.__context__:
            if isinstance(
                cause, KeyboardInterrupt
            ):  # click turns Ctrl-C into an exit code, but it was meant for pytest.
                raise cause
        return Finished(arguments, result.exit_code, result.stdout, result.stderr, result.output)


@dataclass(frozen=True, kw_only=True)
class ForkedCtl(Ctl):
    """A ForkedCtl runs each command in a fork of this process, which enters `namespace`.

    Tests that fork their daemons need it: once a process has used gRPC itself, gRPC hangs in its later forks.
    """

    namespace: str

    def _execute(self, arguments: Sequence[str], stdin: str | bytes) -> Finished:
        assert not stdin, "forks have no standard input"
        command = python("gale.cli.ctl", *arguments)
        code, stdout, stderr = forks.run(self.namespace, command, self.environment, self.timeout_s)
        return Finished(arguments, code, stdout, stderr, stdout + stderr)


@functools.cache
def keep_grpc_running() -> None:
    """Keep the polling thread of grpc.aio, which all event loops share, until this process ends.

    Otherwise gRPC stops it whenever the last channel or server is collected as garbage, which can happen in any thread
    and at any moment. That touches the other threads' loops, and waits for the polling thread without a time limit.
    See https://github.com/grpc/grpc/pull/40989 for a way in which it hangs.
    """
    import grpc

    async def take_reference() -> None:
        grpc.aio.init_grpc_aio()

    with ThreadPoolExecutor(1) as thread:  # The caller's thread may already have a running loop.
        thread.submit(asyncio.run, take_reference()).result()
