"""Test spliced connections frame by frame, together with the other features of mode l4."""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product
from typing import Any

import pytest
from scapy.layers.inet import TCP
from scapy.layers.l2 import Dot1AD, Dot1Q, Ether
from scapy.packet import Packet

from gale.core.balancing.round_robin import round_of
from gale.core.cluster.signing_keys import SigningKeys
from gale.core.config.networks import AccessList
from gale.core.config.shared_config import FloatingAddress
from gale.core.flows.connection_log import Query
from gale.core.forwarding.slots import SlotTable, pack_weights, rebalance
from gale.core.steps import at_once
from gale.dataplane.counters import ConnectionCounts
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.flows.classifier import FlowClassifier
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.records import KernelRecords
from gale.dataplane.flows.sources import write_sources
from gale.dataplane.next_hops.client_routes import RouteKind, entry, key
from gale.dataplane.programs.key_slots import write_keys
from gale.dataplane.settings import DataplaneSettings, Listener, ListenerOption, Splicing
from tests.packet import balancer as plain
from tests.packet.balancer import Balancer, Outcome, clear_globals, wipe
from tests.packet.network import namespace, namespaces
from tests.packet.packets import (
    CLIENT,
    NODE_A,
    NODE_B,
    NODE_MACS,
    PRIVATE_MAC,
    PUBLIC_MAC,
    ROUTER_MAC,
    SIX,
    SOURCE,
    SPORT,
    TLS,
    VIP,
    WEB,
    FrameBuilder,
    packet_of,
)
from tests.packet.spliced import client_hello

SHOP, BLOG, REST = 8001, 8002, 8003
"""These are the target ports of the three services that share the port TLS."""
LISTENERS = (
    Listener("shop", VIP, TLS, "tcp", SHOP, options=ListenerOption.LOGGED, server_names=("shop.example",)),
    Listener("blog", VIP, TLS, "tcp", BLOG, server_names=("blog.example",)),
    Listener("rest", VIP, TLS, "tcp", REST),
    Listener("web", VIP, WEB, "tcp", WEB, cookies=Splicing.COOKIES_ALWAYS),
)
NUMBERS = 1 << 32
FIRST, NODE_FIRST = NUMBERS - 9, NUMBERS - 3
"""These are the sequence numbers of each end's first byte. Both wrap around at once."""
CLIENT_STAMP, NODE_STAMP, CLIENT_SCALE, NODE_SCALE = 1_000, 77_000, 7, 11
NOP = "NOP", None
NOBODY = AccessList.of(deny=(f"{CLIENT}/32", f"{SIX[CLIENT]}/128"))

Options = Sequence[tuple[Any, Any]]
every_version = pytest.mark.parametrize("version", [4, 6])


def settings_with(**changes: dict[str, Any]) -> DataplaneSettings:
    """Return the settings, in which each service that is named has these fields changed."""
    listeners = tuple(
        replace(listener, address=address, **changes.get(listener.service, {}))
        for listener in LISTENERS
        for address in (VIP, SIX[VIP])
    )
    return replace(plain.SETTINGS, listeners=listeners, flows=1 << 12)


class SplicingBalancer(Balancer):
    """A SplicingBalancer is a Balancer with services whose handshakes gale answers."""

    @cached_property
    def hellos(self) -> list[Any]:
        """Return the entries of `hellos`, whose memory is shared with the kernel."""
        table = self.table("hellos")
        memory = table.mmap()
        return [table.Leaf.from_buffer(memory, number * table.stride) for number in range(table.max_entries)]

    def traffic(self) -> dict[str, tuple[int, ...]]:
        return {}

    def _run(self, program_fd: int, actions: Any, packet: bytes) -> Outcome:
        """Check only the verdict. The traffic counters also have the segments that gale builds."""
        before = self.counters()
        run = plain.run_program(program_fd, packet)
        (verdict,) = (name for name, count in self.counters().items() if count != before[name])
        if verdict == "cookie_sent" and self.settings.floating and run.returned == actions[plain.Action.PASS]:
            run, actions = plain.run_program(self.program.fds["gale_reset"], run.packet), plain.TC_ACTIONS
        assert run.returned == actions[plain.Action.REPLY if verdict == "to_holder" else plain.ACTIONS[verdict]]
        return Outcome(verdict, run.packet)

    def serve(self, **changes: dict[str, Any]) -> None:
        self.table("server_names").clear()
        self.begin(settings_with(**changes))


