"""Tests how a load balancer follows DNS, from the replies to its slot tables, with simulated time."""

import random
from collections.abc import Callable
from dataclasses import replace
from itertools import cycle

import pytest

from gale.core.commands import Announce, Ban, Command, Resolve
from gale.core.dns.tracking import GONE_MS, NameTracker, Reply
from gale.core.outcome import Outcome
from gale.core.state import Answer, Server
from gale.lb.hostnames import HostnameLookups
from gale.types import Counters
from gale.web.page_data import NodeFilter, PageData, Snapshot
from tests.unit.check_rig import WEB, A, B, Rig, named, rig_fixture  # noqa: F401
from tests.unit.core.dns.test_expansion import HOST, NODE, cluster, resolve

C = "10.1.0.3"
BY_NODE = f'{WEB}[[node]]\nname = "pool"\nhostname = "{HOST}"\n'
BY_MEMBER = f'service = [{{ name = "web", port = 80, nodes = ["dns+{HOST}"] }}]\n'
NO_SUCH_NAME, NO_REPLY = Reply(error="no such name", is_negative=True), Reply(error="no reply")
both_forms = pytest.mark.parametrize("file", [BY_NODE, BY_MEMBER], ids=["node", "member"])


class Dns:
    """Dns starts the rig with a file, and answers its lookups. `writes` counts the answers that enter the log."""

    def __init__(self, rig: Rig, file: str, *addresses: str, ttl_s: int = 5) -> None:
        self.rig, self.lookups, self.writes, self.ttl_s = rig, 0, 0, ttl_s
        self.set(*addresses)
        propose = rig.consensus.propose

        async def counting(command: Command) -> Outcome:
            self.writes += isinstance(command, Resolve)
            return await propose(command)

        rig.consensus.propose = counting
        rig.load(file, wait_s=0)
        rig.lb.features.append(HostnameLookups(rig.lb, self._look_up))
        rig.wait(5)

    def set(self, *addresses: str) -> None:
        self.reply: Callable[[], Reply] = lambda: Reply(addresses, self.ttl_s) if addresses else NO_SUCH_NAME

    async def _look_up(self, name: str) -> Reply:
        assert name == HOST
        self.lookups += 1
        return self.reply()

    @property
    def problem(self) -> str:
        return self.rig.lb.local_status().problems.get("dns", "")


@both_forms
def test_changes_follow_the_ttl_and_a_removed_address_drains(rig: Rig, file: str) -> None:
    dns = Dns(rig, file, A, B, ttl_s=20)
    assert rig.serving() == {A, B}
    dns.set(C, B)
    rig.wait(14)
    assert (dns.lookups, rig.serving()) == (1, {A, B})
    rig.wait(10)
    assert rig.serving() == {B, C}
    assert rig.lb.state.node_at(A).phase == "draining"
    assert not rig.cut
    rig.flows_ended = True
    rig.wait(2)
    assert rig.lb.state.node_at(A).phase == "left"
    dns.set(B)
    rig.wait(25)
    assert rig.lb.state.node_at(A) is None


@both_forms
def test_replacing_an_address_by_its_name_interrupts_nothing(rig: Rig, file: str) -> None:
    rig.flows_ended = True
    dns = Dns(rig, WEB + named(pool=A))
    rig.load(file, wait_s=0)
    for step in range(24):
        if step == 12:  # The first lookups fail.
            dns.set(A)
        rig.wait(0.5)
        assert rig.serving() == {A}
    assert not rig.cut
    assert rig.lb.state.answers == {HOST: Answer((Server(A),))}


@pytest.mark.parametrize("failure", [NO_REPLY, NO_SUCH_NAME, Reply(("127.0.0.1",), 5)])
def test_a_failure_keeps_the_addresses_and_is_shown_without_using_the_log(rig: Rig, failure: Reply) -> None:
    dns = Dns(rig, BY_NODE, A)
    dns.reply = lambda: failure
    rig.wait(20)
    assert rig.serving() == {A}
    assert dns.problem.startswith(f"{HOST} keeps its last addresses ({A}): ")
    dns.set(A)
    rig.wait(11)
    assert (dns.problem, dns.writes) == ("", 1)


@both_forms
def test_the_status_page_names_the_host_of_each_member(rig: Rig, file: str) -> None:
    Dns(rig, file, A, B)
    moment = Snapshot(0, rig.lb.state, rig.lb.local_status(), Counters())
    drawn = rig.loop.run_until_complete(PageData().draw(moment, NodeFilter(), service="web"))
    assert [(row["address"], row["hostnames"], row["state"]) for row in drawn["details"]["members"]] == [
        (f"{address}:80", [HOST], "healthy") for address in (A, B)
    ]
    assert [row["hostnames"] for row in drawn["nodes"]] == [[HOST], [HOST]]


def test_a_name_that_never_resolves_is_a_problem_until_it_is_removed(rig: Rig) -> None:
    dns = Dns(rig, BY_MEMBER)
    assert (dns.problem, dns.writes) == (f"{HOST} has no address: no such name", 0)
    rig.load(WEB + named(one=A))
    assert dns.problem == ""


