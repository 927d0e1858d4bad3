"""Tests that probes move no address behind a router that limits pings, and none that serves clients."""

import pytest

from gale.core.floating.evidence.traffic import Sent
from tests.sim.outages.faults import HOLDER, STANDBY, Case, Fault, Kind
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.rules import RECOVERY_S
from tests.sim.outages.site import Site

release = pytest.mark.release
TRAFFIC = {  # These give the TCP numbers of each packet that the address sends.
    "download": lambda count: (1_000 * count, 1),
    "upload": lambda count: (1, 1_000 * count),
    "retransmissions": lambda count: (1, 1),
    "udp": lambda count: (),
}


class RateLimit:
    """A RateLimit is a token bucket like that of nftables, either for each source or for all together."""

    def __init__(self, site: Site, per_s: float, burst: int, by_source: bool) -> None:
        self._world, self._per_s, self._burst, self._by_source = site.world, per_s, burst, by_source
        self._buckets: dict[str, tuple[float, float]] = {}

    def admits(self, source: str) -> bool:
        key, now_s = source if self._by_source else "", self._world.now_s
        tokens, then_s = self._buckets.get(key, (self._burst, now_s))
        tokens = min(self._burst, tokens + (now_s - then_s) * self._per_s)
        self._buckets[key] = tokens - (tokens >= 1), now_s
        return tokens >= 1


def idle_site(size: int = 2, real_raft: bool = False) -> Site:
    site = Site(Case(size, False, False, ()), real_raft)
    site.has_route, site.answers_pings, site.has_new_clients = True, True, False
    return site


def send(site: Site, traffic: str, seconds: float, port: int = 80) -> None:
    for count in range(round(2 * seconds)):
        site.lbs[HOLDER].public.sent.append(
            Sent(site.world.now_s, ADDRESS, "192.0.2.7", port.to_bytes(2), TRAFFIC[traffic](count))
        )
        site.wait(0.5)


@pytest.mark.parametrize("size", [2, pytest.param(3, marks=release)])
@pytest.mark.parametrize("has_other_pinger", [False, pytest.param(True, marks=release)])
@pytest.mark.parametrize(
    "rule",
    [(1, 5, False), *(pytest.param(rule, marks=release) for rule in [(1, 1, False), (2, 1, False), (0.1, 5, True)])],
    ids=str,
)
def test_an_idle_site_is_calm_behind_a_router_that_limits_pings(size, has_other_pinger, rule):
    with idle_site(size).running() as site:
        site.admits_ping = RateLimit(site, *rule).admits
        for _ in range(30):
            site.wait(1.04)  # The other pinger passes through every phase.
            if has_other_pinger:
                site.admits_ping("192.0.2.9")
            assert (len(site.holders), site.problem_codes(), site.warnings()) == (1, set(), [])


@release
def test_the_survivor_of_a_pair_takes_over_quickly_when_the_router_has_no_ping_left():
    with idle_site(real_raft=True).running() as site:
        site.admits_ping = lambda source: False
        site.cut_power(HOLDER)
        site.wait(1)
        assert site.forwarder() is site.lbs[STANDBY]


@pytest.mark.thorough("more simulated sites")
def test_lost_pings_are_only_reported_until_a_client_is_served():
    with idle_site().running() as site:
        site.admits_ping = lambda source: source != ADDRESS
        site.wait(RECOVERY_S)
        assert site.problem_codes() == {"public address"}
        send(site, "download", 4)
        assert (len(site.holders), site.problem_codes()) == (1, set())


@pytest.mark.parametrize("traffic", ["download", *(pytest.param(name, marks=release) for name in list(TRAFFIC)[1:])])
@pytest.mark.parametrize("kind", [Kind.ADDRESS_FILTERED, Kind.NO_CLIENTS, Kind.SOURCE_FILTERED])
def test_traffic_outweighs_every_probe(kind, traffic):
    with idle_site().running() as site:
        site.inject(Fault(kind, HOLDER))
        send(site, traffic, 8)
        assert len(site.holders) == (2 if traffic == "retransmissions" else 1)
        if traffic == "udp" or kind is Kind.SOURCE_FILTERED:
            assert site.problem_codes(), "this traffic does not prove that all is well"


@release
@pytest.mark.parametrize(
    ("kind", "traffic", "seconds", "port", "then_s"),
    [
        pytest.param(Kind.SOURCE_FILTERED, "download", 8, 22, 0, id="a local program does not hide a filtered source"),
        pytest.param(Kind.ADDRESS_FILTERED, "download", 6, 80, RECOVERY_S + 3, id="the traffic has ended"),
        pytest.param(Kind.PUBLIC_LINK, "udp", 6, 80, 0, id="datagrams are sent into a dead link"),
    ],
)
def test_traffic_that_shows_no_served_client_keeps_no_address(kind, traffic, seconds, port, then_s):
    with idle_site().running() as site:
        site.inject(Fault(kind, HOLDER))
        send(site, traffic, seconds, port)
        site.wait(then_s)
        assert site.forwarder() is site.lbs[STANDBY]
