"""Writes to Patroni on the two machines of a pair, while one of them loses power and returns.

gale has the services of docs/HEALTH-CHECKS.md. HAProxy with keepalived goes through the same schedule, with the same
check timing. The machine of the primary or of the replica loses power, once as the active load balancer and once as the
standby. A second database is then started on the survivor and made the primary, and the partner returns.

Clients write ten times a second, through the load balancer and directly. The pause of the direct ones is Patroni's part
of an outage. The pauses are recorded, and are not judged. Each power cut is tried once, so differences of up to two
seconds are chance. To see them, run `sudo scripts/release-check pair-patroni`, and then
`.venv/bin/python -m e2e.pair.pauses`. docs/PAIR.md has the conclusion.
"""

import random
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import takewhile

import pytest

from e2e.comparison.clients import Clients
from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import FIRST, SECOND
from e2e.comparison.peers import Peers
from e2e.comparison.product import Product
from e2e.comparison.requests import Request
from e2e.pair import pauses
from e2e.pair.patroni import Patroni
from e2e.pair.reports import assert_events, await_no_impact
from e2e.pair.site import ADDRESS, INTERFACE
from e2e.pair.writers import SqlSession, Writers, ask
from e2e.parity.backends import DATABASE_PORT
from gale_lab import netns
from tests.support.databases import POSTGRESQL, recipe
from tests.support.listed_nodes import mismatch
from tests.support.waiting import until

THIRD = "10.77.2.60"
"""The survivor gets this address for a further instance, because a planned switchover needs two that run."""
REPLICAS = (ADDRESS, 5433)
WHO = "select host(inet_server_addr())"
INTERVAL_S, FALL, RISE = 2, 3, 2  # These are HAProxy's defaults.
STEADY_S = 4.0
"""Clients have followed a primary once all their writes have reached it for this long."""
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        not (POSTGRESQL and all(map(shutil.which, ("curl", "etcd", "haproxy", "keepalived", "patroni")))),
        reason="apt-get install curl etcd-server haproxy keepalived patroni postgresql python3-etcd",
    ),
]


def gale_services(servers: Sequence[str]) -> str:
    return recipe("patroni", servers).replace("8008", f'8008, interval = "{INTERVAL_S}s", fall = {FALL}, rise = {RISE}')


def haproxy_services(servers: Sequence[str]) -> str:
    text = ""
    for role, port in (("primary", DATABASE_PORT), ("replica", REPLICAS[1])):
        text += f"listen {role}\nbind {ADDRESS}:{port}\ntimeout connect 4s\noption httpchk GET /{role}\n"
        text += f"default-server inter {INTERVAL_S}s fall {FALL} rise {RISE} on-marked-down shutdown-sessions\n"
        text += "".join(f"server {server} {server}:{DATABASE_PORT} check port 8008\n" for server in servers)
    return text


def is_committed_by(primary: str, write: Request) -> bool:
    return not write.error and write.server == primary


class Observer:
    """An Observer measures the pause of each event, and requires that all writes between events reach the primary."""

    def __init__(self, pair: Product, servers: Sequence[str]) -> None:
        self._lab = pair.lab
        self.writers = Writers(pair, servers)
        self.pauses: list[pauses.Pause] = []
        self._required: list[tuple[str, Clients, float, float]] = []
        self._primary, self._followed_at = "", 0.0

    def follow(self, primary: str) -> None:
        called_at, direct = time.time(), self.writers.direct.requests

        def missing() -> str | None:
            for writes in (self.writers.new.requests, self.writers.lasting.requests):
                latest = list(takewhile(partial(is_committed_by, primary), reversed(writes)))
                if not latest or latest[0].end_s - max(latest[-1].end_s, called_at) < STEADY_S:
                    return f"writes do not reach {primary}: {writes[-5:]}; direct ones: {direct[-5:]}"
            return None

        until(missing, within_s=15, pause_s=0.2)
        self._primary, self._followed_at = primary, time.time()

    def await_readers(self, *replicas: str) -> None:
        until(lambda: mismatch({ask(self._lab, REPLICAS, WHO) for _ in range(15)}, set(replicas)), 15, pause_s=1)

    @contextmanager
    def event(self, name: str, primary: str, unharmed: Sequence[Clients] = ()) -> Iterator[None]:
        """Let the block cause an event, after which `primary` takes the writes. Those of `unharmed` must not fail."""
        writers = self.writers
        for clients in (writers.new, writers.lasting):
            self._required.append((self._primary, clients, self._followed_at, time.time()))
        quiet_until = time.time()
        # Let the writes so far finish, and begin at a random point between two checks.
        time.sleep(1 + random.SystemRandom().uniform(0, INTERVAL_S))
        start = time.time()
        yield
        self.follow(primary)
        end = self._followed_at
        self._required += [(primary, clients, quiet_until, end) for clients in unharmed]
        self.pauses.append(pauses.Pause(name, *writers.longest_pauses_s(start, end)))

    def harmed_writes(self) -> list[Request]:
        """Return the writes that had to reach the primary and did not. Call this once all of them have ended."""
        return [
            write
            for primary, clients, start, end in self._required
            for write in clients.requests
            if start <= write.start_s < end and not is_committed_by(primary, write)
        ]