@pytest.fixture(scope="module")
def own_namespace(bpf: None) -> Iterator[str]:
    """The programs send some segments as copies, which really leave on lo."""
    with namespaces("frames") as (name,):
        yield name


@pytest.fixture(scope="module")
def programs(bpf: None) -> SplicingBalancer:
    return SplicingBalancer(settings_with(), with_dsr=False)


@pytest.fixture
def lb(programs: SplicingBalancer, own_namespace: str) -> Iterator[SplicingBalancer]:
    for name in ("server_names", "logged_flows", "finished", "uplink", "cached_splices"):
        programs.table(name).clear()
    clear_globals(programs.program.maps, "unproved_segments", "spent_cookies")
    for hello in programs.hellos:
        hello.word = 0
    programs.reset()
    with namespace(own_namespace):
        yield programs


def stamps(own: int, echo: int) -> Options:
    return [NOP, NOP, ("Timestamp", (own % NUMBERS, echo % NUMBERS))]


def syn_options(mss: int, scale: int, own: int, echo: int) -> Options:
    return [("MSS", mss), NOP, NOP, ("SAckOK", b""), NOP, ("WScale", scale), *stamps(own, echo)]


def tcp_of(outcome: Outcome) -> TCP:
    return Ether(outcome.packet)[TCP]


@dataclass
class Connection:
    """A Connection builds the frames of both of its ends. `sent` and `received` count bytes from the first."""

    lb: Balancer
    version: int = 4
    port: int = TLS
    sport: int = SPORT
    tags: tuple[Packet, ...] = ()
    first: int = FIRST
    source: str = SOURCE
    node: str = NODE_A
    target: int = 0
    cookie: int = 0

    @property
    def mss(self) -> int:
        return 1460 if self.version == 4 else 1440

    def _frame(
        self, macs: tuple[str, str], ends: tuple[str, str], data: bytes, more: dict[str, Any], **tcp: Any
    ) -> Packet:
        tcp |= {name: tcp[name] % NUMBERS for name in ("seq", "ack")}
        return FrameBuilder(self.version).frame(macs, ends, TCP(**tcp), data, **more)

    def from_client(self, flags: str, sent: int = 0, received: int = 0, data: bytes = b"", **tcp: Any) -> Packet:
        tcp = {"options": stamps(CLIENT_STAMP, self.cookie), "window": 100, **tcp}
        numbers = {"seq": self.first + sent, "ack": self.cookie + received, "sport": self.sport, "dport": self.port}
        more = {"tags": self.tags, "ttl": 64}
        return self._frame((ROUTER_MAC, PUBLIC_MAC), (CLIENT, VIP), data, more, flags=flags, **numbers, **tcp)

    def to_client(self, flags: str, sent: int, received: int, data: bytes = b"", ttl: int = 63, **tcp: Any) -> Packet:
        numbers = {"seq": self.cookie + sent, "ack": self.first + received, "sport": self.port, "dport": self.sport}
        more = {"tags": self.tags, "ttl": ttl}
        return self._frame((PUBLIC_MAC, ROUTER_MAC), (VIP, CLIENT), data, more, flags=flags, **numbers | tcp)

    def to_node(self, flags: str, sent: int, received: int, data: bytes = b"", ttl: int = 63, **tcp: Any) -> Packet:
        numbers = {"seq": self.first + sent, "ack": NODE_FIRST + received, "sport": self.sport, "dport": self.target}
        macs, ends = (PRIVATE_MAC, NODE_MACS[self.node]), (self.source, self.node)
        return self._frame(macs, ends, data, {"ttl": ttl}, flags=flags, **numbers | {"window": 100} | tcp)

    def from_node(self, flags: str, sent: int = 0, received: int = 0, data: bytes = b"", **tcp: Any) -> Packet:
        tcp = {"options": stamps(NODE_STAMP, CLIENT_STAMP), "window": 100, **tcp}
        numbers = {"seq": NODE_FIRST + sent, "ack": self.first + received, "sport": self.target, "dport": self.sport}
        macs, ends = (NODE_MACS[self.node], PRIVATE_MAC), (self.node, self.source)
        return self._frame(macs, ends, data, {"ttl": 64}, flags=flags, **numbers, **tcp)

    def syn(self) -> Outcome:
        self.cookie = 0
        outcome = self.lb.public(
            self.from_client("S", -1, options=syn_options(self.mss, CLIENT_SCALE, CLIENT_STAMP, 0))
        )
        if outcome.verdict == "cookie_sent":
            self.cookie = tcp_of(outcome).seq + 1
        return outcome

    def send_first(self, data: bytes, sent: int = 0) -> Outcome:
        """Send a segment, and note the node and the port if it becomes a SYN."""
        outcome = self.lb.public(self.from_client("A", sent, data=data))
        if outcome.verdict == "opened":
            self.target = tcp_of(outcome).dport
            self.node = next(node for node, mac in NODE_MACS.items() if mac == Ether(outcome.packet).dst)
        return outcome

    def accept(self) -> Outcome:
        options = syn_options(self.mss, NODE_SCALE, NODE_STAMP, CLIENT_STAMP)
        return self.lb.private(self.from_node("SA", -1, options=options))

    def open(self, name: str = "blog.example") -> int:
        """Make the whole handshake, and return the number of bytes that the client has sent."""
        hello = client_hello(name)
        verdicts = [step.verdict for step in (self.syn(), self.send_first(hello), self.accept())]
        verdicts.append(self.lb.private(self.from_node("A", 0, len(hello))).verdict)
        assert verdicts == ["cookie_sent", "opened", "hello_sent", "returned"]
        return len(hello)


