"""Runs wrk to put a lab under heavy load, and counts every error.

wrk uses persistent connections, and sends as many requests as it can unless a script sets the pace.
"""

import re
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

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


class Wrk:
    """A Wrk is one wrk process, which runs until `end` is called.

    The first argument is a command prefix that enters the client's namespace. `script` is a Lua script for wrk.
    """

    def __init__(
        self,
        namespace_command: Sequence[str],
        endpoint: str,
        connections: int = CONNECTIONS,
        script: Path | None = None,
    ) -> None:
        if shutil.which("wrk") is None:
            raise LabError("wrk is missing: apt-get install wrk")
        how = [f"-t{THREADS}", f"-c{connections}", f"-d{LONGEST_S}s", *(["-s", str(script)] if script else [])]
        self._process = subprocess.Popen(
            [*namespace_command, "wrk", *how, f"http://{endpoint}/"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.began_s = time.monotonic()
        self.result: WrkResult | None = None

    def end(self) -> WrkResult:
        """Interrupt wrk, which makes it print its counts. Requests that are still in flight do not count as errors."""
        if self.result is None:
            self._process.send_signal(signal.SIGINT)
            try:
                output, _ = self._process.communicate(timeout=END_WITHIN_S)
            except subprocess.TimeoutExpired:
                self._process.kill()
                output, _ = self._process.communicate()
            self.result = parse(output)
        return self.result

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is None:
            self.end()
        elif self._process.poll() is None:
            self._process.kill()
            self._process.communicate()
