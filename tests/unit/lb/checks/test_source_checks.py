"""Tests the repetition of checks from the clients' source, with simulated time and servers.

The source here is the load balancer's IPv6 address, which needs no lease. e2e/test_source_checks.py has floating ones.
"""

import asyncio
import random
import tomllib
from collections.abc import Callable
from itertools import cycle

import pytest

from gale.core.conditions import problems_by_code
from gale.core.config.check import Check
from gale.core.config.keys import from_table
from gale.core.config.service import FloatingAddress
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.health.checks.data_paths import OwnSources, nat_sources
from gale.core.health.checks.source_checks import source_checks_of
from gale.core.health.checks.tally import CheckTarget
from gale.core.state.cluster_state import NodeInfo
from gale.lb.checks.prober import Prober
from gale.lb.checks.source_checks import AT_ONCE, SourceChecks
from gale.net.probe import Result
from tests.unit.check_rig import LONG, PASSING, SILENT, SOURCES, A, Rig, steps_in
from tests.unit.check_rig import rig_fixture as rig_fixture

FORBIDDEN = Result("the answer is 403 Forbidden")
NO_ENTRY = Result(refusal='the login is refused: "no pg_hba.conf entry"')
HTTP, MYSQL = '{ http = "/" }', '{ protocol = "mysql", user = "check" }'


class Site:
    """A Site is one service with a check. Its servers give `to_own` and `to_source`, and accept every handshake."""

    def __init__(self, rig: Rig, check: str = HTTP, members: int = 1) -> None:
        self.to_own: Callable[[], Result] = lambda: PASSING
        self.to_source: Callable[[], Result] = lambda: PASSING
        self.attempts_s: list[float] = []
        self._rig, rig.answer = rig, self._answer
        nodes = (
            f'[[node]]\nname = "n{n}"\naddress = "10.1.0.{n}"\naddress6 = "fd00::1:{n}"\n'
            for n in range(1, members + 1)
        )
        service = f'[[service]]\nname = "web"\nport = 80\naddresses = ["2001:db8::1"]\ncheck = {check}\n'
        rig.load(service + "".join(nodes), 0.01)
        self.feature = SourceChecks(
            rig.lb.local, rig.lb.health, Prober(rig.lb.local, rig.lb.health, lambda: SOURCES).probe
        )
        rig.lb.features.append(self.feature)

    def _answer(self, address: str, check: Check) -> Result:
        if check.is_bare:
            return PASSING
        if ":" not in address:
            return self.to_own()
        self.attempts_s.append(asyncio.get_running_loop().time())
        return self.to_source()

    def problem(self) -> str:
        return "".join(problems_by_code(self.feature.conditions()).values())

    def stays_silent(self, seconds: int) -> bool:
        return not any(self._rig.wait(1) or self.problem() for _ in range(seconds))

    def most_attempts_within(self, seconds: float) -> int:
        return max(sum(first <= other < first + seconds for other in self.attempts_s) for first in self.attempts_s)


def repeated(keys: str, floating: tuple[FloatingAddress, ...] = (), held: str = "192.0.2.1") -> list[tuple[str, str]]:
    """Return the sources and the addresses with which the check of a service with these keys is repeated."""
    table = {"name": "web", "port": 80, "nodes": [A], "addresses": ["192.0.2.1"]} | tomllib.loads(keys)
    service, own = from_table(Service, table), OwnSources("10.0.0.1", "fd00::1", {held})
    floating = floating or (FloatingAddress(("192.0.2.1", "2001:db8::1"), ("10.0.0.50", "fd00::50")),)
    shared = SharedConfig(HealthPolicy(), (service,), floating=floating)
    required = shared.requirements(A, A).checks
    checks = {key: (CheckTarget(A, wanted.check),) for key, wanted in required.items()}
    info, sources = NodeInfo(A, A, address6="fd00::a"), {"web": nat_sources(shared, service, own)}
    found = source_checks_of(shared, info, checks, sources, own)
    assert all(members == [("web", A)] for members in found.values())
    return [(check.repeated.source, check.repeated.address) for check in found]


@pytest.mark.parametrize(
    ("keys", "is_repeated"),
    [
        (f"check = {HTTP}", True),
        ("check.tls = true", True),
        ('check.protocol = "redis"', True),
        ('check = { http = "/", port = 81 }\nports = ["81-90"]', True),
        ('check = { protocol = "dns", query = "a" }\nprotocols = ["udp"]', True),
        ('check = { protocol = "dns", query = "a" }', False),
        ('check = { udp = true, interval = "2s" }\nprotocols = ["udp"]', False),
        ('check = { http = "/", port = 81 }', False),
        ("check.tcp = true", False),
        ("check.ping = true", False),
        (f'check = {HTTP}\nmode = "l3"', False),
    ],
)
def test_only_checks_that_talk_to_a_port_of_the_service_are_repeated(keys: str, is_repeated: bool) -> None:
    assert repeated(keys) == [("10.0.0.50", A)] * is_repeated


def test_a_load_balancer_uses_exactly_the_sources_that_it_holds() -> None:
    both = f'check = {HTTP}\naddresses = ["192.0.2.1", "2001:db8::1"]'
    assert repeated(both) == [("10.0.0.50", A), ("fd00::50", "fd00::a")]
    assert repeated(both, held="") == []
    routed = tuple(FloatingAddress(("192.0.2.1",), (f"10.0.0.{n}",), routed=True) for n in (50, 51))
    assert repeated(f"check = {HTTP}", routed, held="10.0.0.51") == [("10.0.0.51", A)]