def test_cookies_pass_during_a_change_of_the_key_and_the_old_key_ends(lb: SplicingBalancer) -> None:
    stages = [SigningKeys(), SigningKeys(b"", b"new"), SigningKeys(b"new", b""), SigningKeys(b"new", b"new")]
    for port, (before, after) in enumerate(product(reversed(stages), repeat=2), SPORT):  # It ends with the usual keys.
        connection = Connection(lb, sport=port)
        write_keys(lb.program.maps, before)
        connection.syn()
        write_keys(lb.program.maps, after)
        verdict = connection.send_first(client_hello("blog.example")).verdict
        assert (verdict == "opened") == (before.current in (after.current, after.other))


def built_by_gale(frame: Packet) -> Packet:
    """Give a frame the IP fields of gale's own segments."""
    ip = packet_of(frame)
    if ip.version == 4:
        ip.id, ip.flags = 0, "DF"
    else:
        ip.fl = 0
    return frame


@every_version
@pytest.mark.parametrize("tags", [(), (Dot1Q(vlan=7),), (Dot1AD(vlan=7), Dot1Q(vlan=9))], ids=len)
def test_every_segment_of_a_handshake(lb: Balancer, version: int, tags: tuple[Packet, ...]) -> None:
    ends, hello = Connection(lb, version, tags=tags), client_hello("blog.example")
    synack = ends.syn()
    options = syn_options(ends.mss, 9, ends.cookie, CLIENT_STAMP)
    synack.must_be("cookie_sent", built_by_gale(ends.to_client("SA", -1, 0, ttl=64, window=16384, options=options)))
    assert ends.send_first(b"").verdict == "hello_kept"
    options = [*stamps(ends.cookie, CLIENT_STAMP), NOP, NOP, ("SAck", (FIRST + 20 - NUMBERS, FIRST + 30 - NUMBERS))]
    ends.send_first(hello[20:30], 20).must_be(
        "hello_acked", built_by_gale(ends.to_client("A", 0, 0, ttl=64, window=32, options=options))
    )
    assert not lb.flows.entries()

    syn, options = ends.send_first(hello), syn_options(ends.mss, CLIENT_SCALE, CLIENT_STAMP, 0)
    assert ends.target == BLOG
    syn.must_be("opened", built_by_gale(ends.to_node("S", -1, 0, ack=0, window=12800, options=options)))
    options = stamps(CLIENT_STAMP, NODE_STAMP)
    ends.accept().must_be("hello_sent", built_by_gale(ends.to_node("PA", 0, 0, hello, ttl=64, options=options)))
    ends.lb.public(ends.from_client("A", len(hello), data=b"more")).must_be(
        "forwarded", ends.to_node("A", len(hello), 0, b"more", options=options)
    )


