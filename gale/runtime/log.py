"""Configures logging, and limits the rate of lines that outsiders can cause.

Each event is one line on standard error, written by structlog as key=value pairs or as JSON. The levels mean:

    error    gale cannot do its work until the named problem is solved
    warning  something is wrong but gale continues, or a peer was refused
    info     something has changed; the line names the cause

Warnings and errors of libraries are logged in the same format.
"""

import logging
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from threading import Thread
from typing import TextIO, cast

import structlog

from gale.installed.manual import with_manual_paths

LINES_MAX = 10  # This is the limit per second for each kind of line that unauthenticated peers can cause.
WAITING_MAX = 5_000  # So many lines wait while standard error is blocked. Further ones are dropped, and counted.


class _Stderr:
    """_Stderr writes lines to standard error, or to the queue `waiting` if there is one.

    The garbage collector can log at any moment. A SimpleQueue allows that, whereas a thread pool would deadlock.
    """

    def __init__(self) -> None:
        self.waiting: SimpleQueue[str | None] | None = None
        self._dropped = 0

    def write(self, line: str) -> None:
        if not (waiting := self.waiting):
            sys.stderr.write(line)
        elif waiting.qsize() < WAITING_MAX:
            waiting.put(line)
        else:
            self._dropped += 1

    def write_all(self, waiting: SimpleQueue[str | None]) -> None:
        """Write the lines of a queue until it has a None."""
        for line in iter(waiting.get, None):
            with suppress(OSError, ValueError):  # The disk may be full for a while.
                sys.stderr.write(line)
            if waiting.qsize() <= 1 and (count := self._dropped):
                self._dropped -= count
                structlog.get_logger().warning("log lines were dropped while the log could not be written", lines=count)

    def flush(self) -> None:
        """Do nothing, because standard error is flushed after each line."""


_stderr = _Stderr()


@contextmanager
def logging_in_background() -> Iterator[None]:
    """Let a thread write the lines, because a file or journald may wait for a disk. All are written at the end."""
    waiting = _stderr.waiting = SimpleQueue[str | None]()
    thread = Thread(target=_stderr.write_all, args=(waiting,), name="log")
    thread.start()
    try:
        yield
    finally:
        _stderr.waiting = None
        waiting.put(None)
        thread.join()


def configure(level: str = "info", form: str = "text") -> None:
    """Configure logging for a daemon. `form` is "text" or "json"."""
    shared: list[structlog.typing.Processor] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if form != "json":
        shared.append(_locate_manual)
    renderer = _renderer(form)
    structlog.configure(
        processors=[*shared, structlog.processors.format_exc_info, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.WriteLoggerFactory(cast(TextIO, _stderr)),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(_stderr)
    handler.addFilter(_is_not_a_broken_connection)
    handler.addFilter(_LibraryRateLimit())
    library_processors: list[structlog.typing.Processor] = [*shared, structlog.processors.format_exc_info]
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processor=renderer, foreign_pre_chain=library_processors))
    logging.basicConfig(level=logging.WARNING, handlers=[handler], force=True)


def configure_for_cli() -> None:
    """Configure logging for a command-line tool: warnings go to standard error, without a time."""
    structlog.configure(
        processors=[structlog.processors.add_log_level, _renderer("text")],
        logger_factory=lambda *_: structlog.PrintLogger(sys.stderr),
    )


def _locate_manual(logger: object, level: str, line: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Give this installation's paths in the fields that may cite the manual."""
    for key in ("event", "reason"):
        if isinstance(text := line.get(key), str):
            line[key] = with_manual_paths(text)
    return line


def _renderer(form: str) -> structlog.typing.Processor:
    """Return the processor that formats a line: as JSON, for a terminal, or as key=value pairs."""
    if form == "json":
        return structlog.processors.JSONRenderer()
    if sys.stderr.isatty():
        return structlog.dev.ConsoleRenderer(colors=not os.environ.get("NO_COLOR"))
    first = ["timestamp", "level", "event"]
    return structlog.processors.LogfmtRenderer(key_order=first, drop_missing=True, bool_as_flag=False)


class Refusals:
    """Refusals counts refused connections and calls, and logs at most one of them per second."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._logged_s = float("-inf")
        self.count = 0

    def note(self, times: int = 1, event: str = "", **about: object) -> None:
        """Count `times` refusals, and log them with the fields in `about` unless one was logged a moment ago."""
        self.count += times
        now_s = time.monotonic()
        if now_s - self._logged_s >= 1.0:
            self._logged_s = now_s
            structlog.get_logger().warning(event or self._event, **about, refused_so_far=self.count)


class LogRateLimiter:
    """A LogRateLimiter allows at most `most` lines per second, so that outsiders cannot flood the log.

    It then logs `event` with the number of suppressed lines. The caller passes the time, so that simulations are
    repeatable.
    """

    def __init__(self, event: str, most: int = LINES_MAX) -> None:
        self._event = event
        self._most = most
        self._begun_ms = 0
        self._lines = self._suppressed = 0

    def allows(self, now_ms: int) -> bool:
        """Return whether one more line may be logged now, and count it as logged or as suppressed."""
        self.settle(now_ms)
        if self._lines >= self._most:
            self._suppressed += 1
            return False
        self._lines += 1
        return True

    def settle(self, now_ms: int) -> None:
        """Report the suppressed lines once the second is over."""
        if now_ms - self._begun_ms < 1_000:
            return
        suppressed = self._suppressed
        self._begun_ms = now_ms
        self._lines = self._suppressed = 0
        if suppressed:
            structlog.get_logger().warning(self._event, lines=suppressed)


def _is_not_a_broken_connection(record: logging.LogRecord) -> bool:
    """Return False for asyncio's report that nobody has read a future with the error of a connection.

    A stream puts its error into several futures, and its owner reads only one. The owner has logged the error itself.
    """
    is_unread = record.name == "asyncio" and str(record.msg).startswith("Future exception was never retrieved")
    return not (is_unread and record.exc_info and isinstance(record.exc_info[1], OSError))


class _LibraryRateLimit(logging.Filter):
    """This filter limits the rate of libraries' log lines, because outsiders may be able to cause any of them."""

    def __init__(self) -> None:
        super().__init__()
        self._limiter = LogRateLimiter("log lines of libraries were suppressed")

    def filter(self, record: logging.LogRecord) -> bool:
        return self._limiter.allows(round(1_000 * time.monotonic()))
