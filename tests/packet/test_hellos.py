"""Check that a client's first bytes reach the right server intact, however they arrive and whoever else connects.

A modelled client and node talk through the programs, without the oracle. The ClientHellos in
tests/unit/samples/client-hellos were captured from Chromium, curl and OpenSSL. A second processor is tested only by
imitating its locks and its reuse of an entry.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random

import pytest

from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from gale.dataplane.programs import program
from gale.dataplane.settings import Listener, ListenerOption, Splicing
from gale.linux.bpf.compiler import source
from tests.packet.balancer import clear_globals
from tests.packet.dsr import on_one_cpu
from tests.packet.fuzz import hellos
from tests.packet.fuzz.exchange import HANDSHAKE_ACK, Exchange, Piece, pieces_of
from tests.packet.fuzz.harness import Harness, address_text, kernel_hop
from tests.packet.fuzz.hellos import LONGEST_NAME, SAMPLE_NAME, hello, samples
from tests.packet.fuzz.scenarios import FLOWS, SCENARIOS, SLOTS, START_NS, nodes
from tests.packet.oracle import packed
from tests.packet.oracle.client_hello import LIMIT, server_name
from tests.packet.oracle.cookies import siphash
from tests.packet.oracle.parse import ACK, FIN, RST, SYN
from tests.packet.oracle.proxy import URG, header
from tests.packet.oracle.segments import End, Tcp

ENTRIES = 256
"""The store is smaller than usual, so that few clients fill it."""
ADDRESSES = {4: "192.0.2.70", 16: "2001:db8::70"}
PLAIN, PROXIED, GUARDED = 443, 444, 80
SHOP, BELOW_SHOP, BELOW_EXAMPLE, EVEN, ODD, REST = range(8001, 8007)
MANY = [f"{'*.' * (number % 3 == 0)}site-{number}.test" for number in range(10_000)]
NAMES = {
    SHOP: (SAMPLE_NAME, LONGEST_NAME),
    BELOW_SHOP: ("*.shop.example.com",),
    BELOW_EXAMPLE: ("*.example.com",),
    EVEN: tuple(MANY[::2]),
    ODD: tuple(MANY[1::2]),
    REST: (),
}
"""These are the names of the services on the port PLAIN, by their target port."""
WITH_HEADER = ListenerOption.PROXY_PROTOCOL
LISTENERS = (
    *(Listener(f"to-{port}", "", PLAIN, "tcp", port, server_names=names) for port, names in NAMES.items()),
    Listener("proxied", "", PROXIED, "tcp", SHOP, options=WITH_HEADER, server_names=(SAMPLE_NAME,)),
    Listener("proxied-rest", "", PROXIED, "tcp", REST, options=WITH_HEADER),
    Listener("guarded", "", GUARDED, "tcp", REST, options=WITH_HEADER, cookies=Splicing.COOKIES_ALWAYS),
)
CHROMIUM = samples()["chromium-156-name-last"]
SECRET = b"\xee" * 8

pytestmark = pytest.mark.thorough("it needs the fuzzer's build")
long = pytest.mark.release("it opens thousands of connections")


class Site:
    """A Site is a load balancer whose clocks stand still, with one node for all services."""

    def __init__(self, flows: int = FLOWS) -> None:
        listeners = tuple(replace(entry, address=address) for entry in LISTENERS for address in ADDRESSES.values())
        settings = replace(SCENARIOS["splicing"].settings, listeners=listeners, flows=flows)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(program, "HELLOS", ENTRIES)
            self.harness = Harness(settings, source(), explain=False)
        node = nodes()[1]
        addresses, hops = map(address_text, (node.address, node.address6)), map(kernel_hop, (node.hop4, node.hop6))
        self.harness.maps.set_node(1, *addresses, *hops)
        for service in settings.services:
            self.harness.maps.slots.assign(service, b"\1\0" * SLOTS)
        self.reset()

    def reset(self) -> None:
        self.harness.forget()
        self.harness.set_clocks(START_NS)
        clear_globals(self.harness.program.maps, "hello_debts")
        for name in ("handshakes", "pending_headers"):
            self.harness.program.maps[name].clear()
        self._numbers = itertools.count()

    def wait(self, seconds: float) -> None:
        self.harness.set_clocks(self.harness.now_ns + int(seconds * 10**9))

    def connect(self, stream: bytes, port: int = PLAIN, client: str = "", node_cookies: bool = False) -> Exchange:
        """Make a handshake from a new port. Without an address, the clients use both IP versions by turns."""
        number = next(self._numbers)
        address = packed(client or ("198.51.100.7", "2001:db8:7::7")[number % 2])
        return Exchange(self.harness, (address, 1024 + number), _service(address, port), stream, node_cookies)

    def connect_again(self, earlier: Exchange, stream: bytes) -> Exchange:
        """Make a handshake with another sequence number from the same port, which leads to the same entry."""
        later = Exchange(self.harness, earlier.client, earlier.service, stream)
        later.first = earlier.first + 50_000
        later.send(Tcp(SYN, later.first - 1))
        return later

    def finish(self, exchange: Exchange, pieces: Sequence[Piece] = (), is_node_fast: bool = True) -> int:
        """Deliver the client's bytes, check that one server has got exactly those, and return that server's port."""
        exchange.deliver(pieces or pieces_of(len(exchange.stream)), is_node_fast)
        before = header(exchange.client, exchange.service) if exchange.service[1] != PLAIN else b""
        assert exchange.received == before + exchange.stream, (pieces, exchange.verdicts)
        assert exchange.acknowledged == len(exchange.stream), (pieces, exchange.verdicts)
        exchange.is_lost = lambda: False
        exchange.send(Tcp(RST, exchange.first + len(exchange.stream)))
        self.wait(0.02)
        (port,) = exchange.node_ports
        return port

    def server_for(self, stream: bytes) -> int:
        return self.finish(self.connect(stream))

    def flood(self, addresses: Sequence[str], count: int = 4 * ENTRIES) -> list[Exchange]:
        """Open connections that never finish their ClientHello. They take turns among these addresses."""
        stream = hellos.in_records(hellos.message([hellos.extension(35, SECRET * 400)]))
        flood = [
            self.connect(stream, client=address) for address in itertools.islice(itertools.cycle(addresses), count)
        ]
        for exchange in flood:
            exchange.send_piece(HANDSHAKE_ACK)
            exchange.send_piece((0, 80))
        return flood

    def entries_in_use(self) -> list[int]:
        return [index for index, word in enumerate(self.harness.hello_words) if word >> FLAGS_SHIFT & flags()["used"]]


def _service(client: bytes, port: int) -> End:
    return packed(ADDRESSES[len(client)]), port


@pytest.fixture(scope="module")
def loaded_site(bpf: None) -> Site:
    return Site()


@pytest.fixture
def site(loaded_site: Site) -> Iterator[Site]:
    loaded_site.reset()
    with on_one_cpu():
        yield loaded_site


def server_of_sample(sample: str) -> int:
    return REST if "without-name" in sample else SHOP


def test_the_oracle_reads_the_samples_and_knows_siphash() -> None:
    names = {sample: server_name(stream) for sample, stream in samples().items()}
    assert names == {sample: SAMPLE_NAME * (server_of_sample(sample) == SHOP) for sample in samples()}
    assert len(names) == 7
    assert siphash(bytes(range(16)), bytes(range(15))) == 0xA129CA6149BE45E5  # This example is in its specification.


@pytest.mark.parametrize("port", [PLAIN, PROXIED])
@pytest.mark.parametrize("sample", samples())
def test_a_hello_in_any_order_needs_no_retransmission(site: Site, sample: str, port: int) -> None:
    stream = samples()[sample]
    pieces = pieces_of(len(stream), (len(stream) // 4, len(stream) // 2, len(stream) * 3 // 4))
    for order, is_node_fast in itertools.product(itertools.permutations(pieces), (True, False)):
        exchange = site.connect(stream, port)
        assert site.finish(exchange, [HANDSHAKE_ACK, *order], is_node_fast) == server_of_sample(sample)
        assert not exchange.retransmissions, order
    assert not site.entries_in_use()


@pytest.mark.parametrize(
    "sample", [pytest.param(name, marks=[] if name == "openssl-3.0" else long) for name in samples()]
)
def test_a_hello_may_be_split_at_any_byte(site: Site, sample: str) -> None:
    stream = samples()[sample]
    for cut, step in itertools.product(range(1, len(stream)), (1, -1)):
        exchange = site.connect(stream)
        pieces = pieces_of(len(stream), [cut])[::step]
        assert site.finish(exchange, [HANDSHAKE_ACK, *pieces], cut % 2 == 0) == server_of_sample(sample)
        assert not exchange.retransmissions, pieces


@pytest.mark.release
@pytest.mark.parametrize("node_cookies", [False, True])
@pytest.mark.parametrize("port", [PLAIN, PROXIED])
@pytest.mark.parametrize("sample", ["chromium-156-name-last", "chromium-156-name-early"])
def test_any_order_survives_the_loss_of_any_one_frame(site: Site, sample: str, port: int, node_cookies: bool) -> None:
    """The frame may be the client's, the node's or gale's. The last ACK of the handshake is reordered too."""
    stream = samples()[sample]
    orders = itertools.permutations([HANDSHAKE_ACK, *pieces_of(len(stream), (100, 1200))])
    for order, is_node_fast in itertools.product(orders, (True, False)):
        for lost in itertools.count():
            exchange, frames = site.connect(stream, port, node_cookies=node_cookies), itertools.count()
            exchange.is_lost = lambda frames=frames, lost=lost: next(frames) == lost  # type: ignore[misc]
            assert site.finish(exchange, order, is_node_fast) == SHOP
            if next(frames) <= lost:
                break