@every_version
@pytest.mark.parametrize("name", ["blog.example", "shop.example", "other.example"])
@pytest.mark.parametrize("padding", [2, 1, 0], ids=["usual", "odd", "first"])
def test_numbers_are_translated_in_both_directions(lb: Balancer, version: int, name: str, padding: int) -> None:
    """Timestamps may lie at any offset. The service shop is logged."""
    ends = Connection(lb, version)
    sent = ends.open(name)

    def options(own: int, echo: int, *edges: int) -> Options:
        blocks = [("SAck", tuple(edge % NUMBERS for edge in edges))] if edges else []
        return [*[NOP] * padding, *stamps(own, echo)[2:], *blocks]

    for verified in (False, True):
        frame = ends.from_node("PA", 5, sent, b"odd", options=options(NODE_STAMP + 4, 9, 70, 80))
        expected = ends.to_client("PA", 5, sent, b"odd", window=400, options=options(ends.cookie + 4, 9, 70, 80))
        lb.private(frame, verified).must_be("returned", expected)
    for edges in ((), (2, 8), (20, 30, 10, 15, 2, 8)):
        before = options(9, ends.cookie + 4, *(ends.cookie + edge for edge in edges))
        after = options(9, NODE_STAMP + 4, *(NODE_FIRST + edge for edge in edges))
        frame = ends.from_client("PA", sent, 1, b"odd", options=before)
        lb.public(frame).must_be("forwarded", ends.to_node("PA", sent, 1, b"odd", options=after))


@every_version
@pytest.mark.parametrize("name", ["blog.example", "shop.example"])
def test_a_segment_after_a_pause_refreshes_its_flow_and_its_return_route(lb: Balancer, version: int, name: str) -> None:
    ends, router = Connection(lb, version), "02:00:00:00:01:77"
    sent = ends.open(name)
    frame = ends.from_client("A", sent)
    for _ in range(2):  # The first one lets the fast path take over.
        lb.public(frame)
    lb.idle(100)
    frame[Ether].src = router
    lb.public(frame).must_be("forwarded", ends.to_node("A", sent, 0, options=stamps(CLIENT_STAMP, NODE_STAMP)))
    assert [entry.age_s < 50 for table in (lb.flows, lb.returns) for entry in table.entries()] == [True, True]
    assert Ether(lb.private(ends.from_node("A", 0, sent)).packet).dst == router


@every_version
def test_the_log_counts_the_bytes_of_a_spliced_connection(lb: Balancer, version: int) -> None:
    ends = Connection(lb, version)
    sent = ends.open("shop.example")
    for number in range(5):
        lb.public(ends.from_client("A", sent + 10 * number, data=bytes(10)))
        lb.private(ends.from_node("A", 300 * number, sent, bytes(300)))
    kernel = KernelRecords(lb.program, lambda: FlowClassifier(FlowTables(lb.program, lb.maps, lb.settings)))
    at_once(kernel.sweep())
    ((_, logged),) = lb.table("logged_flows").entries()
    assert list(logged.record.bytes) == [sent + 50, 1_500]


@every_version
def test_an_icmp_error_quotes_the_nodes_own_sequence_number(lb: Balancer, version: int) -> None:
    ends, builder = Connection(lb, version), FrameBuilder(version)
    sent = ends.open()
    quote = bytes(packet_of(ends.to_client("A", 5, sent)))[: (20 if version == 4 else 40) + 8]
    kind = (3, 4) if version == 4 else (2, 0)
    outcome = lb.public(builder.error_from_router(quote, kind=kind))
    original = packet_of(ends.from_node("A", 5, sent, options=[]))
    setattr(original, "ttl" if version == 4 else "hlim", 63)
    outcome.must_be("error_forwarded", builder.error_to_node(bytes(original)[: len(quote)], kind=kind))


def test_only_a_right_cookie_with_a_right_checksum_opens_a_flow(lb: Balancer) -> None:
    ends = Connection(lb, port=WEB)
    ends.syn()
    forged = [replace(ends, cookie=(ends.cookie - 1 ^ 1 << bit) + 1) for bit in range(32)]
    forged += [replace(ends, first=FIRST + 1), replace(ends, sport=SPORT + 1), replace(ends, version=6)]
    assert {other.send_first(b"data").verdict for other in forged} == {"no_flow", "cookie_unproved"}
    assert lb.public(bytes(ends.from_client("A", data=b"data"))[:-1] + b"x").verdict == "bad_checksum"
    assert not lb.flows.entries()
    assert ends.send_first(b"data").verdict == "opened"
    assert bytes(tcp_of(ends.accept()).payload) == b"data"


