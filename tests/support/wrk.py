"""Runs wrk to put a lab under heavy load, and counts every error.

wrk uses persistent connections, and sends as many requests as it can unless a script sets the pace.
"""

import re
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, STDOUT

from gale.errors import LabError

THREADS, CONNECTIONS = 2, 32
LONGEST_S = 3_600
END_WITHIN_S = 15
UNITS = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}


@dataclass(frozen=True, slots=True)
class WrkResult:
    """A WrkResult is wrk's summary. `errors` adds up socket errors, timeouts, and statuses other than 2xx and 3xx."""

    requests: int
    seconds: float
    errors: int

    @property
    def rate(self) -> float:
        return self.requests / self.seconds


def parse(output: str) -> WrkResult:
    """Parse the summary that wrk prints at its end. Raises LabError if the output has none."""
    summary = re.search(r"(\d+) requests in ([\d.]+)(us|ms|s|m|h)\b", output)
    if summary is None:
        raise LabError(f"wrk failed: {' '.join(output.split()) or 'it said nothing'}")
    errors = re.search(r"Socket errors: connect (\d+), read (\d+), write (\d+), timeout (\d+)", output)
    refused = re.search(r"Non-2xx or 3xx responses: (\d+)", output)
    counts = [*(errors.groups() if errors else ()), *(refused.groups() if refused else ())]
    return WrkResult(int(summary[1]), float(summary[2]) * UNITS[summary[3]], sum(map(int, counts)))


@contextmanager
def running(prefix: Sequence[str], endpoint: str, script: Path | None) -> Iterator[list[WrkResult]]:
    """Run wrk during the block, and then append its result to the yielded list.

    `prefix` enters the client's namespace, and `script` is in Lua. Requests in flight at the end are no errors.
    """
    how = [f"-t{THREADS}", f"-c{CONNECTIONS}", f"-d{LONGEST_S}s", *(["-s", str(script)] if script else [])]
    command, results = [*prefix, "wrk", *how, f"http://{endpoint}/"], list[WrkResult]()
    with subprocess.Popen(command, stdout=PIPE, stderr=STDOUT, text=True, start_new_session=True) as process:
        try:
            yield results
            process.send_signal(signal.SIGINT)  # This makes it print its counts.
            results.append(parse(process.communicate(timeout=END_WITHIN_S)[0]))
        finally:
            process.kill()