def test_a_hello_may_come_byte_by_byte_or_with_more_gaps_than_are_kept(site: Site) -> None:
    stream = samples()["openssl-3.0"]
    assert site.finish(site.connect(stream), pieces_of(len(stream), range(len(stream)))) == SHOP
    pieces = pieces_of(len(CHROMIUM), range(0, len(CHROMIUM), 100))
    assert site.finish(site.connect(CHROMIUM), [HANDSHAKE_ACK, *pieces[1::2], *pieces[::2]]) == SHOP


def test_bytes_that_have_been_read_cannot_be_replaced(site: Site) -> None:
    """Otherwise a client could show gale one name, and the server another."""
    honest, other = hello("a.shop.example.com"), hello("b.evil.example.com")
    exchange = site.connect(honest)
    exchange.send_piece((0, len(honest) - 1))
    exchange.send(Tcp(ACK, exchange.first, exchange.expected, data=other))
    exchange.let_node_answer()
    assert (exchange.received, exchange.node_ports) == (honest, {BELOW_SHOP})


@pytest.mark.parametrize("size", [1, 2, 5, 6, 100])
def test_records_may_have_any_size(site: Site, size: int) -> None:
    assert site.server_for(hellos.in_records(CHROMIUM[5:], size)) == SHOP


@pytest.mark.parametrize("shift", range(4))
def test_the_hello_that_takes_the_most_steps_is_read_in_one_go(site: Site, shift: int) -> None:
    extensions = [hellos.extension(21)] * 2140
    stream = hellos.in_records(hellos.message([*extensions, hellos.name_extension(LONGEST_NAME)], bytes(shift)), 6)
    assert LIMIT - 150 < len(stream) <= LIMIT
    assert site.finish(site.connect(stream), [HANDSHAKE_ACK, *pieces_of(len(stream))[::-1]]) == SHOP


