"""Provides what several fault tests need: measured load, waits for leaders and commits, and resource usage.

Functions whose names start with `missing` are meant for `until`. They return None once their condition holds, and
otherwise a description of what is still missing.
"""

import os
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from gale.core.config.keys import duration
from gale_lab import view
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from gale_lab.topology import api_server, endpoint
from tests.support import wrk
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

PACED = Path(__file__).with_name("paced.lua")
MIN_RATE = 1_000  # A run with fewer requests per second before the fault proves nothing.
TRAFFIC_RATE = 100  # These are requests per second and load balancer, each on a new connection.
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
PAGE_BYTES = os.sysconf("SC_PAGESIZE")


@dataclass(slots=True)
class LoadResult:
    """A LoadResult counts the requests that were sent during a fault, on persistent and on new connections.

    `rate` is the number of requests per second before the fault. The other counts are filled in when the load ends.
    """

    rate: float
    failed: int = 0
    answered: int = 0

    @property
    def summary(self) -> str:
        return f"{self.failed} of {self.answered + self.failed} requests failed at {self.rate:.0f}/s"


@contextmanager
def under_load(lab: Lab, name: str, long: bool) -> Iterator[LoadResult]:
    """Send requests on new connections through every load balancer, and on persistent connections through `name`.

    The long form sends as many as it can. The short form sends a few thousand per second, because other tests need the
    processors too.
    """
    client = lab.command(lab.topology.usual_client.name, [])
    run_wrk = partial(wrk.running, client, endpoint(lab.topology.instance(name)), None if long else PACED)
    with lab.traffic(rate=TRAFFIC_RATE) as traffic:
        with run_wrk() as before:  # This resolves neighbours and warms up caches.
            until(lambda: None if traffic.between(0).ok else "the first answers", within_s=10)
            time.sleep(0.5)
        result, begin_s = LoadResult(before[0].rate), time.monotonic()
        assert not long or result.rate >= MIN_RATE, f"{result.rate:.0f} requests/s before the fault"
        with run_wrk() as during:
            yield result
    total, (ended,) = traffic.between(begin_s), during
    assert min(total.ok, ended.requests), "there was no load"
    result.failed = total.failed + ended.errors
    result.answered = total.ok + ended.requests


def leader(lab: Lab, watch: StatusFeed, among: Sequence[str] = (), within_s: float = 10) -> str:
    """Wait until the load balancers in `among`, or else all, agree on a leader, and return its name."""
    queried = servers(lab, among) if among else list(lab.servers)
    began_s = time.monotonic()
    reports = {}

    def missing() -> str | None:
        # An earlier report may not yet show what the test has just done.
        reports.update({server: report for server, report in watch.latest.copy().items() if report.at_s >= began_s})
        return view.missing_for_leader(reports, queried, None)

    until(missing, within_s)
    return name_of(lab, view.leader(reports[server] for server in queried))


def name_of(lab: Lab, private: str | None) -> str:
    return next(lb.name for lb in lab.topology.lbs if lb.private == private)


def others(lab: Lab, *names: str) -> list[str]:
    """Return the names of the running load balancers, except for these."""
    return [lb.name for lb in lab.topology.lbs if lb.name not in names and lab.running(lb.name)]


def servers(lab: Lab, names: Sequence[str]) -> list[str]:
    return [api_server(lab.topology.instance(name)) for name in names]


def wait_routing(lab: Lab, watch: StatusFeed, nodes: Sequence[str] = (), within_s: float = STARTS_WITHIN_S) -> None:
    """Wait until these nodes, or else all nodes, receive traffic from every load balancer."""
    named = nodes or [node.name for node in lab.topology.node_instances]
    until(lambda: view.missing_for_routing(watch.latest, lab.servers, named), within_s)


def wait_removed(lab: Lab, node: str, among: Sequence[str] = (), within_s: float = 10) -> None:
    """Wait until the load balancers in `among`, or else all, send no traffic to a node."""
    with lab.watch(0.05) as watch:
        until(lambda: view.missing_for_removal(watch.latest, servers(lab, among) or lab.servers, node), within_s)


def settle(lab: Lab, among: Sequence[str] = (), within_s: float = STARTS_WITHIN_S) -> tuple[float, int]:
    """Wait until the load balancers in `among`, or else all, have caught up. Return the seconds and the Raft term."""
    with lab.watch(0.1, local=True) as watch:
        took_s = wait_caught_up(watch, servers(lab, among) or lab.servers, within_s)
        return took_s, max(report.status["term"] for report in watch.last_reply.values())


