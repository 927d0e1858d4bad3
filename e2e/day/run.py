"""Takes both products through the steps of a day.

The day checks that gale's defences against rare faults do no harm in ordinary use. The same site (site.py) is built
twice: with a pair of gale load balancers, and with HAProxy, nginx and keepalived. All keep their default timers. Both
sites go through the same events at the same time (events.py), and rules.py judges what their clients saw. build/day/
has the records and logs. To play only some events, run `python -m e2e.day --events reboot night=60 wake`.

A snapshot stops a machine's programs and drops its packets, but its clock goes on, so a paused standby's keepalived may
take the address when it resumes. The pair does not cover systemd. IPv6, XDP and the modes l2 and l3 are left to the
second site, which has BGP (bgp/run.py).
"""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from e2e.comparison.clients import HUNG_AFTER_S
from e2e.day.events import EVENTS, QUIET, Scene
from e2e.day.records import GALE, GUEST, LOCAL, PEERS, Period, Records
from e2e.day.schedule import Step
from e2e.day.sides import Side
from e2e.day.site import BALANCERS
from tests.support import released
from tests.support.waiting import until

NEVER_SERVED = {"0.7.0": ("DNS", "VPN")}
"""These releases cannot serve these kinds of client, which therefore start after the upgrade."""
RECOVERS_WITHIN_S = HUNG_AFTER_S + 5
CALM_WITHIN_S = 20.0


def run(steps: Sequence[Step], version: str, records: Records, folder: Path) -> Iterator[Period]:
    """Yield each period when it is over. gale begins with the release `version`, or else with the present code."""
    with unpacked(version) as release, Side(GALE, records, folder) as gale, Side(PEERS, records, folder) as peers:
        scene = Scene(gale, peers, records)
        recovery = Recovery(scene, records)
        scene.on_both(lambda side: side.set_up(release))
        recovery.await_calm()
        scene.on_both(lambda side: side.start_clients(NEVER_SERVED.get(version, ())))
        recovery.await_clients("the start")
        for number, step in enumerate(steps, 1):
            if step.event not in QUIET and gale.holder != peers.holder:
                recovery.align_holders()
            start_s = time.time()
            scene.holder, scene.seconds, title = gale.holder, step.seconds, f"{number}. {step.event}, unfinished"
            try:
                time.sleep(1)  # A request that the event interrupts must have begun in its period.
                title = f"{number}. {EVENTS[step.event](scene)}"
                scene.on_both(lambda side: side.product.await_ready())
                recovery.await_calm()
                recovery.await_clients(title)
                scene.on_both(lambda side: side.stop_clients(GUEST))
            finally:
                records.periods.append(Period(title, start_s, time.time(), step.event in QUIET))
            yield records.periods[-1]


@contextmanager
def unpacked(version: str) -> Iterator[Path | None]:
    """Yield a temporary folder with the code of a release, or None without a version."""
    with TemporaryDirectory() as code:
        if release := Path(code, version) if version else None:
            release.mkdir()
            released.unpack(release, version)
        yield release


class Recovery:
    """Recovery waits for the end of an event's effects. The day goes on even if they do not end."""

    def __init__(self, scene: Scene, records: Records) -> None:
        self._scene, self._records = scene, records
        self._given_up: set[str] = set()
        self._lasting: set[str] = set()
        self._recovered_s = float("inf")

    def await_calm(self) -> None:
        """Wait until neither gale-lb reports a problem, except for those that have outlasted the previous wait."""
        since_s = time.time()

        def problems() -> set[str]:
            latest = {status.machine: status for status in self._records.statuses[-10:] if status.at_s > since_s}
            reported = {re.sub(r"\d+", "", text) for status in latest.values() for text in status.problems}
            return reported | (set(BALANCERS) - latest.keys())

        wait_for(lambda: problems() <= self._lasting, CALM_WITHIN_S)
        self._lasting = problems()

    def await_clients(self, title: str) -> None:
        """Wait until all busy clients are served. Unserved clients of the peers are an error too."""
        since_s = time.time()

        def unserved() -> set[str]:
            return {
                f"{kind} with {side.name}"
                for side in (self._scene.gale, self._scene.peers)
                for kind, clients in side.clients.items()
                if clients.unserved_since(since_s)
            }

        wait_for(lambda: unserved() <= self._given_up, 2)
        self._abandon_lost_connections(since_s)
        wait_for(lambda: unserved() <= self._given_up, RECOVERS_WITHIN_S)
        for name in sorted(unserved() - self._given_up):
            self._records.errors.append(f"{title}: {name} was still not served after {RECOVERS_WITHIN_S} s")
            self._given_up.add(name)
        self._recovered_s = time.time()

    def _abandon_lost_connections(self, since_s: float) -> None:
        """Stop waiting for connections that end in a program on a former holder."""
        moves = [move for move in self._records.moves if move.at_s > self._recovered_s]
        for side in (self._scene.gale, self._scene.peers):
            if any(move.product == side.name for move in moves):
                for kind, clients in side.clients.items():
                    if side.name == PEERS or kind == LOCAL:
                        clients.abandon_connections(since_s)

    def align_holders(self) -> None:
        """Move the peers' address to the machine that has gale's, so that an event hits the same programs at both."""
        peers, former = self._scene.peers, self._scene.peers.holder
        peers.product.hand_over(former)
        peers.product.start(former)
        until(lambda: "a move of the peers' address" if peers.holder == former else None, 5, 0.1)
        peers.product.await_ready()
        self.await_clients("between two events")


def wait_for(is_done: Callable[[], bool], within_s: float) -> None:
    end_s = time.monotonic() + within_s
    while not is_done() and time.monotonic() < end_s:
        time.sleep(0.1)