def test_the_name_must_end_within_the_limit(site: Site) -> None:
    room = LIMIT - len(hello(SAMPLE_NAME))
    assert site.server_for(hello(SAMPLE_NAME, before=room)) == SHOP
    assert site.server_for(hello(SAMPLE_NAME, before=room + 1)) == REST


@pytest.mark.parametrize(
    "start", [b"G", b"\x16\x02", b"\x16\x03\x01\x02\x00\x02", hellos.in_records(hellos.message([]))]
)
def test_bytes_that_rule_out_a_name_are_passed_on_at_once(site: Site, start: bytes) -> None:
    exchange = site.connect(start)
    assert site.finish(exchange) == REST
    assert exchange.verdicts[:2] == ["cookie_sent", "opened"]


def test_the_most_specific_name_wins(site: Site) -> None:
    expected = {
        "SHOP.Example.COM.": SHOP,
        LONGEST_NAME + ".": SHOP,
        "a.shop.example.com": BELOW_SHOP,
        "x." * 118 + SAMPLE_NAME: BELOW_SHOP,
        "xshop.example.com": BELOW_EXAMPLE,
        "example.com": REST,
        "xexample.com": REST,
        "shop.example.co": REST,
        "x" + LONGEST_NAME[1:]: REST,
    } | dict.fromkeys(hellos.INVALID_NAMES, REST)
    assert {name: site.server_for(hello(name)) for name in expected} == expected