def own_status(watch: StatusFeed) -> Mapping[str, Any]:
    """Wait for a feed that watches a single load balancer on its own machine, and return the latest status."""
    (report,) = until_found(lambda: watch.last_reply, "its own status", STARTS_WITHIN_S, 0.01).values()
    return report.status


def wait_caught_up(watch: StatusFeed, asked: Sequence[str], within_s: float) -> float:
    """Wait until all of these servers see a quorum and have caught up, and return the seconds that it took.

    The goal is the highest applied index in their first reports after the call, so later commits do not move it.
    """
    began_s = time.monotonic()
    return until(lambda: _missing_for_catch_up(watch.since(began_s), asked), within_s)


def _missing_for_catch_up(reports: Sequence[view.StatusReport], asked: Sequence[str]) -> str | None:
    last: dict[str, view.StatusReport] = {}
    first: dict[str, int] = {}
    for report in reports:
        last[report.server] = report
        if report.status is not None:
            first.setdefault(report.server, report.status["applied_index"])
    applied = {}
    for server in asked:
        last_reply = last.get(server)
        if last_reply is None or last_reply.status is None:
            return f"{server} does not answer"
        if not last_reply.status["quorum"]:
            return f"{server} sees no quorum"
        applied[server] = last_reply.status["applied_index"]
    goal = max(first[server] for server in asked)
    return f"applied up to {goal}: {applied}" if min(applied.values()) < goal else None


def missing_quorum(watch: StatusFeed, asked: Sequence[str], since_s: float) -> str | None:
    """Return None once each of these servers has reported a quorum after a given monotonic time."""
    for server in asked:
        report = watch.latest.get(server)
        if report is None or report.at_s < since_s or not report.status or not report.status["quorum"]:
            return f"{server} has not answered, with a quorum"
    return None


def leaderships(watch: StatusFeed, begin_s: float) -> list[tuple[int, str]]:
    """Return every (term, leader) that a server with a quorum has reported since `begin_s`, sorted by term."""
    named = {
        (report.status["term"], view.host(report.status["leader"]))
        for report in watch.since(begin_s)
        if report.status and report.status["quorum"] and report.status["leader"]
    }
    return sorted(named)


def removed_nodes(watch: StatusFeed, since_s: float, nodes: set[str]) -> set[str]:
    """Return those of the nodes that any load balancer has reported as not receiving traffic since `since_s`."""
    return {
        node
        for report in watch.since(since_s)
        for node, phase in view.phases(report).items()
        if node in nodes and phase != "routing"
    }


def latency_s(took_s: Sequence[float]) -> tuple[int, float]:
    """Return a percentile and its value: the 99th, or the 95th if there are fewer than a thousand samples.

    With so few samples, the 99th percentile would be the worst or the second worst.
    """
    percent = 99 if len(took_s) >= 1_000 else 95
    return percent, statistics.quantiles(took_s, n=100)[percent - 1] if len(took_s) > 1 else float("inf")


@dataclass(frozen=True, slots=True)
class Usage:
    """A Usage is a sample of one process: its time, the CPU seconds so far, resident bytes, and open descriptors."""

    at_s: float
    cpu_s: float
    resident: int
    descriptors: int


def usage(lab: Lab, name: str) -> Usage:
    return process_usage(lab.running(name)["lb"].pid)


def process_usage(pid: int) -> Usage:
    folder = Path("/proc") / str(pid)
    fields = (folder / "stat").read_text().rpartition(")")[2].split()
    return Usage(
        time.monotonic(),
        (int(fields[11]) + int(fields[12])) / TICKS_PER_S,
        int((folder / "statm").read_text().split()[1]) * PAGE_BYTES,
        len(list((folder / "fd").iterdir())),
    )


def wait_until_slots_have_learned(lab: Lab) -> None:
    """Wait until the slots that moved at the lab's start, or in the previous test, have stopped pinning connections.

    Until then, a failover can reset the newest connections in modes l2 and l3, as docs/CONCEPTS.md#slot-moves explains.
    e2e/dataplane/test_moved_slots.py tests failovers during that time.
    """
    time.sleep(duration(lab.options.learning_time) / 1_000 + 0.2)
