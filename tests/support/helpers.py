"""Provides what several fault tests need: measured load, waits for leaders and commits, and resource usage.

Functions whose names start with `missing` are meant for `until`. They return None once their condition holds, and
otherwise a description of what is still missing.
"""

import os
import re
import socket
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from gale.codec import raft_messages
from gale.core.config.keys import duration
from gale_lab import netns, view
from gale_lab.clients.feed import StatusFeed, TrafficFeed
from gale_lab.cluster import Lab
from gale_lab.topology import api_server
from tests.support.clients import OperatorFeed, run_wrk
from tests.support.ctl import Ctl
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

RAFT_PORT = 9090
ATTACKS = Path(__file__).with_name("attacks.py")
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

    traffic: TrafficFeed
    rate: float
    failed: int = 0
    answered: int = 0
    failures: dict[str, int] = field(default_factory=dict)

    @property
    def summary(self) -> str:
        return f"{self.failed} of {self.answered + self.failed} requests failed at {self.rate:.0f}/s"


@contextmanager
def under_load(lab: Lab, name: str, long: bool) -> Iterator[LoadResult]:
    """Send requests on new connections through every load balancer, and on persistent connections through `name`.

    The long form sends as many as it can. The short form sends a few thousand per second, because other tests need the
    processors too.
    """
    endpoints = dict(zip((lb.name for lb in lab.topology.lbs), lab.topology.endpoints, strict=True))
    script = None if long else PACED
    with lab.traffic(rate=TRAFFIC_RATE) as traffic:
        with run_wrk(lab, endpoints[name], lua=script) as load:  # This resolves neighbours and warms up caches.
            until(lambda: None if traffic.between(0).ok else "the first answers", within_s=10)
            time.sleep(0.5)
        rate = load.end().rate
        assert not long or rate >= MIN_RATE, f"{rate:.0f} requests/s before the fault"
        begin_s = time.monotonic()
        load = run_wrk(lab, endpoints[name], lua=script)
        result = LoadResult(traffic, rate)
        try:
            yield result
        finally:
            ended = load.end()
    assert traffic.final is not None
    total = traffic.between(begin_s)
    assert min(total.ok, ended.requests), "there was no load"
    result.failed = total.failed + ended.errors
    result.answered = total.ok + ended.requests
    result.failures = dict(total.failures)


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


def holder(lab: Lab, other_than: str = "") -> str:
    """Wait until a load balancer holds the floating address, and return its name."""
    names = {lb.private: lb.name for lb in lab.topology.lbs if lb.name != other_than}
    seen = []

    def missing() -> str | None:
        replies = [Ctl.of(lab, name).json("cluster status --timeout 3", code=None) for name in others(lab, other_than)]
        statuses = [reply for reply in replies if reply and "applied_index" in reply]
        newest = max(statuses, key=lambda status: status["applied_index"], default={"load_balancers": []})
        seen[:] = [view.host(lb["address"]) for lb in newest["load_balancers"] if lb["addresses"]]
        return None if seen and seen[0] in names else "a holder"

    until(missing, within_s=20, pause_s=0.1)
    return names[seen[0]]


def metric(lab: Lab, name: str, series: str) -> float:
    """Return the value of one series in a load balancer's metrics."""
    page = lab.run(name, ["curl", "-s", f"http://{lab.topology.instance(name).private}:5556/metrics"]).stdout
    return float(re.findall(rf"(?m)^{re.escape(series)} (.*)", page)[0])


def name_of(lab: Lab, private: str | None) -> str:
    return next(lb.name for lb in lab.topology.lbs if lb.private == private)


def others(lab: Lab, *names: str) -> list[str]:
    """Return the names of the running load balancers, except for these."""
    return [lb.name for lb in lab.topology.lbs if lb.name not in names and lab.running(lb.name)]


def servers(lab: Lab, names: Sequence[str]) -> list[str]:
    return [api_server(lab.topology.instance(name)) for name in names]


def missing_routing(lab: Lab, watch: StatusFeed, nodes: Sequence[str] = ()) -> str | None:
    """Return None once these nodes, or else all nodes, receive traffic from every load balancer."""
    named = nodes or [node.name for node in lab.topology.node_instances]
    return view.missing_for_routing(watch.latest, lab.servers, named)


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


def own_status(watch: StatusFeed) -> Mapping[str, Any]:
    """Return the latest status from a feed that watches a single load balancer on its own machine."""
    (report,) = watch.last_reply.values()
    assert report.status is not None
    return report.status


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


def missing_commit(calls: OperatorFeed, began_s: float = 0.0) -> str | None:
    """Return None once a command that started after a given monotonic time has succeeded."""
    return None if calls.done(began_s) else f"an order that is done: {calls.all[-3:]}"


def hello_frame(lab: Lab, name: str, listener: str) -> bytes:
    """Return the first Raft frame that `name` would send to `listener`.

    It is the frame that the listener itself sends, with the address replaced.
    """
    to = (str(lab.topology.instance(listener).private), RAFT_PORT)
    with netns.inside(lab.topology.instance(name).namespace, lambda: socket.create_connection(to, 5)) as connection:
        hello = raft_messages.decode_hello(_read_frame(connection))
    address = f"{lab.topology.instance(name).private}:{RAFT_PORT}"
    return raft_messages.encode_hello(replace(hello, address=address))


def _read_frame(connection: socket.socket) -> bytes:
    connection.settimeout(WAIT_S)
    received = b""
    while len(received) < 4 or len(received) < 4 + int.from_bytes(received[:4], "big"):
        piece = connection.recv(1 << 16)
        assert piece, "it hung up"
        received += piece
    return received[4:]


def logged(lab: Lab, name: str, words: str) -> int:
    return lab.log(name).count(words)


def restart_on(lab: Lab, attach_disk: Callable[[str], None]) -> None:
    """Restart every load balancer on a different disk."""
    for lb in lab.topology.lbs:
        lab.stop(lb.name)
        attach_disk(lb.name)
        lab.start(lb.name)
    with lab.watch(0.1, local=True) as watch:
        wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)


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


def children(lab: Lab, name: str) -> list[str]:
    """Return the command lines of the running child processes of a gale-lb."""
    pid = lab.running(name)["lb"].pid
    files = (Path("/proc") / str(pid) / "task").glob("*/children")
    pids = [child for file in files for child in file.read_text().split()]
    return [(Path("/proc") / child / "cmdline").read_text().replace("\0", " ") for child in pids]


def wait_until_slots_have_learned(lab: Lab) -> None:
    """Wait until the slots that moved at the lab's start, or in the previous test, have stopped pinning connections.

    Until then, a failover can reset the newest connections in modes l2 and l3, as docs/CONCEPTS.md#slot-moves explains.
    e2e/dataplane/test_moved_slots.py tests failovers during that time.
    """
    time.sleep(duration(lab.options.learning_time) / 1_000 + 0.2)
