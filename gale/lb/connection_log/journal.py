"""Copies records of the connection log to standard error, and thus to the journal, as one JSON object per line."""

import json
import sys
import time
from itertools import islice

from gale.core.flows.connection_log import Batch, Connection, Query

LINES_MAX = 5_000
WINDOW_S = 30.0
"""At most LINES_MAX records are copied in this time. By default journald accepts 10,000 lines of a service in 30
seconds and then suppresses all further ones, which must not happen to gale-lb's own messages."""


class JournalCopy:
    """A JournalCopy writes the lines. It blocks while the journal is slow, so it belongs to the log's own thread."""

    def __init__(self) -> None:
        self._window_end_s = 0.0
        self._lines_left = 0

    def write(self, batch: Batch) -> int:
        """Copy the records of a batch, and return how many were left out."""
        if time.monotonic() >= self._window_end_s:
            self._window_end_s = time.monotonic() + WINDOW_S
            self._lines_left = LINES_MAX
        lines = [_line(connection) for _, connection in islice(batch.matching(Query()), self._lines_left)]
        self._lines_left -= len(lines)
        for line in lines:
            sys.stderr.write(line)
        sys.stderr.flush()
        return len(batch) - len(lines)


def _line(connection: Connection) -> str:
    fields = connection._asdict()
    del fields["start_ms"]
    return json.dumps({"event": "connection", "start": connection.start, **fields}) + "\n"
