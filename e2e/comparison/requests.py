"""Defines the record of a request, and what a pause is. Every comparison measures its pauses here.

A pause begins when a client sends a request. It ends when that client gets an answer to this request or to a later one,
or else when it gives up. Each open connection is a client, and all requests on new connections together are one more.
So a slow new connection is no pause while later ones are answered, but a slow open connection is.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from statistics import median
from typing import NamedTuple

INTERVAL_S = 0.2
"""Clients send their requests this far apart, unless a comparison chooses another pace."""
GIVEN_UP_AFTER_S = 1.0
"""A client has given up if it sends no further request within this time after a failure."""


class Request(NamedTuple):
    """A Request was sent on the open `connection` with this name, or else on a new connection or as a datagram.

    The times are seconds since 1970, so that they can be found in the logs. `server` has answered it, or had answered
    the earlier ones on its connection. It is empty if the client cannot tell.
    """

    product: str
    kind: str
    connection: str
    start_s: float
    end_s: float
    error: str = ""
    server: str = ""


def longest_pause_s(requests: Iterable[Request]) -> float:
    """Return the longest pause of any client in these requests, which must all be of one kind and one product."""
    by_connection = defaultdict[str, list[Request]](list)
    for request in requests:
        by_connection[request.connection].append(request)
    new = by_connection.pop("", [])
    stalls = (end_s - start_s for own in by_connection.values() for start_s, end_s in pauses(own))
    return max([*stalls, *_lengths_while_trying(new)], default=0.0)


def pauses(requests: Iterable[Request]) -> Iterator[tuple[float, float]]:
    """Yield the start and the end of the pause that each request of one client begins."""
    served_s = next_start_s = float("inf")
    for request in sorted(requests, key=lambda one: -one.start_s):
        was_last = next_start_s > request.end_s + GIVEN_UP_AFTER_S
        if was_last or not request.error:
            served_s = min(served_s, request.end_s)
        next_start_s = request.start_s
        yield request.start_s, served_s


def _lengths_while_trying(requests: Sequence[Request]) -> Iterator[float]:
    """Count only the time in which new requests kept coming, because a busy machine can stall the client itself."""
    starts = sorted(one.start_s for one in requests)
    gaps = [later - earlier for earlier, later in pairwise(starts)]
    limit_s = 1.5 * max(INTERVAL_S, median(gaps or [0]))
    tried = list(accumulate((min(gap, limit_s) for gap in gaps), initial=0.0))

    def tried_until(at_s: float) -> float:
        latest = bisect_right(starts, at_s) - 1
        return tried[latest] + min(at_s - starts[latest], limit_s)

    return (tried_until(end_s) - tried_until(start_s) for start_s, end_s in pauses(requests))
