"""Says on standard error what a command is waiting for, once it has waited for a while.

A terminal gets one line, which is updated and finally erased. A file or a pipe gets a new line now and then. With
`-o json` or `-o yaml` nothing is printed, because scripts then expect only the error object there.
"""

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import click

TERMINAL_EVERY_S = 1.0
LOG_EVERY_S = 10.0
LOG_AFTER_S = 30.0  # This is longer than the usual retries, so that an ordinary error remains the only line.
_showing = threading.Lock()  # If one wait is a part of another, only the outer one is shown.


@dataclass(slots=True)
class Progress:
    """Progress has the text that is shown. The command may change it while it waits."""

    text: str


@contextmanager
def progress(text: str, log_after_s: float = LOG_AFTER_S) -> Iterator[Progress]:
    """Show the text and the elapsed time while the block runs. The block must print nothing itself."""
    shown, context = Progress(text), click.get_current_context(silent=True)
    if not context or context.params.get("output") in ("json", "yaml") or not _showing.acquire(blocking=False):
        yield shown
        return
    ended = threading.Event()
    thread = threading.Thread(target=_show, args=(shown, ended, log_after_s), daemon=True)
    try:
        thread.start()
        yield shown
    finally:
        ended.set()
        _showing.release()
        thread.join()


def _show(shown: Progress, ended: threading.Event, log_after_s: float) -> None:
    is_terminal, started_s, width = bool(sys.stderr and sys.stderr.isatty()), time.monotonic(), 0
    pause_s = TERMINAL_EVERY_S if is_terminal else log_after_s
    with suppress(OSError):  # The command goes on even if nobody reads its progress any more.
        while not ended.wait(pause_s):
            line = f"[{time.monotonic() - started_s:.0f} s] {shown.text}"
            if is_terminal:  # A line that wraps could not be overwritten.
                width = (os.get_terminal_size(sys.stderr.fileno()).columns or 80) - 1
                click.echo(f"\r{line:{width}.{width}}", err=True, nl=False)
            else:
                click.echo(line, err=True)
                pause_s = LOG_EVERY_S
        if width:
            click.echo(f"\r{'':{width}}\r", err=True, nl=False)
