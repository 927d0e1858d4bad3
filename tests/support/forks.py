"""Starts gale's programs as forks of this process, because importing them takes a minute in a slow guest."""

import gc
import importlib
import logging
import os
import pkgutil
import secrets
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from pyroute2.netns import setns

from gale import cli
from gale.core.state.commands import SECRET_BYTES
from gale.dataplane.programs.program import Secrets
from gale_lab import netns, processes
from gale_lab.processes import Process

WANTED = "GALE_E2E_FORKS"
"""This environment variable makes tests/support/wireguard_lab.py use forks."""
IMPORTED = ("gale.lb.load_balancer", "gale.node.agent", "gale_lab.clients.server", "gale.rpc.client")
POLL_S = 0.02


def wanted() -> bool:
    return WANTED in os.environ


def import_all() -> None:
    for name in (*IMPORTED, *(module.name for module in pkgutil.walk_packages(cli.__path__, "gale.cli."))):
        importlib.import_module(name)


@contextmanager
def one_secret() -> Iterator[None]:
    """Give all load balancers that are forked in this block the secret that their cluster is going to agree on.

    A new cluster would otherwise load all programs a second time, which takes minutes in a guest.
    """
    secret = secrets.token_bytes(SECRET_BYTES)
    with (
        patch("gale.lb.loop.controller.token_bytes", lambda _: secret),
        patch.object(Secrets, "new", lambda: Secrets.shared(secret)),
    ):
        yield


def spawn(namespace: str, command: Sequence[str], log: Path) -> Process:
    with log.open("ab") as output:
        pid = _fork(namespace, command, output.fileno(), output.fileno(), {})
    return processes.child(pid)


def run(
    namespace: str, command: Sequence[str], environment: Mapping[str, str], within_s: float
) -> tuple[int, str, str]:
    """Run a program as a fork, and return its exit code, its standard output and its standard error."""
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        pid = _fork(namespace, command, output.fileno(), errors.fileno(), environment)
        deadline = time.monotonic() + within_s
        while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
            assert time.monotonic() < deadline, f"{command} has not ended after {within_s} s"
            time.sleep(POLL_S)
        output.seek(0)
        errors.seek(0)
        return os.waitstatus_to_exitcode(ended[1]), output.read(), errors.read()


def _fork(namespace: str, command: Sequence[str], output: int, errors: int, environment: Mapping[str, str]) -> int:
    """Fork a child that enters a network namespace and runs a module's `main`. Return its process ID."""
    if pid := os.fork():
        return pid
    code = 1
    try:
        os.setsid()
        for descriptor, target in ((os.open(os.devnull, os.O_RDONLY), 0), (output, 1), (errors, 2)):
            os.dup2(descriptor, target)
        gc.freeze()  # Collecting inherited objects would copy their memory, and close descriptors that are reused.
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # The parent's locks and pipes must not stay open here.
        logging.root.handlers.clear()  # pytest's handler has just lost its file.
        setns(str(netns.path(namespace)))
        os.environ.update(environment)
        sys.stdin, sys.stdout, sys.stderr = os.fdopen(0), os.fdopen(1, "w"), os.fdopen(2, "w", buffering=1)
        sys.argv = list(command[3:])
        importlib.import_module(command[3]).main()
        code = 0
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
