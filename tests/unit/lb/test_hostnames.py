"""Tests how a load balancer follows DNS, from the replies to its slot tables, with simulated time."""

import random
from collections.abc import Callable, Collection
from dataclasses import replace
from itertools import cycle

import pytest

from gale.core.dns.tracking import GONE_MS, RETRY_MAX_MS, NameTracker, Reply
from gale.core.forwarding.view import ipv6_table
from gale.core.state.cluster_state import Answer
from gale.core.state.commands import Announce, Ban, Resolve
from gale.lb.changes.hostnames import HostnameLookups
from gale.lb.status.missing_members import MissingMembers
from gale.types import Counters
from gale.web.page_data import NodeFilter, PageData, Snapshot
from tests.unit.check_rig import FAIL_OPEN, FAILING, PASSING, WEB, A, B, Rig, named, rig_fixture  # noqa: F401
from tests.unit.hostnames import HOST, NODE, cluster, resolve

pytestmark = pytest.mark.thorough("many rounds of lookups")

C = "10.1.0.3"
BY_NODE = f'{WEB}[[node]]\nname = "pool"\nhostname = "{HOST}"\n'
BY_MEMBER = f'service = [{{ name = "web", port = 80, nodes = ["dns+{HOST}"] }}]\n'
A6, B6 = "fd00::a", "fd00::b"
DUAL_STACK = 'port = 80, addresses = ["203.0.113.1", "2001:db8::1"]'
NO_SUCH_NAME, NO_REPLY = Reply(error="no such name", is_negative=True), Reply(error="no reply")
both_forms = pytest.mark.parametrize("file", [BY_NODE, BY_MEMBER], ids=["node", "member"])


class Dns:
    """Dns starts the rig with a file, and answers its lookups."""

    def __init__(self, rig: Rig, file: str, *addresses: str, ttl_s: int = 5) -> None:
        self.rig, self.lookups, self.ttl_s = rig, 0, ttl_s
        self.set(*addresses)
        rig.load(file, wait_s=0)
        self.feature = HostnameLookups(rig.lb.local, rig.lb.scheduler, rig.lb.health, self._look_up)
        rig.lb.features.append(self.feature)
        rig.wait(5)

    def set(self, *addresses: str) -> None:
        self.reply: Callable[[], Reply] = lambda: Reply(addresses, self.ttl_s) if addresses else NO_SUCH_NAME

    async def _look_up(self, name: str, versions: Collection[int]) -> Reply:
        assert name == HOST
        self.versions = versions
        self.lookups += 1
        return self.reply()

    @property
    def writes(self) -> int:
        return sum(isinstance(proposal.command, Resolve) for proposal in self.rig.consensus.log)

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
    assert rig.lb.state.answers == {HOST: Answer((A,))}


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
        self.tracker.record(reply, self.log.state, self.tracker.due_ms)
        self.finding = self.tracker.finding(self.log.state)
        if self.finding.answer != self.log.state.answers.get(HOST):
            self.writes += 1
            self.log.state = replace(self.log.state, answers={HOST: self.finding.answer})
        return list(self.finding.answer.addresses) if self.finding.answer else []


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
    assert hear(150) == pool


def test_a_failover_and_its_reversal_are_not_taken_for_rotation() -> None:
    leader = Leader()
    for primary in (A, B, A, B):
        assert [leader.hear(Reply((primary,), 60)) for _ in range(3)][-1] == [primary]


@pytest.mark.parametrize("ttl_s", [1, 5, 60])
@pytest.mark.parametrize("seed", range(12))
def test_the_old_address_is_gone_three_ttls_after_dns_has_settled(seed: int, ttl_s: int) -> None:
    """For a while, the replies come from caches that disagree. Some count the TTL down, and the leader may change."""
    leader, chance, ttl_ms = Leader(), random.Random(seed), 1_000 * ttl_s
    settles_ms = chance.randint(2 * ttl_ms, 12 * ttl_ms)
    while (now_ms := leader.tracker.due_ms) < settles_ms + 2.7 * ttl_ms:  # The rest is for the log and the checks.
        choices = [(A,)] if now_ms < ttl_ms else [(A,), (B,), (A, B)] if now_ms < settles_ms else [(B,)]
        if seed % 3 == 0 and settles_ms - ttl_ms < now_ms < settles_ms:
            leader.elect()
            leader.tracker.due_ms = now_ms
        addresses = leader.hear(Reply(chance.choice(choices), chance.randint(0, ttl_s) if seed % 2 else ttl_s))
    assert addresses == [B]
    assert not leader.finding.answer.rotates


