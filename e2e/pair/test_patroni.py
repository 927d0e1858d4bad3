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
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import takewhile
from pathlib import Path

import pytest

from e2e.pair import pauses
from e2e.pair.pairs import ADDRESS, GalePair, HaproxyPair, Pair
from e2e.pair.patroni import Patroni
from e2e.pair.writers import PORT, Session, Write, Writers, ask
from e2e.parity.pair import FIRST, INTERFACE, SECOND
from gale_lab.cluster import Lab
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
    text = (
        "global\nmaxconn 500\ndefaults\nmode tcp\ntimeout connect 4s\ntimeout client 30m\ntimeout server 30m\n"
        f"default-server inter {INTERVAL_S}s fall {FALL} rise {RISE} on-marked-down shutdown-sessions\n"
    )
    for role, port in (("primary", PORT), ("replica", REPLICAS[1])):
        text += f"listen {role}\nbind {ADDRESS}:{port} transparent\noption httpchk GET /{role}\n"
        text += "".join(f"server {server} {server}:{PORT} check port 8008\n" for server in servers)
    return text


def not_committed_by(primary: str, writes: Iterable[Write], start: float, end: float) -> list[Write]:
    return [write for write in writes if start <= write.began < end and write.result != primary]


class Clients:
    """Clients measures the pause of each event, and requires that all writes between the events reach the primary."""

    def __init__(self, lab: Lab, servers: Sequence[str]) -> None:
        self._lab = lab
        self.writers = Writers(lab, ADDRESS, servers)
        self.pauses: list[pauses.Pause] = []
        self._required: list[tuple[str, list[Write], float, float]] = []
        self._primary, self._followed_at = "", 0.0

    def follow(self, primary: str) -> None:
        called_at = time.time()

        def missing() -> str | None:
            for writes in (self.writers.new, self.writers.lasting):
                latest = list(takewhile(lambda write: write.result == primary, reversed(writes)))
                if not latest or latest[0].ended - max(latest[-1].ended, called_at) < STEADY_S:
                    return f"writes do not reach {primary}: {writes[-5:]}; direct ones: {self.writers.direct[-5:]}"
            return None

        until(missing, within_s=15, pause_s=0.2)
        self._primary, self._followed_at = primary, time.time()

    def await_readers(self, *replicas: str) -> None:
        until(lambda: mismatch({ask(self._lab, REPLICAS, WHO) for _ in range(15)}, set(replicas)), 15, pause_s=1)

    @contextmanager
    def event(self, name: str, primary: str, unharmed: Sequence[list[Write]] = ()) -> Iterator[None]:
        """Let the block cause an event, after which `primary` takes the writes. Those of `unharmed` must not fail."""
        writers = self.writers
        for writes in (writers.new, writers.lasting):
            self._required.append((self._primary, writes, self._followed_at, time.time()))
        quiet_until = time.time()
        # Let the writes so far finish, and begin at a random point between two checks.
        time.sleep(1 + random.SystemRandom().uniform(0, INTERVAL_S))
        start = time.time()
        yield
        self.follow(primary)
        end = self._followed_at
        self._required += [(primary, writes, quiet_until, end) for writes in unharmed]
        total_s = max(writers.longest_pause(writes, start, end) for writes in (writers.new, writers.lasting))
        self.pauses.append(pauses.Pause(name, total_s, writers.longest_pause(writers.direct, start, end)))

    def harmed_writes(self) -> list[Write]:
        """Return the writes that had to reach the primary and did not. Call this once all of them have ended."""
        return sorted(write for required in self._required for write in not_committed_by(*required))


def expected_events(lost: str, kept: str, *, is_promoted: bool) -> list[list[str]]:
    """Return patterns for what happens to each instance while the survivor is alone."""
    promotion = [f"member {kept}: routing: .* postgres says up"] if is_promoted else []
    return [
        [f"node {lost}: failed"],
        [*promotion, f"member {kept}: failed: .*/primary: .*503"],
        [f"member {THIRD}: routing: .* {service} says up" for service in ("postgres-read", "postgres")],
    ]


@pytest.mark.parametrize(("database", "role"), pauses.POWER_CUTS)
@pytest.mark.parametrize("product", pauses.PRODUCTS)
def test_clients_write_through_a_power_cut(lab: Lab, tmp_path: Path, product: str, database: str, role: str) -> None:
    """`database` and `role` describe the machine that loses power."""
    pair: Pair = (GalePair if product == "gale" else HaproxyPair)(lab, tmp_path)
    victim, survivor = (FIRST, SECOND) if role == "holder" else (SECOND, FIRST)
    primary, replica = (victim, survivor) if database == "primary" else (survivor, victim)
    lost, kept, _ = servers = pair.ip(victim), pair.ip(survivor), THIRD
    pair.run(survivor, f"ip address add {THIRD}/24 dev {INTERFACE}")
    clients = Clients(lab, servers)
    everybody = clients.writers.new, clients.writers.lasting
    unharmed_by_cut: Sequence[list[Write]] = ()
    if (database, role) == ("replica", "standby"):
        unharmed_by_cut = everybody
    elif (database, product) == ("replica", "gale"):
        unharmed_by_cut = [clients.writers.lasting]
    stories = expected_events(lost, kept, is_promoted=database == "primary")

    with closing(pair), ExitStack() as databases, ExitStack() as stack:
        patroni = Patroni(pair, databases)
        patroni.start(primary, pair.ip(primary))
        patroni.await_answer(pair.ip(primary), "create table if not exists writes ()", "")
        patroni.start(replica, pair.ip(replica))
        pair.set_up((gale_services if product == "gale" else haproxy_services)(servers))
        patroni.await_replica(pair.ip(replica))
        clients.await_readers(pair.ip(replica))
        pair.await_redundancy()
        stack.enter_context(clients.writers.running())
        clients.follow(pair.ip(primary))

        with clients.event(pauses.POWER_CUTS[database, role], kept, unharmed_by_cut):
            assert pair.holder() == FIRST
            pair.power_off(victim)
        stack.enter_context(pair.address_stays_on(survivor))

        patroni.start(survivor, THIRD)
        patroni.await_replica(THIRD)
        clients.await_readers(THIRD)
        with clients.event(pauses.SWITCHOVER, THIRD):
            patroni.switch_over(kept, THIRD)
        clients.await_readers(kept)
        if isinstance(pair, GalePair):
            pair.await_no_impact(survivor, quorum=False)
            pair.assert_events(survivor, *stories)

        with Session(lab, REPLICAS) as reader:
            with clients.event(pauses.RETURN, THIRD, everybody):
                pair.power_on(victim)
                patroni.start(victim, lost)
                pair.await_redundancy()
                clients.await_readers(kept, lost)
            assert reader.ask(WHO) == kept
        if isinstance(pair, GalePair):
            for name in (survivor, victim):
                pair.await_no_impact(name, quorum=True)
                pair.assert_events(name, *([*story, "quorum: present", f"node {lost}: routing"] for story in stories))
    pauses.save(product, f"{database}-{role}", clients.pauses)
    assert not (harmed := clients.harmed_writes()), "\n".join(map(repr, harmed))
