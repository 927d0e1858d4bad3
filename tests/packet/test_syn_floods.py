"""Test that the packet path detects a SYN flood by itself, and mistakes nothing else for one."""

import ctypes
import time
from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest
from scapy.layers.inet import TCP
from scapy.layers.l2 import Ether

from gale.dataplane.counters import FloodCounters
from gale.dataplane.settings import ListenerOption, Splicing
from gale.linux.bpf import jiffies
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import NUMBERS, SETTINGS, Balancer, with_listeners
from tests.packet.cases import TCP4
from tests.packet.flood import Flood
from tests.packet.packets import NODE_A, TLS
from tests.support.tick_rate import tick_rate

pytestmark = pytest.mark.thorough("it loads programs of its own")

LIMIT = 128
TCP_LISTENERS = tuple(listener for listener in SETTINGS.listeners if listener.protocol == "tcp")
AUTO = with_listeners(replace(SETTINGS, listeners=TCP_LISTENERS), cookies=Splicing.COOKIES_AUTO)
FUTURE = 1 << 62
UNANSWERED_S = 0.004
"""A SYN without an answer counts for this long, rounded to the kernel's ticks."""


class Counters(ctypes.Structure):
    """These are the fields of `struct flood`."""

    _fields_ = (
        ("decayed", ctypes.c_uint64),
        *((name, ctypes.c_int32) for name in ("half_open", "completed", "limit", "unanswered", "tick", "last_cookie")),
    )


class Site:
    """A Site is a load balancer whose counters for the service "web" decay only when the test says so."""

    def __init__(self) -> None:
        self.balancer = Balancer(AUTO, with_dsr=False)
        self.flood = Flood(self.balancer)
        self.counters = Counters.from_buffer(self.balancer.table("floods").mmap())

    def reset(self) -> None:
        self.balancer.reset()
        self.balancer.table("floods").clear()
        self.flood.send(TCP4, "S", range(1))
        self.balancer.forget_flows()
        self._next_client, self._began = 1, self.counters.decayed
        self.counters.decayed += FUTURE

    def let_pass(self, seconds: float) -> None:
        self.counters.decayed = self._began - jiffies.ticks(seconds)

    def syns(self, count: int, answered: bool = True, completed: bool = False) -> Counter[str]:
        """Send SYNs from new clients, and return their verdicts."""
        clients = range(self._next_client, self._next_client + count)
        self._next_client += count
        time.sleep(UNANSWERED_S + 2 / jiffies.per_second())
        verdicts = self.flood.send(TCP4, "S", clients)
        if answered:
            self.flood.answer(TCP4, {NUMBERS[NODE_A]: NODE_A})
        if completed:
            assert self.flood.send(TCP4, "A", clients, ack=1) == {"forwarded": count}
            self.balancer.forget_flows()
        return verdicts

    def flooded(self) -> set[str]:
        self.counters.decayed = FUTURE + jiffies.now()
        return FloodCounters(self.balancer.program.maps, lambda: self.balancer.maps.directory).over_limit()


@pytest.fixture(scope="module")
def loaded_site(bpf: None) -> Site:
    return Site()


@pytest.fixture
def site(loaded_site: Site) -> Site:
    loaded_site.reset()
    return loaded_site


def test_forged_syns_get_cookies_and_no_flows_until_the_flood_is_over(site: Site) -> None:
    assert site.syns(100) == {"opened": 100}
    assert site.flooded() == set()
    site.syns(LIMIT + 1 - 100)
    for port in range(1, 2 * LIMIT):
        assert site.balancer.public(TCP4.from_client("S", sport=port, payload=b"")).verdict == "cookie_sent"
    assert len(site.balancer.returns.entries()) == LIMIT + 1
    assert site.flooded() == {"web"}
    assert site.balancer.public(TCP4.from_client("S", dport=TLS)).verdict == "opened", "another service"
    site.let_pass(3)
    assert site.syns(10) == {"opened": 10}
    assert site.flooded() == set()


def test_a_flood_is_stopped_before_any_node_has_answered(site: Site) -> None:
    verdicts = site.syns(10_000, answered=False)  # The first cookie replaces the frame that is being repeated.
    assert verdicts["opened"] <= 3 * LIMIT  # A tick may begin in between.
    assert verdicts["cookie_sent"]


def test_a_kernel_with_faster_ticks_counts_unanswered_syns_for_just_as_long(bpf: None) -> None:
    with tick_rate(1000):
        site = Site()
        site.reset()
    site.counters.half_open = 2 * LIMIT  # The SYN then gets cookies and no flow, so it can be sent again and again.
    syn, cleared_at_ms = bytes(TCP4.from_client("S", payload=b"")), set[int]()
    while len(cleared_at_ms) < 20:
        run_program(site.balancer.program.public_fd, syn)
        cleared_at_ms.add(site.counters.tick)
    assert min(later - earlier for earlier, later in pairwise(sorted(cleared_at_ms))) >= UNANSWERED_S * 1_000


def test_a_busy_service_is_not_flooded_and_may_have_more_half_open_connections(site: Site) -> None:
    for _ in range(5):
        assert site.syns(LIMIT, completed=True) == {"opened": LIMIT}
    assert (site.counters.half_open, site.counters.completed) == (0, 5 * LIMIT)
    site.counters.completed = 100_000  # This is what 25,000 connections a second leave.
    site.let_pass(0.25)
    assert site.syns(300) == {"opened": 300}


def test_a_dead_server_is_not_a_flood(site: Site) -> None:
    for _ in range(5):
        assert site.syns(100, answered=False) == {"opened": 100}
    assert site.flooded() == set()


@pytest.mark.parametrize("options", [ListenerOption.NONE, ListenerOption.PROXY_PROTOCOL])
def test_only_a_proven_handshake_counts_as_completed_and_only_once(site: Site, options: ListenerOption) -> None:
    balancer = site.balancer
    balancer.change_listeners(options=options)
    syn = Ether(balancer.public(TCP4.from_client("S", seq=1_000)).packet)[TCP]
    for _ in range(2):
        balancer.private(TCP4.from_node("SA", seq=9, ack=syn.seq + 1))
    balancer.public(TCP4.from_client("A", seq=1_001, ack=1 << 31, payload=b""))
    assert (site.counters.half_open, site.counters.completed) == (1, 0)
    for _ in range(2):
        balancer.public(TCP4.from_client("A", seq=1_001, ack=10, payload=b""))
    for _ in range(2):
        balancer.private(TCP4.from_node("A", seq=10, ack=1_001, payload=b""))
    assert (site.counters.half_open, site.counters.completed) == (0, 1)


@pytest.mark.parametrize(("seconds", "verdict"), [(0, "opened"), (71, "no_flow")])
def test_cookies_are_accepted_only_for_a_while_after_a_flood(site: Site, seconds: int, verdict: str) -> None:
    site.syns(100)
    site.syns(LIMIT + 1 - 100)
    answer = site.balancer.public(TCP4.from_client("S", sport=1 + seconds, seq=1_000, payload=b""))
    assert answer.verdict == "cookie_sent"
    site.counters.last_cookie -= jiffies.ticks(seconds)
    last_ack = TCP4.from_client("A", sport=1 + seconds, seq=1_001, ack=Ether(answer.packet)[TCP].seq + 1, payload=b"")
    assert site.balancer.public(last_ack).verdict == verdict