def test_a_rotation_behind_a_cache_keeps_all_addresses() -> None:
    leader, pool = Leader(), [A, B, C]
    while (now_s := leader.tracker.due_ms // 1_000) < 1_200:
        addresses = leader.hear(Reply((pool[now_s // 30 % 3],), 30 - now_s % 30))
        assert addresses == pool or now_s < 240


@both_forms
def test_a_failing_server_causes_lookups_at_a_limited_rate(rig: Rig, file: str) -> None:
    dns = Dns(rig, file, A, ttl_s=600)
    rig.answer = lambda address, _: FAILING if address == A else PASSING
    rig.wait(15)
    assert 4 <= dns.lookups <= 7
    dns.set(B)
    rig.wait(10)
    assert rig.serving() == {B}
    lookups = dns.lookups
    rig.wait(10)
    assert dns.lookups == lookups


def test_reloads_cause_lookups_at_a_limited_rate(rig: Rig) -> None:
    dns = Dns(rig, BY_MEMBER, A, ttl_s=600)
    for _ in range(20):
        dns.feature.reload()
        rig.wait(0.25)
    assert 5 <= dns.lookups <= 7
    rig.wait(2)
    dns.set(B)
    rig.loop.run_until_complete(rig.consensus.propose(Resolve(0, {})))  # This is what a reloaded follower does.
    rig.wait(8)
    assert rig.serving() == {B}


def test_a_name_is_looked_up_again_when_its_service_needs_another_ip_version(rig: Rig) -> None:
    dns = Dns(rig, BY_MEMBER, A, ttl_s=600)
    assert dns.versions == [4]
    rig.load(BY_MEMBER.replace("port = 80", DUAL_STACK), wait_s=2)
    assert dns.versions == [4, 6]


@pytest.mark.parametrize(("failure", "left"), [(NO_SUCH_NAME, []), (NO_REPLY, [A]), (Reply(("127.0.1.1",), 5), [A])])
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
    leader = Leader(addresses=["203.0.113.1", "2001:db8::1"])
    special = ("127.0.0.1", "0.0.0.0", "224.0.0.1", "169.254.0.1", "255.255.255.255", "::1", "fe80::1", "::ffff:a01:1")
    assert leader.hear(Reply((A, *special), 1)) == [A]
    assert all(address in leader.finding.warning for address in special)
    assert "::ffff:a01:1 (an IPv4-mapped address)" in leader.finding.warning
    leader = Leader(mode="l2", addresses=["203.0.113.1"])
    own = next(iter(leader.log.state.load_balancers)).partition(":")[0]
    assert leader.hear(Reply((A, own), 1)) == [A]
    kept = leader.hear(Reply((A, *(f"10.0.9.{host}" for host in range(200))), 1))
    assert (len(kept), A in kept) == (128, True)
    assert "201 servers, and only 128 are used" in leader.finding.warning
    assert resolve(cluster({"name": "web", "port": 80}, node=[NODE]), *kept).transitions


@pytest.mark.parametrize(
    ("service", "records", "used"),
    [
        ({}, [A, A6], [A]),
        ({"addresses": ["2001:db8::1"]}, [A, A6, B6], [A6, B6]),
        ({"addresses": ["203.0.113.1", "2001:db8::1"]}, [A, B, A6, B6], [A, B, A6, B6]),
        ({"addresses": ["2001:db8::1"], "mode": "l2"}, [A, A6], [A]),
        ({"addresses": ["203.0.113.1"], "mode": "l2"}, [A6], [A6]),
        ({"addresses": ["203.0.113.1"], "mode": "l3", "tunnel": "ipv6"}, [A, A6], [A6]),
        ({"addresses": ["203.0.113.1"], "mode": "l3", "tunnel": "ipv6"}, [A], [A]),
    ],
)
def test_the_records_that_a_service_sends_packets_to_become_servers(
    service: dict[str, object], records: list[str], used: list[str]
) -> None:
    leader = Leader(**service)
    assert leader.hear(Reply(tuple(records), 1)) == used
    assert (leader.finding.problem, leader.finding.warning) == ("", "")


@pytest.mark.parametrize(
    ("address", "reply", "words"),
    [
        ("203.0.113.1", Reply((A6,), 1), "no A record, and its services reach servers only over IPv4"),
        ("2001:db8::1", Reply((A,), 1), "no AAAA record, and its services reach servers only over IPv6"),
        ("2001:db8::1", Reply((A, "fe80::1"), 1), "fe80::1 (a link-local address)"),
        ("2001:db8::1", Reply((A,), 1, failed_version=6), "the query for AAAA records fails"),
    ],
)
def test_a_name_without_a_record_of_the_needed_version_is_a_problem(address: str, reply: Reply, words: str) -> None:
    leader = Leader(addresses=[address])
    assert leader.hear(reply) == []
    assert words in leader.finding.problem


def test_neither_ip_version_crowds_the_other_out() -> None:
    leader, many = Leader(addresses=["203.0.113.1", "2001:db8::1"]), [f"10.0.9.{host}" for host in range(200)]
    leader.hear(Reply(tuple(many), 1))
    assert leader.hear(Reply((*many, A6), 1)) == [*many[:127], A6]


def test_a_failing_aaaa_query_keeps_the_ipv6_servers_and_troubles_only_those_who_need_them() -> None:
    leader = Leader(addresses=["203.0.113.1", "2001:db8::1"])
    assert leader.hear(Reply((A, A6), 1)) == [A, A6]
    leader.elect()
    for _ in range(5):
        asked_ms = leader.tracker.due_ms
        assert leader.hear(Reply((A,), 3_600, failed_version=6)) == [A, A6]
        assert leader.finding.problem.startswith(f"{HOST} keeps its last IPv6 addresses ({A6}): ")
        assert leader.tracker.due_ms == asked_ms + RETRY_MAX_MS
    assert [leader.hear(Reply((B,), 1, failed_version=6)) for _ in range(3)][-1] == [B, A6]
    leader = Leader()
    assert (leader.hear(Reply((A,), 1, failed_version=6)), leader.finding.problem) == ([A], "")


def test_a_failing_a_query_keeps_the_ipv4_servers() -> None:
    leader = Leader(addresses=["203.0.113.1", "2001:db8::1"])
    leader.hear(Reply((A, A6), 1))
    assert [leader.hear(Reply((B6,), 1, failed_version=4)) for _ in range(3)][-1] == [A, B6]
    assert leader.finding.problem == f"{HOST} keeps its last IPv4 addresses ({A}): the query for A records fails"


@both_forms
def test_a_dual_stack_service_follows_both_kinds_of_record(rig: Rig, file: str) -> None:
    dns = Dns(rig, file.replace("port = 80", DUAL_STACK), A, A6, ttl_s=1)
    rig.lb.features.append(MissingMembers(rig.clock))
    assert (rig.serving(), rig.serving(ipv6_table("web"))) == ({A}, {A6})
    dns.set(B, B6)
    for _ in range(40):
        rig.wait(0.25)
        assert set() < rig.serving() <= {A, B}
        assert set() < rig.serving(ipv6_table("web")) <= {A6, B6}
        assert not rig.lb.local_status().problems
    assert (rig.serving(), rig.serving(ipv6_table("web"))) == ({B}, {B6})
    assert not rig.cut
    rig.answer = lambda address, _: FAILING if address == B6 else PASSING
    rig.wait(12)
    assert (rig.serving(), rig.serving(ipv6_table("web"))) == ({B}, set())
    assert "no healthy member with an IPv6 address" in rig.lb.local_status().problems["ip version"]
    dns.set(B, A6, B6)
    rig.wait(8)
    assert (rig.serving(ipv6_table("web")), rig.lb.local_status().problems) == ({A6}, {})


def test_fail_open_counts_each_ip_version_for_itself(rig: Rig) -> None:
    checked = BY_MEMBER.replace("port = 80", f'{DUAL_STACK}, check = {{ http = "/" }}')
    Dns(rig, FAIL_OPEN + checked, A, B, A6)
    rig.answer = lambda address, check: FAILING if check.http and address != B else PASSING
    rig.wait(20)
    assert (rig.serving(), rig.serving(ipv6_table("web"))) == ({B}, {A6})


def test_a_node_entry_can_say_which_records_belong_to_one_machine(rig: Rig) -> None:
    entries = f'node = [{{ address = "{A}", address6 = "{A6}" }}, {{ address = "{B}", address6 = "{B6}" }}]\n'
    dns = Dns(rig, BY_MEMBER.replace("port = 80", DUAL_STACK) + entries, A, A6, B6)
    assert (rig.serving(), list(rig.dataplane.view.slots), dns.problem) == ({A, B}, ["web"], "")