@pytest.mark.parametrize(
    ("data", "after_s", "last"), [(b"later", 2, "no_flow"), (b"", 20, "cookie_unproved"), (b"", 40, "no_flow")]
)
def test_a_later_segment_waits_for_the_first_but_not_for_ever(
    lb: Balancer, data: bytes, after_s: int, last: str
) -> None:
    """A client repeats later data three times only if the first was acknowledged, as by a previous holder.

    It also sends a bare ACK for each of that holder's keepalives, while its first segment is still to be repeated.
    """
    ends, seen = Connection(lb), lb.table("globals").field("unproved_segments").cast("I")
    ends.syn()
    for verdict in ("cookie_unproved", "cookie_unproved", last):
        assert ends.send_first(data, 1000).verdict == verdict
        for at in range(0, len(seen), 3):  # Each entry has a fingerprint, a time and a count.
            if seen[at + 2]:
                seen[at + 1] = lb.jiffies(-after_s)


def test_an_old_flow_does_not_get_the_acks_of_a_connection_with_a_new_cookie(lb: Balancer) -> None:
    """Its node would reset the new connection or keep it waiting. After a move, a standby's copy can be such a flow."""
    old, new = Connection(lb), Connection(lb, first=FIRST + 5_000)
    sent = old.open()
    lb.public(old.from_client("FA", sent))
    lb.private(old.from_node("FA", 0, sent + 1))
    new.syn()
    lb.idle(1)
    assert new.send_first(b"", 216).verdict == "cookie_unproved"
    assert new.send_first(client_hello("blog.example")).verdict == "opened"


@every_version
@pytest.mark.parametrize(("service", "name"), [("blog", "blog.example"), ("rest", "other.example")])
def test_an_access_list_applies_to_its_own_service(lb: SplicingBalancer, version: int, service: str, name: str) -> None:
    refused, served = Connection(lb, version), Connection(lb, version, sport=SPORT + 1)
    sent, served_sent = refused.open(name), served.open("shop.example")
    lb.serve(**{service: {"access": NOBODY}})
    assert lb.public(refused.from_client("A", sent)).verdict == "denied"
    assert lb.public(served.from_client("A", served_sent)).verdict == "forwarded"
    refused = Connection(lb, version, sport=SPORT + 2)
    refused.syn()
    reset = built_by_gale(refused.to_client("R", 0, 0, ttl=64, ack=0, window=0))
    refused.send_first(client_hello(name)).must_be("name_denied", reset)
    Connection(lb, version, sport=SPORT + 3).open("shop.example")


def test_a_client_that_no_service_would_accept_gets_no_synack(lb: SplicingBalancer) -> None:
    ends = Connection(lb)
    sent = ends.open()
    lb.maps.access.set_bans(0, {CLIENT})
    assert Connection(lb, sport=SPORT + 1).syn().verdict == "banned"
    assert lb.public(ends.from_client("A", sent)).verdict == "banned"
    lb.maps.access.set_bans(0, set())
    lb.serve(**{listener.service: {"access": NOBODY} for listener in LISTENERS})
    assert {Connection(lb, port=port, sport=SPORT + 1).syn().verdict for port in (TLS, WEB)} == {"denied"}


def test_the_next_connection_from_a_port_can_have_another_name(lb: Balancer) -> None:
    for number, (name, target) in enumerate([("blog", BLOG), ("shop", SHOP), ("other", REST), ("blog", BLOG)]):
        ends = Connection(lb, first=number * 100_000)
        sent = ends.open(f"{name}.example")
        assert (ends.target, len(lb.flows.entries())) == (target, 1)
        assert lb.public(ends.from_client("R", sent)).verdict == "forwarded"