def test_a_ban_outlasts_the_absence_of_its_address(rig: Rig) -> None:
    dns = Dns(rig, BY_NODE, A, B, ttl_s=1)
    rig.loop.run_until_complete(rig.consensus.propose(Ban(0, f"pool-{A}")))
    dns.set(B)
    rig.wait(5)
    assert f"pool-{A}" not in rig.lb.state.shared.listed
    dns.set(A, B)
    rig.wait(7)
    assert (rig.serving(), rig.phases()[f"pool-{A}"]) == ({B}, "banned")


def test_host_names_are_refused_while_a_load_balancer_is_older(rig: Rig) -> None:
    dns = Dns(rig, WEB + named(one=A), B)
    older = Announce(0, "10.0.0.2:9090", "", "0.4.0", rig.lb.me.shared, False, False, ())
    rig.loop.run_until_complete(rig.consensus.propose(older))
    rig.load(BY_MEMBER, wait_s=2)
    assert "upgrade it first" in rig.lb.local_status().problems["configuration"]
    assert (dns.lookups, rig.serving()) == (0, {A})


class Leader:
    """A Leader feeds replies to a tracker, and commits what follows from them."""

    def __init__(self, **service: object) -> None:
        self.log = cluster({"name": "web", "port": 80, **service}, node=[NODE])
        self.writes = 0
        self.elect()

    def elect(self) -> None:
        self.tracker = NameTracker(HOST, self.log.state.answers.get(HOST))

    def hear(self, reply: Reply) -> list[str]:
        self.tracker.record(reply, {}, self.tracker.due_ms)
        self.finding = self.tracker.finding(self.log.state)
        if self.finding.answer != self.log.state.answers.get(HOST):
            self.writes += 1
            self.log.state = replace(self.log.state, answers={HOST: self.finding.answer})
        return self.finding.answer.addresses if self.finding.answer else []


@pytest.mark.parametrize(("size", "shown", "in_turn"), [(4, 4, False), (4, 1, True), (3, 1, False), (20, 8, False)])
def test_rotating_replies_write_nothing_even_after_an_election(size: int, shown: int, in_turn: bool) -> None:
    leader, chance = Leader(), random.Random(1)
    pool = [f"10.1.0.{host}" for host in range(1, size + 1)]
    turns = cycle(pool)

    def hear(count: int) -> list[str]:
        for _ in range(count):
            addresses = leader.hear(Reply((next(turns),) if in_turn else tuple(chance.sample(pool, shown)), 30))
        return addresses

    assert hear(30) == pool
    writes = leader.writes
    hear(200)
    leader.elect()
    assert hear(200) == pool
    assert leader.writes == writes
    pool = pool[1:]
    turns, shown = cycle(pool), min(shown, len(pool))
    assert hear(60) == pool


def test_a_failover_and_its_reversal_are_not_taken_for_rotation() -> None:
    leader = Leader()
    for primary in (A, B, A, B):
        assert [leader.hear(Reply((primary,), 60)) for _ in range(3)][-1] == [primary]


@pytest.mark.parametrize(("failure", "left"), [(NO_SUCH_NAME, []), (NO_REPLY, [A])])
def test_only_a_name_that_dns_denies_for_long_loses_its_addresses(failure: Reply, left: list[str]) -> None:
    leader = Leader()
    leader.hear(Reply((A,), 1))
    leader.elect()
    while leader.tracker.due_ms < GONE_MS:
        assert leader.hear(failure) == [A]
    assert leader.hear(failure) == left
    assert leader.finding.problem
    assert [leader.hear(Reply((B,), 1)) for _ in range(3)][-1] == [B]


def test_unusable_and_surplus_records_are_left_out_with_a_warning() -> None:
    leader = Leader(mode="l2", addresses=["203.0.113.1"])
    special = ("127.0.0.1", "0.0.0.0", "224.0.0.1", "169.254.0.1", "255.255.255.255", "::1", "fe80::1", "::ffff:a01:1")
    assert leader.hear(Reply((A, *special), 1)) == [A]
    assert all(address in leader.finding.warning for address in special)
    assert "::ffff:a01:1 (an IPv4-mapped address)" in leader.finding.warning
    own = next(iter(leader.log.state.load_balancers)).partition(":")[0]
    assert leader.hear(Reply((A, own), 1)) == [A]
    kept = leader.hear(Reply((A, *(f"10.0.9.{host}" for host in range(200))), 1))
    assert (len(kept), A in kept) == (128, True)
    assert "201 servers, and only 128 are used" in leader.finding.warning
    assert resolve(cluster({"name": "web", "port": 80}, node=[NODE]), *kept).transitions


def test_ipv6_addresses_stay_with_their_servers() -> None:
    leader = Leader(addresses=["2001:db8::1"])
    assert leader.hear(Reply(("fd00::9",), 1)) == []
    assert "only IPv6 addresses" in leader.finding.problem
    assert leader.hear(Reply((B,), 1)) == [B]
    assert "no usable IPv6 address" in leader.finding.problem
    assert leader.hear(Reply((B, "fd00::1"), 1)) == [B, "fd00::1"]
    assert leader.finding.warning == ""
    assert leader.hear(Reply((A, B, "fd00::1", "fd00::2"), 1)) == [A, "fd00::2", B, "fd00::1"]
    assert "gale guesses which IPv4 and IPv6 addresses belong together" in leader.finding.warning
    for _ in range(5):
        assert leader.hear(Reply((A, B), 1, lacks_ipv6=True)) == [A, "fd00::2", B, "fd00::1"]