def test_names_are_found_among_ten_thousand(site: Site) -> None:
    for number in range(0, len(MANY), 97):
        owner, is_wildcard = (EVEN, ODD)[number % 2], number % 3 == 0
        assert site.server_for(hello(f"site-{number}.test")) == (REST if is_wildcard else owner)
        assert site.server_for(hello(f"www.site-{number}.test")) == (owner if is_wildcard else REST)


@pytest.mark.parametrize(
    ("honest", "attackers"),
    [
        ("198.51.{}.7", ["203.0.113.9"]),
        ("198.51.{}.7", [f"203.0.{network}.9" for network in range(48)]),
        ("2001:db8:{}::7", [f"2001:db8:9:{subnet:x}::9" for subnet in range(4 * ENTRIES)]),
    ],
    ids=["one address", "many networks", "many IPv6 subnets"],
)
def test_clients_that_never_finish_do_not_crowd_out_slow_ones(site: Site, honest: str, attackers: list[str]) -> None:
    """The honest clients have the oldest entries, and each of their networks has just made many connections."""
    addresses = [honest.format(network) for network in range(5)]
    for address in addresses * 40:
        site.finish(site.connect(hello(SAMPLE_NAME), client=address))
    slow = [site.connect(CHROMIUM, client=address) for address in addresses]
    for exchange in slow:
        exchange.send_piece((0, 1400))
        assert exchange.acknowledged == 1400
    site.wait(0.2)
    flood = site.flood(attackers)
    assert len(site.entries_in_use()) == ENTRIES
    assert sum("hello_displaced" in exchange.verdicts for exchange in flood) == len(flood) + len(slow) - ENTRIES
    assert [site.finish(exchange, [(1400, len(CHROMIUM))]) for exchange in slow] == [SHOP] * len(slow)
    assert site.finish(site.connect(CHROMIUM, client=addresses[0])) == SHOP


def test_a_hello_in_one_segment_survives_a_flood_from_its_own_address(site: Site) -> None:
    site.flood(["203.0.113.9"], 2 * ENTRIES)
    exchange = site.connect(samples()["curl-7.88"], client="203.0.113.9")
    exchange.send_piece((0, len(exchange.stream)))
    site.wait(0.02)
    site.flood(["203.0.113.9"])
    exchange.let_node_answer()
    assert (exchange.received, exchange.node_ports) == (exchange.stream, {SHOP})


def test_an_evicted_client_is_left_to_be_reset(site: Site) -> None:
    evicted = site.connect(CHROMIUM, client="203.0.113.9")
    evicted.send_piece((0, 1400))
    site.wait(0.02)
    site.flood(["203.0.113.9"])
    evicted.deliver([(1400, len(CHROMIUM))])
    assert evicted.verdicts[-1] == "no_flow"  # reset.c answers these.
    assert not evicted.sent_to_node


def test_a_reused_entry_reveals_nothing_of_its_earlier_client(site: Site) -> None:
    earlier = site.connect(hellos.in_records(hellos.message([hellos.extension(35, SECRET * 300)] * 2)))
    for piece in pieces_of(2400):
        earlier.send_piece(piece)
    entries = site.entries_in_use()
    later = site.connect_again(earlier, hello(SAMPLE_NAME) + bytes(2000))
    for piece in (HANDSHAKE_ACK, (700, 710), (1500, 1600), (0, 200)):
        later.send_piece(piece)
    assert site.entries_in_use() == entries
    later.let_node_answer()
    assert b"".join(segment.data for segment in later.sent_to_node[:4]) == later.stream[:200] + bytes(110)
    assert not any(b"\xee" in segment.data for segment in later.sent_to_node)