@pytest.mark.parametrize("failure", [FORBIDDEN, NO_ENTRY, SILENT])
def test_a_difference_is_reported_until_its_repair_and_takes_nothing_out(rig: Rig, failure: Result) -> None:
    site = Site(rig)
    site.to_source = lambda: failure
    rig.wait(15)
    fault = f"its check fails from fd00::1, the clients' source address: {failure.problem or failure.refusal}"
    assert site.problem() == f"member n1 of service web accepts this load balancer's own address, but {fault}"
    assert rig.lb.local_status().member_faults == {("web", "n1"): fault}
    assert (rig.phases(), rig.failures()) == ({"n1": "routing"}, [])
    site.to_source = lambda: PASSING
    rig.wait(13)
    assert (site.problem(), rig.lb.local_status().member_faults) == ("", {})


@pytest.mark.parametrize(
    ("check", "answer", "codes"),
    [
        ('{ http = "/health" }', lambda check: FORBIDDEN if check.http == "/health" else PASSING, []),
        ('{ http = "/health" }', lambda check: FORBIDDEN, ["source check"]),
        (MYSQL, lambda check: Result("Access denied for user 'check'"), ["source hint"]),
        (MYSQL, lambda check: Result("Host is not allowed to connect"), ["source check"]),
    ],
    ids=["the health page", "every page", "the check's account", "every account"],
)
def test_a_refusal_that_concerns_only_the_check_casts_no_doubt_on_clients(rig: Rig, check, answer, codes) -> None:
    site = Site(rig, check)
    rig.answer = lambda address, check: answer(check) if ":" in address and not check.is_bare else PASSING
    rig.wait(60)
    assert list(problems_by_code(site.feature.conditions())) == codes


def test_the_report_ends_when_the_member_fails_or_goes(rig: Rig) -> None:
    site = Site(rig, members=2)
    site.to_source = lambda: FORBIDDEN
    rig.wait(15)
    assert site.problem().endswith("; the check also fails for n2 of web")
    site.to_own = lambda: FORBIDDEN
    rig.wait(8)
    assert not site.problem()
    site.to_own = lambda: PASSING
    rig.wait(15)
    assert site.problem()
    rig.load(f'service = [{{ name = "other", port = 81, nodes = ["{A}"] }}]', 2)
    assert not site.problem()


def test_over_ipv6_the_check_asks_for_the_same_host(rig: Rig) -> None:
    Site(rig)
    rig.wait(1)
    assert [check.repeated.check.host for check in rig.lb.health.plan.comparisons] == [f"{A}:80"]


def test_a_healthy_member_costs_few_attempts_and_no_steps(rig: Rig) -> None:
    site = Site(rig)
    rig.wait(5)
    assert steps_in(rig, 60) <= 150
    assert len(site.attempts_s) in (3, 4)


@LONG
@pytest.mark.parametrize("share", [0.1, 0.3, 0.5, "every second request"])
def test_a_server_that_fails_for_everybody_now_and_then_is_not_reported(rig: Rig, share: float | str) -> None:
    site = Site(rig, '{ http = "/", interval = "5s", fall = 50 }')
    chance, turns = random.Random(1), cycle((True, False))
    rig.wait(5)

    def answer() -> Result:
        return FORBIDDEN if (next(turns) if isinstance(share, str) else chance.random() < share) else PASSING

    site.to_own = site.to_source = answer
    assert site.stays_silent(900)


def test_a_short_failure_of_the_source_is_not_reported(rig: Rig) -> None:
    site, failures = Site(rig), [FORBIDDEN] * 3
    site.to_source = lambda: failures.pop() if failures else PASSING
    assert site.stays_silent(20)
    assert not failures


@LONG
@pytest.mark.parametrize(
    ("check", "to_own", "to_source", "is_reported"),
    [
        ('{ protocol = "mysql" }', PASSING, PASSING, False),
        ('{ protocol = "postgresql" }', NO_ENTRY, NO_ENTRY, False),
        ('{ protocol = "mysql", user = "a" }', PASSING, Result("unexpected answer: \"Access denied for 'a'\""), True),
        (HTTP, PASSING, Result("the answer is 401 Unauthorized"), True),
    ],
)
def test_failed_logins_stay_below_the_limit_of_fail2ban(
    rig: Rig, check: str, to_own: Result, to_source: Result, is_reported: bool
) -> None:
    site = Site(rig, check)
    site.to_own, site.to_source = lambda: to_own, lambda: to_source
    rig.wait(15)
    assert bool(site.problem()) == is_reported
    rig.wait(620)
    assert site.most_attempts_within(600) <= 2
    site.to_source = lambda: PASSING
    site.feature.reload()
    rig.wait(3)
    assert not site.problem()


@LONG
def test_the_rate_is_bounded_and_every_member_gets_its_turn(rig: Rig) -> None:
    site = Site(rig, members=100)
    site.to_source = lambda: FORBIDDEN
    rig.wait(15)
    assert site.problem()
    rig.wait(25)
    assert len(rig.lb.local_status().member_faults) == 100
    assert site.most_attempts_within(0.9) <= AT_ONCE