@every_version
def test_each_port_of_a_range_routes_by_name(lb: SplicingBalancer, version: int) -> None:
    """The ranges overlap in part. One client port has a connection to each of their ports at the same time."""
    ranges = {"shop": range(7000, 7002), "blog": range(7001, 7003)}
    listeners = tuple(
        Listener(name, address, port, "tcp", port, options=ListenerOption.IN_RANGE, server_names=(f"{name}.example",))
        for name, ports in ranges.items()
        for address in (VIP, SIX[VIP])
        for port in ports
    )
    lb.table("server_names").clear()
    lb.begin(replace(settings_with(), listeners=listeners))
    lb.set_slots(NODE_B, "blog")
    nodes, opened = {"shop": NODE_A, "blog": NODE_B}, []
    for sport, (name, ports) in enumerate(ranges.items(), SPORT):
        for port in ports:
            ends = Connection(lb, version, port=port, sport=sport)
            opened.append((ends, ends.open(f"{name}.example")))
            assert (ends.node, ends.target) == (nodes[name], port)
    for ends, sent in opened * 2:  # The second round finds the translations in the fast path's cache.
        expected = ends.to_node("A", sent, 0, options=stamps(CLIENT_STAMP, NODE_STAMP))
        lb.public(ends.from_client("A", sent)).must_be("forwarded", expected)
        expected = ends.to_client("A", 0, sent, window=400, options=stamps(ends.cookie, CLIENT_STAMP))
        lb.private(ends.from_node("A", 0, sent)).must_be("returned", expected)
    outside = Connection(lb, version, port=7002, sport=SPORT + 2)
    outside.syn()
    assert outside.send_first(client_hello("shop.example")).verdict == "unknown_name"


def test_a_client_waits_ten_seconds_for_a_service_to_get_a_member(lb: Balancer) -> None:
    served, late, hello = Connection(lb), Connection(lb, sport=SPORT + 1), client_hello("blog.example")
    lb.set_slots(None, "blog")
    for ends in (served, late):
        ends.syn()
        assert ends.send_first(hello).verdict == "no_node"
    (opening,) = (entry.opening for entry in lb.hellos if entry.word and entry.opening.cookie == late.cookie % NUMBERS)
    opening.first_call = lb.jiffies(-11)
    late.send_first(hello).must_be("splice_failed", built_by_gale(late.to_client("R", 0, 0, ttl=64, ack=0, window=0)))
    lb.set_slots(NODE_A, "blog")
    assert served.send_first(hello).verdict == "opened"
    assert bytes(tcp_of(served.accept()).payload) == hello


def test_a_named_connection_with_a_proxy_header_outlives_its_nodes_cookie(lb: SplicingBalancer) -> None:
    """The flags for a name and for expired cookies have the bits that mean two FINs in a return path."""
    lb.serve(blog={"options": ListenerOption.PROXY_PROTOCOL})
    ends, hello = Connection(lb), client_hello("blog.example")
    ends.syn()
    header_size = FIRST - 1 - tcp_of(ends.send_first(hello)).seq
    assert lb.private(ends.from_node("SA", -1, -header_size)).verdict == "hello_sent"
    assert lb.private(ends.from_node("A", 0, len(hello))).verdict == "returned"
    wipe(lb.program.maps, "cookie_filter")
    for _ in range(3):
        lb.idle(2)
        assert lb.public(ends.from_client("A", len(hello))).verdict == "forwarded"
    (flow,) = lb.flows.entries()
    assert "established" in flow.flags
    assert "ended" not in flow.flags


def test_neither_a_syn_nor_a_late_copy_of_the_hello_starts_a_connection_again(lb: Balancer) -> None:
    ends, hello = Connection(lb), client_hello("blog.example")
    ends.open()
    assert replace(ends, first=5).syn().verdict == "forwarded"
    assert lb.public(ends.from_client("R", len(hello))).verdict == "forwarded"
    lb.idle(30)
    assert tcp_of(ends.send_first(hello)).flags == "A"


@every_version
@pytest.mark.parametrize("port", [TLS, WEB])
def test_a_late_copy_of_the_hello_is_not_repeated_after_its_entries_are_reused(
    lb: Balancer, version: int, port: int
) -> None:
    ends = Connection(lb, version, port)
    for connection in (ends, Connection(lb, version, port, first=5)):
        assert lb.public(connection.from_client("R", connection.open())).verdict == "forwarded"
    assert tcp_of(ends.send_first(client_hello("blog.example"))).flags == "A"


