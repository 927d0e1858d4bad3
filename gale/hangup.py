"""SIGHUP asks for a reload. One that comes while a program starts waits until the program can reload."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # importing it takes time, in which SIGHUP would still end the program
    from asyncio import AbstractEventLoop


@contextmanager
def hangup_deferred() -> Iterator[None]:
    """Enter it before the first thread starts. The signal is blocked: a handler would interrupt the BPF verifier."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
    try:
        yield
    finally:
        signal.sigtimedwait({signal.SIGHUP}, 0)  # a start that fails ends with its own message and exit code
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def on_hangup(loop: "AbstractEventLoop", reload: Callable[[], None]) -> None:
    loop.add_signal_handler(signal.SIGHUP, reload)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
