"""Judges the records of the site with BGP, with pure functions.

No other product runs beside gale here, so the limits are absolute. Their reasons are given with the constants below.

- No connection breaks, in any mode and however long it was idle. The exception is a connection to a server that an
  event has frozen or cut off, because gale resets the connections of a dead server unless `on_failure` is "keep".
- Clients pause no longer than LIMITS says for the event, or else than PLANNED.
- No new request fails, except after a fault, and then for no longer than clients may pause.
- A load balancer loses its routes only while an event keeps it from serving, and then only once. They return within
  RETURNS_WITHIN_S of its being ready.
- A stopping agent and `node drain --wait` end after the server's last connection, and within DRAIN_ENDS_WITHIN_S of it.
- The status has a problem once clients have had no answer for ten seconds, even if only some of them wait. It says
  "NOT SERVING" only when clients notice, and has no problem after an event or without one.
- gale-lb logs next to nothing in a long quiet stretch, as at the pair.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from e2e.comparison.requests import Request, longest_pause_s
from e2e.day import rules
from e2e.day.bgp.records import RouteChange, RoutedRecords
from e2e.day.records import GALE, Period
from e2e.day.rules import MARGIN_S, STATUS_LAG_S

RETURNS_WITHIN_S = 30.0  # gale gives a source to a machine that has worked for ten seconds, and BGP needs some seconds.
DRAIN_ENDS_WITHIN_S = 10.0  # Agents and load balancers report every second or two, and the agent undoes its changes.


class Limits(NamedTuple):
    """Limits are the longest pauses that a client may see, in l4 and with direct server return.

    TCP sends a lost segment again after 0.2, 0.4, 0.8, 1.7, 3.3, 6.6, 13 and 27 seconds, so an outage looks as long as
    the next of these times. Most limits are therefore a little above one of them.
    """

    l4_s: float
    direct_s: float


PLANNED = Limits(0.5, 0.5)
"""While every machine works, a packet may be lost once or twice as routes or sources move, but no more."""
DEATH = Limits(3.5, 2.0)
"""BFD removes the route within a second. In l4, the source must move too, which takes up to two with an election."""
LOST_SERVER = Limits(7.0, 7.0)
"""New requests go to a silent server for the five seconds of checks_timeout, and until the next of its three checks."""
LIMITS = {
    "death": DEATH,
    "follower_death": DEATH,
    "leader_snapshot": DEATH,
    "server_snapshot": LOST_SERVER,
    "follower_group": LOST_SERVER,
    # Only gale can notice this. It withdraws when its lease has been gone for two seconds, in case it returns.
    "dead_switch_port": Limits(4.0, 4.0),
    # BFD removes the route. For the source, the manual promises 15 seconds after a link has fallen silent.
    "silent_uplink": Limits(15.0, DEATH.direct_s),
    # The clients share the processors with the neighbour, so they get the pair's margin.
    "busy_neighbour": Limits(MARGIN_S, MARGIN_S),
    # Nobody can be served for about 20 seconds, including the start of the daemons.
    "no_routing": Limits(29.0, 29.0),
}


def limits(event: str) -> Limits:
    return DEATH if event.endswith("_with_death") else LIMITS.get(event, PLANNED)


def withdrawals(records: RoutedRecords, period: Period) -> list[RouteChange]:
    return [change for change in records.routes if not change.is_added and period.has(change.at_s)]


def harm(kind: str, requests: Sequence[Request], allowed: Limits, absent: tuple[str, ...]) -> Iterator[str]:
    """Yield what one kind of client has suffered beyond the rules. Connections to an `absent` server are exempt."""
    limit_s = allowed.l4_s if kind.startswith("l4") else allowed.direct_s
    others = [one for one in requests if not (one.connection and one.server in absent)]
    if broken := [one for one in others if one.connection and one.error]:
        first = broken[0]
        yield f"{len(broken)} connections broke, the first being {first.connection} to {first.server}: {first.error}"
    if (longest_s := longest_pause_s(others)) > limit_s:
        yield f"clients paused for {longest_s:.2f} s, and the limit is {limit_s} s"
    if failed := sorted((one for one in requests if one.error and not one.connection), key=lambda one: one.start_s):
        lasted_s = failed[-1].start_s - failed[0].start_s
        if limit_s <= MARGIN_S or lasted_s > limit_s:
            yield f"{len(failed)} new requests failed within {lasted_s:.1f} s, the first with: {failed[0].error}"


def unsteady_routes(records: RoutedRecords, period: Period) -> Iterator[str]:
    lost = withdrawals(records, period)
    for (machine, version), times in Counter((change.machine, change.version) for change in lost).items():
        own = [change for change in lost if (change.machine, change.version) == (machine, version)]
        if needless := [one for one in own if not any(absence.has(machine, one.at_s) for absence in records.absences)]:
            what, after_s = "session" if needless[0].lost_session else "route", needless[0].at_s - period.start_s
            yield f"{machine} lost its IPv{version} {what} after {after_s:.1f} s, although it could forward"
        elif times > 1:
            yield f"{machine} lost its IPv{version} route {times} times"


def wrong_drains(records: RoutedRecords, period: Period) -> Iterator[str]:
    for drain in (drain for drain in records.drains if period.has(drain.left_s)):
        if drain.end_s < drain.left_s:
            yield f"{drain.program} ended {drain.left_s - drain.end_s:.1f} s before the server's connections"
        elif drain.end_s > drain.left_s + DRAIN_ENDS_WITHIN_S:
            yield f"{drain.program} still waited {drain.end_s - drain.left_s:.0f} s after the last connection"


def wrong_statuses(records: RoutedRecords, period: Period, requests: dict[str, list[Request]]) -> Iterator[str]:
    statuses = [status for status in records.statuses if period.has(status.at_s)]
    # A load balancer that is absent is right to say that it cannot serve.
    believed = [
        status
        for status in statuses
        if not status.problems or not any(absence.has(status.machine, status.at_s) for absence in records.absences)
    ]
    if found := next(rules.disagreements(believed, requests), None):
        yield found
        return
    # A stalled connection shows only that there was no service at its last retransmission, halfway through its wait.
    calm_s = [status.at_s for status in statuses if not status.problems]
    for kind, own in requests.items():
        stalls = [(one.start_s + STATUS_LAG_S, (one.start_s + one.end_s) / 2) for one in own if one.connection]
        if any(start_s < at_s < end_s for start_s, end_s in stalls if start_s < end_s for at_s in calm_s):
            yield f"{kind}: the status had no problem, although a connection had waited for {STATUS_LAG_S:.0f} s"


def judge_period(records: RoutedRecords, period: Period) -> Iterator[str]:
    allowed = limits(records.events[period.title])
    absent = tuple(absence.machine for absence in records.absences if period.has(absence.start_s))
    requests = rules.requests_by_kind(records, GALE, period)
    for kind, own in sorted(requests.items()):
        yield from (f"{kind}: {text}" for text in harm(kind, own, allowed, absent))
    yield from unsteady_routes(records, period)
    yield from wrong_drains(records, period)
    yield from wrong_statuses(records, period, requests)
    if period.is_quiet:
        yield from rules.unrest(records, period)


def judge(records: RoutedRecords) -> list[str]:
    """Return everything that was wrong."""
    wrong = [f"{period.title}: {text}" for period in records.periods for text in judge_period(records, period)]
    return [*wrong, *rules.growth(rules.levels(records)), *records.errors]