@pytest.mark.parametrize("port", [TLS, WEB])
def test_a_new_connection_with_the_cookie_of_an_ended_one_reaches_a_node(lb: Balancer, port: int) -> None:
    """Equal first sequence numbers force the coincidence. With different ones, it has a chance of 1 in 65,536."""
    ends, hello = Connection(lb, port=port), client_hello("blog.example")
    sent = ends.open()
    assert lb.public(ends.from_client("R", sent)).verdict == "forwarded"
    again = Connection(lb, port=port)
    again.syn()
    assert tcp_of(again.send_first(hello)).flags == "S"


def test_a_client_that_gives_up_leaves_no_connection_on_the_node(lb: Balancer) -> None:
    ends = Connection(lb, port=WEB)
    ends.syn()
    ends.send_first(b"")
    assert lb.public(ends.from_client("R", 1 << 20)).verdict == "splice_awaited"
    assert lb.public(ends.from_client("R")).verdict == "forwarded"
    ends.accept().must_be("node_reset", built_by_gale(ends.to_node("R", 0, 0, ttl=64, ack=0, window=0)))


def test_a_silent_node_gets_the_syn_again_is_then_replaced_and_at_last_given_up(lb: SplicingBalancer) -> None:
    ends, hello = Connection(lb), client_hello("blog.example")
    lb.set_owners([1, 2] * (plain.SLOTS // 2), "blog")
    ends.syn()
    assert ends.send_first(hello).verdict == "opened"
    silent = ends.node
    (opening,) = (entry.opening for entry in lb.hellos if entry.word)
    opening.called = opening.first_call = lb.jiffies(-1)
    lb.idle(0.6)
    assert (ends.send_first(hello).verdict, {silent, ends.node}) == ("opened", {NODE_A, NODE_B})
    opening.first_call = lb.jiffies(-11)
    ends.send_first(hello).must_be("splice_failed", built_by_gale(ends.to_client("R", 0, 0, ttl=64, ack=0, window=0)))
    assert not lb.flows.entries()


def test_a_refusing_member_is_ejected_and_the_client_is_asked_to_send_again(lb: Balancer) -> None:
    ends, hello = Connection(lb), client_hello("blog.example")
    lb.set_owners([1, 2] * (plain.SLOTS // 2), "blog")
    ends.syn()
    ends.send_first(hello)
    refusing, options = ends.node, stamps(ends.cookie, CLIENT_STAMP)
    keepalive = built_by_gale(ends.to_client("A", -1, 0, b"\0", window=32, options=options))
    lb.private(ends.from_node("RA", -NODE_FIRST, options=[])).must_be("retry_asked", keepalive)
    assert [outlier.ejected for _, outlier in lb.table("outliers").entries()] == [1]
    assert (ends.send_first(b"", len(hello)).verdict, {refusing, ends.node}) == ("opened", {NODE_A, NODE_B})
    assert bytes(tcp_of(ends.accept()).payload) == hello


def test_each_named_service_balances_in_its_own_way(lb: SplicingBalancer) -> None:
    lb.serve(blog={"options": ListenerOption.ROUND_ROBIN}, shop={"affinity": True})
    weights = {1: 1, 2: 1}
    owners = rebalance(SlotTable.empty(plain.SLOTS), weights).owners
    lb.maps.slots.assign("blog", owners, round_of(owners, pack_weights(weights)))
    lb.maps.slots.assign("shop", owners)
    nodes = []
    for number, name in enumerate(["blog"] * 4 + ["shop"] * 8):
        ends = Connection(lb, sport=SPORT + number)
        ends.open(f"{name}.example")
        nodes.append(ends.node)
    assert nodes[0] == nodes[2] != nodes[1] == nodes[3]
    assert len(set(nodes[4:])) == 1


def test_least_connections_counts_the_flows_of_a_named_service(lb: SplicingBalancer) -> None:
    lb.serve(blog={"options": ListenerOption.LEAST_CONNECTIONS})

    def recount(*owners: int) -> list[int]:
        lb.set_owners(owners * (plain.SLOTS // len(owners)), "blog")
        tables = {lb.maps.directory.numbers["blog"]: lb.maps.slots.tables["blog"].owners}
        list(ConnectionCounts(lb.program).recount(tables))
        return sorted(count.open for _, count in lb.table("connection_counts").entries())

    for number in range(3):
        Connection(lb, sport=SPORT + number).open()
    assert recount(1, 2) == [0, 3]
    ends = Connection(lb, sport=SPORT + 3)
    ends.open()
    assert (ends.node, recount(1, 2)) == (NODE_B, [1, 3])


def test_each_named_service_has_its_own_idle_timeout(lb: SplicingBalancer) -> None:
    """A SYN goes to the node of an open flow, and gets a cookie once that flow has expired."""
    lb.serve(blog={"idle_timeout_s": 86_400})
    blog, shop = Connection(lb), Connection(lb, sport=SPORT + 1)
    blog.open()
    shop.open("shop.example")
    lb.idle(10 * 3_600)
    assert [ends.syn().verdict for ends in (blog, shop)] == ["forwarded", "cookie_sent"]


def test_the_log_and_the_counters_have_the_bytes_that_were_kept(lb: Balancer) -> None:
    ends = Connection(lb)
    number = lb.maps.directory.numbers["shop"]
    before = lb._traffic("service_traffic", number)
    sent = ends.open("shop.example")
    packets, size, *_ = (now - then for now, then in zip(lb._traffic("service_traffic", number), before, strict=True))
    assert (packets, size) == (2, 64 + 52 + sent)
    lb.private(ends.from_node("FA", 0, sent, b"reply"))
    lb.public(ends.from_client("FA", sent, 6, b"bye"))
    lb.idle(1)
    records = KernelRecords(lb.program, lambda: FlowClassifier(FlowTables(lb.program, lb.maps, lb.settings)))
    at_once(records.sweep())
    (record,) = (record for batch in records.take_finished() for _, record in batch.matching(Query()))
    assert (record.service, record.ended_by) == ("shop", "server_closed")
    assert (record.bytes_in, record.bytes_out) == (sent + 3, 5)


def test_the_synack_takes_the_route_to_the_client_and_fits_the_narrowest_node(lb: Balancer) -> None:
    gateway, uplink = "02:00:00:00:01:aa", lb.table("uplink")
    lb.table("client_routes").update(key((bytes(4), 0)), entry(RouteKind.ROUTER, bytes.fromhex("0200000001aa"), 5))
    uplink.update(0, uplink.Leaf(ways=1, ways_until=lb.jiffies(600)))
    for mtu, mss in ((1420, 1380), (600, 1240), (9000, 1460)):
        lb.set_node(2, NODE_B, mtu=mtu)
        synack = Ether(Connection(lb).syn().packet)
        assert (synack.dst, synack[Dot1Q].vlan, synack[TCP].options[0]) == (gateway, 5, ("MSS", mss))


@pytest.mark.thorough("a build of its own")
def test_a_routed_load_balancer_answers_only_while_it_holds_a_source(own_namespace: str) -> None:
    source = "10.0.0.50"
    floating = FloatingAddress((VIP, SIX[VIP]), (source, f"2001:db8:ffff::{source}"), routed=True)
    settings = replace(settings_with(), floating=(floating,))
    lb = SplicingBalancer(settings, with_dsr=False)
    write_sources(lb.table("sources"), settings, None)
    addresses = AddressAnnouncer(settings, lb.program.maps)
    with closing(addresses), namespace(own_namespace):
        assert Connection(lb).syn().verdict == "not_held"
        addresses.serve(0, 1 << 40)
        for version in (4, 6):
            ends = Connection(lb, version, source=source)
            sent = ends.open()
            expected = ends.to_node("A", sent, 0, options=stamps(CLIENT_STAMP, NODE_STAMP))
            lb.public(ends.from_client("A", sent)).must_be("forwarded", expected)
        ends = Connection(lb, port=WEB, sport=SPORT + 1, source=source)
        steps = ends.syn(), ends.send_first(b""), ends.accept(), ends.send_first(b"")
        assert [step.verdict for step in steps] == ["cookie_sent", "opened", "hello_sent", "forwarded"]
        addresses.serve(0, 0)
        assert ends.send_first(b"request").verdict == "not_held", "another load balancer would accept it too"
        addresses.serve(0, 1 << 40)
        assert ends.send_first(b"request").verdict == "forwarded"
