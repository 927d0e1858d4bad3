"""Judges the records of a day, with pure functions.

- No connection to a service of gale breaks. The local proxy loses no more connections than with keepalived.
- New requests go unanswered for at most a second longer than at the other site. Open connections may stall for
  twice that time, because TCP backs off. In KNOWN_OUTAGES, KNOWN_OUTAGE_S takes the place of the other site's outage.
- No client reaches the backup, because the primary never fails. A guest may while it is cut off with the backup.
- The clients outside a group that is cut off notice nothing, and the address stays. If the group has the holder, this
  applies from the repair on. A guest in the group is served again after the repair. It may wait until then, because a
  standby that hears no known neighbour takes no address. It loses no more connections than with the peers, apart from
  its connection to the primary if the backup has served it instead.
- Without an event, no request fails, the address stays, and the status has no problem.
- The status has a problem once an outage has lasted ten seconds, and says "NOT SERVING" only when clients notice.
- In a day with at least four long quiet stretches, gale-lb's memory, descriptors, flows and log stay level.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from e2e.comparison.requests import INTERVAL_S, Request, longest_pause_s, pauses
from e2e.day.records import (
    DEAD_PORT_S,
    GALE,
    GUEST,
    LOCAL,
    ON_BACKUP,
    PEERS,
    Partition,
    Period,
    Records,
    Resources,
    Status,
)
from gale.core.floating.announcements import YIELD_MS

MARGIN_S = 1.0
STATUS_LAG_S = 10.0  # With default checks, the status can be this far behind the clients.
REUNION_S = YIELD_MS / 1_000
"""A load balancer that was cut off has found the holder, and has yielded to it, within this time after a repair.

Until then, its own clients and a guest may wait, and the guest may reach the backup.
"""
LONG_STRETCH_S = 60.0
LOG_LINES_PER_MINUTE = 2
GROWTH = {"megabytes": 10, "descriptors": 10, "flows": 100}
KNOWN_OUTAGES = {("dead switch port of holder lb-0", "container"), ("dead switch port of holder lb-1", "VPN")}
"""These clients reach the new holder only over the dead link. The table marks them, and their connections must last."""
KNOWN_OUTAGE_S = DEAD_PORT_S + REUNION_S
"""They are judged as if the peers' outage had lasted until the repair, and until their machine had found the holder."""


class Cell(NamedTuple):
    """A Cell is what one kind of client has seen of one product during one period."""

    broken: int = 0  # open connections that were reset or hung; one that breaks again after reopening counts once
    outage_s: float = 0.0  # the longest pause of new requests
    failed: int = 0  # new requests without an answer
    stall_s: float = 0.0  # the longest pause of an open connection that survived
    on_backup: int = 0  # new requests that the backup has answered


def outages(requests: Iterable[Request]) -> Iterator[tuple[float, float]]:
    """Yield the start and the end of the pause that each new request begins."""
    return pauses(one for one in requests if not one.connection)


def measure(requests: Sequence[Request]) -> Cell:
    return Cell(
        len({one.connection for one in requests if one.connection and one.error}),
        longest_pause_s(one for one in requests if not one.connection),
        sum(bool(one.error) for one in requests if not one.connection),
        longest_pause_s(one for one in requests if one.connection and not one.error),
        sum(one.server == ON_BACKUP for one in requests),
    )


def requests_by_kind(records: Records, product: str, period: Period) -> dict[str, list[Request]]:
    found, start_s, end_s = defaultdict(list), period.start_s, period.end_s
    for request in records.requests:
        if start_s <= request.start_s < end_s and request.product == product:
            found[request.kind].append(request)
    return found


def cells(records: Records, period: Period) -> dict[str, tuple[Cell, Cell]]:
    """Return gale's cell and that of the peers for each kind of client that was active."""
    gale, peers = (requests_by_kind(records, product, period) for product in (GALE, PEERS))
    return {kind: (measure(gale[kind]), measure(peers[kind])) for kind in sorted({*gale, *peers})}


def compare(kind: str, gale: Cell, peers: Cell, *, is_quiet: bool = False) -> Iterator[str]:
    """Yield each way in which gale is worse than the peers, or than it promises."""
    # The peers lose every connection when the address moves, so a mere comparison would allow gale anything then.
    if gale.broken > (peers.broken if kind.startswith((LOCAL, GUEST)) and not is_quiet else 0):
        yield f"{gale.broken} connections broke, and {peers.broken} with the peers"
    if gale.on_backup and not kind.startswith(GUEST):
        yield f"{gale.on_backup} requests reached the backup, and {peers.on_backup} with the peers"
    if gale.outage_s > peers.outage_s + MARGIN_S:
        yield f"the outage lasted {gale.outage_s:.1f} s, and {peers.outage_s:.1f} s with the peers"
    elif gale.failed and (is_quiet or (not peers.failed and gale.failed * INTERVAL_S > MARGIN_S)):
        yield f"{gale.failed} new requests failed, and {peers.failed} with the peers"
    # TCP doubles its waiting time, so an open connection can stall for twice as long as the outage.
    elif gale.stall_s > 2 * (max(peers.stall_s, peers.outage_s) + MARGIN_S):
        yield f"an open connection stalled for {gale.stall_s:.1f} s, and {peers.stall_s:.1f} s with the peers"


