"""Handles SIGHUP, which asks for a reload. A signal that arrives during the start waits until a reload is possible."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # importing it takes time, in which SIGHUP would still end the program
    from asyncio import AbstractEventLoop


@contextmanager
def hangup_deferred() -> Iterator[None]:
    """Hold back SIGHUP until `on_hangup` is called. Enter this context before the first thread starts.

    The signal is blocked instead of handled, because a handler would interrupt the BPF verifier.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
    try:
        yield
    finally:
        # Discard a pending signal, so that a failed start ends with its own message and exit code.
        signal.sigtimedwait({signal.SIGHUP}, 0)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def on_hangup(loop: "AbstractEventLoop", reload: Callable[[], None]) -> None:
    """Call `reload` at each SIGHUP from now on, including one that was held back."""
    loop.add_signal_handler(signal.SIGHUP, reload)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
