"""Logging: one line an event on standard error, as key=value or as JSON (structlog).

    error    gale cannot do its work until the named problem is solved
    warning  something is wrong and gale continues, or a peer was refused
    info     a change, with its cause

Warnings and errors of libraries are logged in the same form.
"""

import logging
import os
import sys
import time

import structlog

LINES_MAX = 10  # in a second, of one kind that strangers can cause


def configure(level: str = "info", form: str = "text") -> None:
    shared: list[structlog.typing.Processor] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    last = _last(form)
    structlog.configure(
        processors=[*shared, structlog.processors.format_exc_info, last],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.addFilter(_Foreign())
    foreign: list[structlog.typing.Processor] = [*shared, structlog.processors.format_exc_info]
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processor=last, foreign_pre_chain=foreign))
    logging.basicConfig(level=logging.WARNING, handlers=[handler], force=True)


def configure_for_cli() -> None:
    """Configure logging for a command-line tool: warnings go to standard error, without a time."""
    structlog.configure(
        processors=[structlog.processors.add_log_level, _last("text")],
        logger_factory=lambda *_: structlog.PrintLogger(sys.stderr),
    )


def _last(form: str) -> structlog.typing.Processor:
    if form == "json":
        return structlog.processors.JSONRenderer()
    if sys.stderr.isatty():
        return structlog.dev.ConsoleRenderer(colors=not os.environ.get("NO_COLOR"))
    first = ["timestamp", "level", "event"]
    return structlog.processors.LogfmtRenderer(key_order=first, drop_missing=True, bool_as_flag=False)


class Refusals:
    """Refused connections and calls. Each is counted, and at most one a second is logged."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._logged_s = float("-inf")
        self.count = 0

    def note(self, times: int = 1, event: str = "", **about: object) -> None:
        self.count += times
        now_s = time.monotonic()
        if now_s - self._logged_s >= 1.0:
            self._logged_s = now_s
            structlog.get_logger().warning(event or self._event, **about, refused_so_far=self.count)


class LogRateLimiter:
    """Limits log lines that strangers can cause to `most` in a second. `event`: the message that reports how many lines
    were suppressed. Time is an argument, so that simulations are repeatable."""

    def __init__(self, event: str, most: int = LINES_MAX) -> None:
        self._event = event
        self._most = most
        self._begun_ms = 0
        self._lines = self._left_out = 0

    def may(self, now_ms: int) -> bool:
        """Whether one more line may be logged now."""
        self.settle(now_ms)
        may = self._lines < self._most
        self._lines += may
        self._left_out += not may
        return may

    def settle(self, now_ms: int) -> None:
        """Report the suppressed lines once the second is over."""
        if now_ms - self._begun_ms < 1_000:
            return
        left_out, self._begun_ms = self._left_out, now_ms
        self._lines = self._left_out = 0
        if left_out:
            structlog.get_logger().warning(self._event, lines=left_out)


class _Foreign(logging.Filter):
    """Limits the log lines of libraries: strangers may be able to cause any of them."""

    def __init__(self) -> None:
        super().__init__()
        self._sparing = LogRateLimiter("log lines of libraries were suppressed")

    def filter(self, record: logging.LogRecord) -> bool:
        return self._sparing.may(round(1_000 * time.monotonic()))