def disagreements(statuses: Sequence[Status], requests: dict[str, list[Request]]) -> Iterator[str]:
    """Yield where the status has denied an outage, or has reported one that no client had."""
    calm_s = [status.at_s for status in statuses if not status.problems]
    for kind, own in requests.items():
        long = [(start_s, end_s) for start_s, end_s in outages(own) if end_s - start_s > STATUS_LAG_S]
        if any(start_s + STATUS_LAG_S < at_s < end_s - MARGIN_S for start_s, end_s in long for at_s in calm_s):
            yield f"{kind}: the status had no problem, although nothing had been served for {STATUS_LAG_S:.0f} s"
    failures = [request for own in requests.values() for request in own if request.error]
    for status in statuses:
        is_confirmed = (one.start_s - MARGIN_S < status.at_s < one.end_s + STATUS_LAG_S for one in failures)
        if status.impact == "not_served" and not any(is_confirmed):
            yield f"{status.machine} reported an outage while all clients were served: {status.problems[0]}"
            return


def unrest(records: Records, period: Period) -> Iterator[str]:
    """Yield what gale has done or reported in a period without an event."""
    if moves := sum(move.product == GALE and period.has(move.at_s) for move in records.moves):
        yield f"the address moved {moves} times"
    statuses = [status for status in records.statuses if period.has(status.at_s)]
    if not statuses:
        yield "no gale-lb answered for its status"
    if problems := [problem for status in statuses for problem in status.problems]:
        yield f"the status had a problem: {problems[0]}"


def noticed(records: Records, period: Period, partition: Partition) -> Iterator[str]:
    """Yield what gale's clients have noticed of a partition, although they could reach the holder and their servers."""
    repaired = period._replace(start_s=partition.end_s)
    calm = repaired if partition.was_holder else period
    if moves := sum(move.product == GALE and calm.has(move.at_s) for move in records.moves):
        yield f"the address moved {moves} times although its holder was serving"
    for kind, requests in requests_by_kind(records, GALE, period).items():
        if kind.startswith(GUEST):
            if any(one.server == ON_BACKUP and one.start_s > partition.end_s + REUNION_S for one in requests):
                yield f"{kind}: requests still reached the backup long after the repair"
            if any(end_s > max(start_s, partition.end_s) + REUNION_S for start_s, end_s in outages(requests)):
                yield f"{kind}: an outage lasted beyond the repair"
            continue
        judged = repaired if kind == "DNS" else calm  # The load balancer in the group is also a DNS server.
        if errors := [one.error for one in requests if one.error and judged.has(one.start_s)]:
            yield f"{kind}: {len(errors)} requests failed outside the group, the first with: {errors[0]}"


def judge_period(records: Records, period: Period) -> Iterator[str]:
    for kind, (gale, peers) in cells(records, period).items():
        if (period.title.partition(". ")[2], kind) in KNOWN_OUTAGES:
            peers = peers._replace(outage_s=KNOWN_OUTAGE_S, failed=gale.failed)
        elif kind.startswith(GUEST):  # `noticed` limits its outage, and its time with the backup.
            # The peers move it to the backup about when the link is repaired, so they sometimes keep its connection.
            gale, peers = Cell(gale.broken), peers._replace(broken=max(peers.broken, min(gale.on_backup, 1)))
        yield from (f"{kind}: {text}" for text in compare(kind, gale, peers, is_quiet=period.is_quiet))
    statuses = [status for status in records.statuses if period.has(status.at_s)]
    for partition in (one for one in records.partitions if period.has(one.start_s)):
        yield from noticed(records, period, partition)
        # The load balancer in the group is right to say that it cannot serve.
        cut_off = Period("", partition.start_s, partition.end_s + STATUS_LAG_S)
        statuses = [one for one in statuses if one.machine != partition.machine or not cut_off.has(one.at_s)]
    yield from disagreements(statuses, requests_by_kind(records, GALE, period))
    if period.is_quiet:
        yield from unrest(records, period)


def levels(records: Records) -> dict[Period, dict[str, float]]:
    """Return the resources at the end of each long quiet period, each from the load balancer that has used more."""
    found = {}
    for period in records.periods:
        machines = defaultdict[str, list[Resources]](list)
        for sample in records.resources:
            if period.has(sample.at_s):
                machines[sample.machine].append(sample)
        if period.is_quiet and machines and period.end_s - period.start_s >= LONG_STRETCH_S:
            series = machines.values()
            ends = [own[-3:] for own in series]  # The number of UDP flows rises until the first ones time out.
            found[period] = {name: max(median(getattr(one, name) for one in own) for own in ends) for name in GROWTH}
            found[period]["log lines"] = max(own[-1].log_lines - own[0].log_lines for own in series)
    return found


def growth(measured: dict[Period, dict[str, float]]) -> Iterator[str]:
    """Compare the end of the day, when the daemons are oldest, with its first half."""
    rows = list(measured.values())
    for name, allowed in GROWTH.items() if len(rows) >= 4 else ():
        if rows[-1][name] > (early := max(row[name] for row in rows[: len(rows) // 2])) + allowed:
            yield f"gale-lb grew from {early:.0f} to {rows[-1][name]:.0f} {name}"
    for period, row in measured.items():
        if row["log lines"] > LOG_LINES_PER_MINUTE * (period.end_s - period.start_s) / 60:
            yield f"{period.title}: gale-lb logged {row['log lines']} lines"


def between_periods(records: Records) -> Iterator[str]:
    """Yield what went wrong with gale between two periods, as while the peers' address was moved to gale's holder."""
    failures = [one for one in records.requests if (one.error or one.server == ON_BACKUP) and one.product == GALE]
    for before, after in pairwise(records.periods):
        gap = Period(f"after {before.title}", before.end_s, after.start_s)
        if kinds := sorted({request.kind for request in failures if gap.has(request.start_s)}):
            yield f"{gap.title}: requests failed for {', '.join(kinds)}"


def judge(records: Records) -> list[str]:
    """Return everything that was wrong."""
    wrong = [f"{period.title}: {text}" for period in records.periods for text in judge_period(records, period)]
    return [*wrong, *between_periods(records), *growth(levels(records)), *records.errors]