def test_an_earlier_clients_name_does_not_complete_a_hello(site: Site) -> None:
    earlier = site.connect(hello(SAMPLE_NAME))
    earlier.send_piece((0, len(earlier.stream)))
    entries = site.entries_in_use()
    earlier.send(Tcp(RST, earlier.first + len(earlier.stream)))
    later = site.connect_again(earlier, earlier.stream)
    later.send_piece((0, len(later.stream) - 1))
    assert site.entries_in_use() == entries
    assert later.verdicts[-1] == "hello_acked"


def test_bytes_are_not_sent_if_another_processor_reuses_the_entry_while_they_are_copied(site: Site) -> None:
    exchange = site.connect(hello(SAMPLE_NAME))
    exchange.send_piece((0, len(exchange.stream)))
    (index,) = site.entries_in_use()
    site.harness.probes.stolen = index + 1
    exchange.let_node_answer()
    assert not site.harness.probes.stolen
    assert [segment.flags for segment in exchange.sent_to_node] == [SYN]


def test_an_entry_that_another_processor_has_locked_is_neither_written_nor_evicted(site: Site) -> None:
    exchange = site.connect(CHROMIUM, client="203.0.113.9")
    exchange.send_piece((0, 1400))
    (index,), locked = site.entries_in_use(), flags()["locked"] << FLAGS_SHIFT
    site.harness.hello_words[index] |= locked
    exchange.send(Tcp(ACK, exchange.first + 1400, exchange.expected, data=SECRET))
    site.wait(0.02)
    site.flood(["203.0.113.9"])
    site.harness.hello_words[index] &= ~locked
    assert site.finish(exchange, [(1400, len(CHROMIUM))]) == SHOP


def test_connections_never_get_each_others_translation() -> None:
    """The two flows have the same node and port. In a table this small, some pairs also share a cached translation."""
    site = Site(flows=8)
    with on_one_cpu():
        for number in range(250):
            site.reset()
            names = {f"198.51.100.{number}": SAMPLE_NAME, f"203.0.113.{number}": f"www.{SAMPLE_NAME}"}
            pair = [
                Exchange(site.harness, (packed(client), 40000), _service(packed(client), PLAIN), hello(name))
                for client, name in names.items()
            ]
            for exchange in pair:
                exchange.deliver(pieces_of(len(exchange.stream)))
            for exchange in pair * 2:
                exchange.send_piece((len(exchange.stream), len(exchange.stream)))
                assert exchange.node.open
                assert exchange.sent_to_node[-1].ack == exchange.node.open.own


@pytest.mark.parametrize("conversations", [150, pytest.param(1500, marks=long)])
def test_no_spliced_client_can_forge_a_proxy_header(site: Site, conversations: int) -> None:
    """The client sends its own header at any offset, while frames are lost and a node with SYN cookies forgets."""
    rng, right_headers = Random(conversations), 0
    for _ in range(conversations):
        exchange = site.connect(b"", rng.choice((PROXIED, GUARDED)), node_cookies=rng.random() < 0.6)
        exchange.is_lost = lambda: rng.random() < 0.12
        right = header(exchange.client, exchange.service)
        wrong, size = header((exchange.client[0], 1), exchange.service, rng.choice((1, 2))), len(right)
        for step in range(20):
            offset = rng.choice((0, 0, 0, -size, -size, -size - 1, -1, 1, size, len(wrong))) if step else 0
            ack = exchange.expected + (rng.choice((0, 0, 0, offset + size)) if step else 0)
            data = rng.choice((b"", wrong, wrong, b"x" + wrong, wrong[:1], wrong[1:], b"\x16\x03"))
            kind = rng.choice((*[ACK] * 20, SYN, RST, FIN | ACK, URG | ACK))
            exchange.send(Tcp(kind, exchange.first + offset - (kind == SYN), ack, 502, data=data))
            assert not exchange.node.is_misled(right), exchange.verdicts
            if rng.random() < 0.7:
                exchange.let_node_answer()
            assert not exchange.node.is_misled(right), exchange.verdicts
            right_headers += exchange.received.startswith(right)
            if exchange.has_node_cookies and rng.random() < 0.1:
                exchange.node.open = None
            site.wait(rng.choice((0, 0, 0.12)))
    assert right_headers > conversations
