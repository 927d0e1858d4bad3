"""Takes the site with BGP through the steps of a day.

At this site (site.py), three load balancers announce the same IPv4 and IPv6 address to a Linux router, which has BFD
and multipath. They receive in native XDP, and serve l4, l2 and l3 to servers that run gale-node. The events are the
pair's, as far as they apply, and others that concern routes and slots (events.py). rules.py judges what the clients,
the router and the status saw. build/day-bird/ or build/day-frr/ has the records and logs.

    python -m e2e.day --bgp bird                                  # the whole day, in about 20 minutes
    python -m e2e.day --bgp frr --events rehash agent_stop=20     # some events, with FRR on the load balancers
    python -m e2e.day --bgp bird --upgrade-from 0.8.0 --events upgrade

The site does not cover UDP, servers without the agent, a second router, real network cards, or systemd. Its load
balancers also never use the verifier at the same moment (one_verifier.py).
"""

import gc
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from e2e.comparison.clients import HUNG_AFTER_S, Connection, side_by_side
from e2e.day.bgp.clients import BUSY, IDLE
from e2e.day.bgp.events import EVENTS, SETTLES_S
from e2e.day.bgp.records import RoutedRecords
from e2e.day.bgp.side import RoutedSide
from e2e.day.events import QUIET
from e2e.day.records import Period
from e2e.day.run import CALM_WITHIN_S, unpacked, wait_for
from e2e.day.schedule import Step


def run(daemon: str, steps: Sequence[Step], version: str, records: RoutedRecords, folder: Path) -> Iterator[Period]:
    """Yield each period when it is over. The periods have no gaps, so that every request and route is judged."""
    with unpacked(version) as release, RoutedSide(daemon, records, folder) as side:
        side.set_up(release)
        _await_calm(side)
        start_s = time.time()
        side.start_traffic()
        for number, step in enumerate(steps, 1):
            side.seconds, title = step.seconds, f"{number}. {step.event}, unfinished"
            try:
                time.sleep(1)  # A request that the event interrupts must have begun in its period.
                title = f"{number}. {EVENTS[step.event](side)}"
                _recover(side)
            finally:
                records.events[title], records.routes = step.event, side.routing.changes()
                records.periods.append(Period(title, start_s, start_s := time.time(), step.event in QUIET))
            gc.freeze()  # Otherwise, the collector would stall the clients for longer with every record.
            yield records.periods[-1]


def _recover(side: RoutedSide) -> None:
    """Wait for the end of an event's effects. Then wake the idle connections, and open new ones for the next event.

    Half of the busy connections are replaced too, so that every source and server has some, and the others grow old.
    """
    time.sleep(SETTLES_S)
    side.gale.await_ready()
    side.await_routes(*side.gale.hosts)
    _await_calm(side)
    traffic, since_s = side.traffic, time.time()
    side.expect("answers to all busy clients", lambda: traffic.are_served_since(since_s), HUNG_AFTER_S + 5)
    side_by_side(Connection.renew, [*traffic.having(IDLE), *traffic.having(BUSY)[::2]])


def _await_calm(side: RoutedSide) -> None:
    """Wait until no gale-lb reports a problem."""
    since_s = time.time()

    def problems() -> list[str]:
        latest = {status.machine: status.problems for status in side.records.statuses[-10:] if status.at_s > since_s}
        return [text for name in side.gale.hosts for text in latest.get(name, [f"{name} does not answer"])]

    wait_for(lambda: not problems(), CALM_WITHIN_S)
    if left := problems():
        side.report(f"the status still had a problem after {CALM_WITHIN_S:.0f} s: {left[0]}")