def expected_events(lost: str, kept: str, *, is_promoted: bool) -> list[list[str]]:
    """Return patterns for what happens to each instance while the survivor is alone."""
    promotion = [f"member {kept}: routing: .* postgres says up"] if is_promoted else []
    return [
        [f"node {lost}: failed"],
        [*promotion, f"member {kept}: failed: .*/primary: .*503"],
        [f"member {THIRD}: routing: .* {service} says up" for service in ("postgres-read", "postgres")],
    ]


@pytest.mark.parametrize(("database", "role"), pauses.POWER_CUTS)
@pytest.mark.parametrize("pair", [Gale, Peers], indirect=True)
def test_clients_write_through_a_power_cut(pair: Product, database: str, role: str) -> None:
    """`database` and `role` describe the machine that loses power."""
    is_gale = isinstance(pair, Gale)
    victim, survivor = (FIRST, SECOND) if role == "holder" else (SECOND, FIRST)
    primary, replica = (victim, survivor) if database == "primary" else (survivor, victim)
    lost, kept, _ = servers = pair.ip(victim), pair.ip(survivor), THIRD
    pair.hosts[survivor].shell(f"ip address add {THIRD}/24 dev {INTERFACE}")
    observer = Observer(pair, servers)
    everybody = observer.writers.new, observer.writers.lasting
    unharmed_by_cut: Sequence[Clients] = ()
    if (database, role) == ("replica", "standby"):
        unharmed_by_cut = everybody
    elif database == "replica" and is_gale:
        unharmed_by_cut = [observer.writers.lasting]
    stories = expected_events(lost, kept, is_promoted=database == "primary")

    with ExitStack() as databases, ExitStack() as stack:
        patroni = Patroni(pair, databases)
        patroni.start(primary, pair.ip(primary))
        patroni.await_answer(pair.ip(primary), "create table if not exists writes ()", "")
        patroni.start(replica, pair.ip(replica))
        pair.set_up((gale_services if is_gale else haproxy_services)(servers))
        patroni.await_replica(pair.ip(replica))
        observer.await_readers(pair.ip(replica))
        pair.await_redundancy()
        stack.enter_context(observer.writers.running())
        observer.follow(pair.ip(primary))

        with observer.event(pauses.POWER_CUTS[database, role], kept, unharmed_by_cut):
            assert pair.holder() == FIRST
            pair.power_off(victim)
        stack.enter_context(pair.address_stays_on(survivor))

        patroni.start(survivor, THIRD)
        patroni.await_replica(THIRD)
        observer.await_readers(THIRD)
        with observer.event(pauses.SWITCHOVER, THIRD):
            patroni.switch_over(kept, THIRD)
        observer.await_readers(kept)
        if is_gale:
            await_no_impact(pair.hosts[survivor], quorum=False)
            assert_events(pair.hosts[survivor], *stories)

        with closing(netns.inside(pair.lab.topology.client.namespace, partial(SqlSession, REPLICAS, WHO))) as reader:
            with observer.event(pauses.RETURN, THIRD, everybody):
                pair.power_on(victim)
                patroni.start(victim, lost)
                pair.await_redundancy()
                observer.await_readers(kept, lost)
            assert reader.ask() == kept
        if is_gale:
            for host in (pair.hosts[survivor], pair.hosts[victim]):
                await_no_impact(host, quorum=True)
                assert_events(host, *([*story, "quorum: present", f"node {lost}: routing"] for story in stories))
    pauses.save(pair.name, f"{database}-{role}", observer.pauses)
    assert not (harmed := observer.harmed_writes()), "\n".join(map(repr, harmed))
