"""Runs a client program in a namespace, and reads its JSON lines in a thread.

The client's standard input is a pipe from its parent, so the client notices when the parent dies and exits too.
"""

import json
import os
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from gale_lab.clients.request_stats import RequestCounts, Sample, sum_of
from gale_lab.clients.traffic import TrafficPlan
from gale_lab.processes import namespace_command
from gale_lab.view import StatusReport

SAMPLES_KEPT = 3000  # This covers ten minutes at the default interval.
REPORTS_KEPT = 20_000
STOP_WITHIN_S = 6.0  # A running request may hit two timeouts of 2 s each, and an admin command may take 5 s.


def python(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module in this interpreter. -P keeps the working directory off the import path."""
    return [sys.executable, "-P", "-m", module, *arguments]


class Feed:
    """A Feed is a running client program whose JSON lines are passed to `receive`, from a background thread.

    The program's standard error is appended to `log`. Used as a context manager, a Feed stops the program on exit.
    """

    def __init__(
        self,
        namespace: str,
        command: Sequence[str],
        log: Path,
        receive: Callable[[Any], None],
        environment: Mapping[str, str] | None = None,
    ) -> None:
        with log.open("ab") as errors:
            self._process = subprocess.Popen(
                namespace_command(namespace, command),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
                env={**os.environ, **(environment or {})},
            )
        self._reader = threading.Thread(target=self._read, args=(receive,), daemon=True)
        self._reader.start()

    def _read(self, receive: Callable[[Any], None]) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            receive(json.loads(line))

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def stop(self) -> None:
        """Ask the program to exit and read its last lines. It is killed if it does not exit in time."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(STOP_WITHIN_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._reader.join(STOP_WITHIN_S)
        self._process.stdout.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()


class TrafficFeed(Feed):
    """A TrafficFeed is a running traffic generator, together with the results that it has reported.

    `samples` holds the most recent intervals, and `totals` the counts of the whole run so far, per endpoint. `final` is
    the summary that the generator prints when it exits.
    """

    def __init__(self, namespace: str, plan: TrafficPlan, log: Path) -> None:
        self.concurrency = plan.concurrency
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_KEPT)
        self.totals: dict[str, RequestCounts] = {}
        self.final: Sample | None = None
        super().__init__(namespace, python("gale_lab.clients.traffic", *plan.arguments()), log, self._receive)

    def _receive(self, record: Any) -> None:
        sample = Sample.from_json(record)
        if sample.final:
            self.final = sample
            return
        # The dictionary is replaced instead of changed in place, because other threads may be reading it.
        totals = self.totals
        self.totals = {
            name: sum_of([totals.get(name, RequestCounts()), counts]) for name, counts in sample.endpoints.items()
        }
        self.samples.append(sample)

    def between(self, start_s: float, end_s: float = float("inf"), endpoint: str | None = None) -> RequestCounts:
        """Sum up the stored intervals that lie between two monotonic times, for one endpoint or for all."""
        inside = [s for s in self.samples.copy() if s.at_s - s.interval_s >= start_s and s.at_s <= end_s]
        return sum_of(s.total if endpoint is None else s.endpoints[endpoint] for s in inside)


class StatusFeed(Feed):
    """A StatusFeed polls load balancers for the cluster's status or, with `local`, for their own status.

    `latest` maps each server ("IP:PORT") to its most recent report, which may be an error. `last_reply` maps it to its
    most recent successful report. `reports` holds the newest REPORTS_KEPT reports of all servers. `environment` may
    name a client certificate, in the same way as for gale-ctl.
    """

    def __init__(
        self,
        namespace: str,
        servers: Sequence[str],
        log: Path,
        interval_s: float,
        local: bool,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.latest: dict[str, StatusReport] = {}
        self.last_reply: dict[str, StatusReport] = {}
        self.reports: deque[StatusReport] = deque(maxlen=REPORTS_KEPT)
        arguments = ["--servers", ",".join(servers), "--interval", str(interval_s), *(["--local"] if local else [])]
        super().__init__(namespace, python("gale_lab.clients.watch", *arguments), log, self._receive, environment)

    def _receive(self, record: Any) -> None:
        report = StatusReport(**record)
        self.latest[report.server] = report
        if report.status is not None:
            self.last_reply[report.server] = report
        self.reports.append(report)

    def since(self, start_s: float) -> list[StatusReport]:
        """Return the reports that were made at or after a monotonic time."""
        return [report for report in self.reports.copy() if report.at_s >= start_s]
