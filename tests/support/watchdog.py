"""This pytest plugin limits how long a teardown and the end of pytest's process may take.

pytest-timeout stops its timer when a test fails, which is just when a teardown is most likely to hang. Here, a teardown
that takes too long is interrupted with an error. If it still has not ended after three times the limit, the process
prints the stacks of all threads and exits.
"""

import faulthandler
import os
import signal
import sys
from collections.abc import Generator

import pytest

_STDERR = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("teardown_timeout", "seconds that the teardown of one test may take", type="float", default=90.0)


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STDERR] = os.dup(sys.__stderr__.fileno())  # pytest redirects the original during tests.


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    limit_s = item.config.getini("teardown_timeout")

    def interrupt(*_: object) -> None:
        pytest.fail(f"the teardown has not ended within {limit_s:g} s")

    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, limit_s, limit_s)
    _exit_later(item.config)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """After an interrupted run, the remaining fixtures are torn down now. Python then waits for all threads."""
    _exit_later(session.config)


def _exit_later(config: pytest.Config) -> None:
    faulthandler.dump_traceback_later(3 * config.getini("teardown_timeout"), exit=True, file=config.stash[_STDERR])
