"""Test gale's probes and resets with Linux's connection tracking on both sides.

The client's machine masquerades its connections, and the node's machine publishes its port, as Docker does.
"""

import asyncio
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

import pytest

from gale.core.forwarding.plan import ClearNode, SetNode, SetSlots
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.flows import inherited
from gale.dataplane.flows.entry_state import flags, flags_of
from gale.dataplane.flows.table import forget, table_slices
from gale.dataplane.settings import Listener, ListenerOption, Splicing
from gale.types import FlowChoice
from tests.packet.live import SLOTS, WEB, WEB_ON_NODES, add_node, reachable, verdicts_since
from tests.packet.network import Ends, namespace, run
from tests.packet.sockets import expect_reset, reset_at_close, vanish
from tests.packet.two_balancers import (
    FIRST,
    FLOATING,
    FOR_EVER_MS,
    Cluster,
    Pair,
    assert_alive,
    mirror_between,
    running_pair,
    settled,
)
from tests.support.timeouts import eventually, is_readable

pytestmark = [pytest.mark.timeout(240), pytest.mark.thorough("waits")]

PROXIED, SPLICED = 7001, 7002
CONTAINER, CONTAINER_PORT = "172.17.0.2", 7003
GIB = 1 << 30
SETTINGS = replace(
    FIRST,
    listeners=(
        *FIRST.listeners,
        Listener("web", FLOATING, PROXIED, "tcp", WEB_ON_NODES, options=ListenerOption.PROXY_PROTOCOL),
        Listener("web", FLOATING, SPLICED, "tcp", WEB_ON_NODES, cookies=Splicing.COOKIES_ALWAYS),
    ),
)
NAT = f"""table ip docker {{
    chain masquerading {{ type nat hook postrouting priority 100; ip saddr {CONTAINER} masquerade; }}
    chain ports {{ type nat hook prerouting priority -100; tcp dport {WEB_ON_NODES} redirect to {CONTAINER_PORT}; }}
}}"""
RESETS = "type filter hook input priority 0"
DROPS = "type filter hook input priority 0; meta l4proto tcp ct state invalid drop"
REFUSES_GUESSES = "type filter hook prerouting priority -300; tcp ackseq & 0xfffffff == 0x6a1e notrack"
"""This stands in for Linux before 6.1, which does not translate a segment whose numbers are far in the past."""


def slow(*values: object, name: str) -> object:
    return pytest.param(*values, id=name, marks=pytest.mark.release("waits"))


@dataclass
class Site:
    pair: Pair
    holder: BpfDataplane
    standby: BpfDataplane
    stack: ExitStack

    def filter(self, chain: str) -> None:
        for machine in (self.pair.first.client, self.pair.first.node):
            run("ip", "netns", "exec", machine, "nft", f"table ip wall {{ chain wall {{ {chain}; }}; }}")
            self.stack.callback(run, "ip", "netns", "exec", machine, "nft", "delete table ip wall")

    def connect(self, port: int = WEB, client_port: int = 0) -> Ends:
        source = CONTAINER, client_port
        client, node = self.stack.enter_context(self.pair.first.connection(FLOATING, port, CONTAINER_PORT, source))
        if port == PROXIED:
            node.recv(100)
        talk([(client, node)])
        return client, node

    def replicate(self) -> None:
        for part in self.holder.sharing.everything():
            assert not self.standby.sharing.adopt(part)

    def outdate_copies(self) -> None:
        """Set the copies' numbers back, as if each connection had transferred another amount since."""
        sequences = self.standby._program.maps["sequences"]
        for count, index in enumerate(flows(self.standby)):
            known = sequences[index]
            known.awaited -= count % 4 * GIB
            known.next -= count // 4 % 4 * GIB
            sequences[index] = known

    @contextmanager
    def moved(self) -> Iterator[None]:
        """Move the address, and leave its former holder without flows, as after a reboot."""
        self.holder.serve_address(0, 0)
        self.holder.flows.inherited.rounds.stop()
        remove_flows(self.holder)
        self.pair, self.holder, self.standby = Pair(self.pair.second, self.pair.first), self.standby, self.holder
        with namespace(self.pair.first.balancer):
            self.holder.serve_address(0, FOR_EVER_MS)
            yield

    def count(self, flag: str) -> int:
        return sum(bool(bits & flags()[flag]) for bits in flows(self.holder).values())

    async def all_have_answered(self) -> None:
        await eventually(lambda: self.count("ended") or self.count("unproven") == self.count("claimed"), pause_s=0.3)
        assert not self.count("ended")


def flows(balancer: BpfDataplane) -> dict[int, int]:
    """Return the flags of each flow, by its index in `returns`."""
    parts = table_slices(balancer._program.maps["returns"])
    return {part.first + index: flags_of(part.words[index]) for part in parts for index in part.used}


def remove_flows(balancer: BpfDataplane) -> None:
    tables = [balancer._program.maps[name] for name in ("flows", "returns")]
    list(forget(tables, set(balancer.directory.entries)))


def talk(connections: list[Ends]) -> None:
    for client, node in connections:
        assert_alive(client, node)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)  # This sends any delayed ACK now.


@pytest.fixture(scope="module")
def machines(bpf: None) -> Iterator[Cluster]:
    with running_pair(SETTINGS) as (pair, first, second):
        pair.first.ip(pair.first.client, "address", "add", CONTAINER, "dev", "lo")
        for machine in (pair.first.client, pair.first.node):
            run("ip", "netns", "exec", machine, "nft", NAT)
        yield pair, first, second


@pytest.fixture
def site(machines: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(inherited, "SETTLED_S", 1.5)
    pair, first, second = machines
    mirror_between(first, second, is_on=False)
    for balancer, until_ms in ((second, 0), (first, FOR_EVER_MS)):
        remove_flows(balancer)
        balancer.flows.ender.clients.close()  # This drops the repetitions that an earlier test has left.
        balancer.floating.serve(0, until_ms)
    settled(pair, pair.first)
    with ExitStack() as stack:
        yield Site(pair, first, second, stack)


@pytest.mark.parametrize(
    "chain", [pytest.param(RESETS, id="resets"), slow(DROPS, name="drops"), slow(REFUSES_GUESSES, name="strict")]
)
async def test_idle_connections_survive_a_move_a_reboot_and_a_move_back(site: Site, chain: str) -> None:
    site.filter(chain)
    connections = [site.connect(port) for port in (WEB, PROXIED, SPLICED) * 16]
    site.replicate()
    talk(connections)
    site.outdate_copies()
    with site.moved():
        await site.all_have_answered()
    site.replicate()
    with site.moved():
        await site.all_have_answered()
        for _, node in connections:
            node.sendall(b"news")
        assert {client.recv(9) for client, _ in connections} == {b"news"}
        talk(connections)


@pytest.mark.release
async def test_young_connections_survive_a_move(site: Site) -> None:
    """Their copies are half-open. With the PROXY protocol, a client's segment then becomes a probe for its node."""
    mirror_between(site.holder, site.standby)
    connections = [site.connect(port) for port in (WEB, PROXIED, SPLICED) * 16]
    with site.moved():
        await site.all_have_answered()
        await asyncio.to_thread(talk, connections)
        assert (site.count("established"), site.count("ended")) == (len(connections), 0)


@pytest.mark.parametrize("chain", [slow(RESETS, name="resets"), slow(DROPS, name="drops")])
async def test_connections_that_have_lost_an_end_are_still_found(site: Site, chain: str) -> None:
    site.filter(chain)
    without_client, without_node = site.connect(), site.connect()
    site.replicate()
    vanish(without_client[0], without_node[1])
    with site.moved():
        await eventually(lambda: site.count("ended") == 2, pause_s=0.3)
    expect_reset(without_client[1], without_node[0])


@pytest.mark.release("waits")
async def test_a_connection_that_was_aborted_unnoticed_is_found(site: Site) -> None:
    client, _ = site.connect()
    site.replicate()
    reset_at_close(client)
    client.close()
    with site.moved():
        await eventually(lambda: site.count("ended"), pause_s=0.3)


@pytest.mark.parametrize(
    ("chain", "has_moved"),
    [
        pytest.param(REFUSES_GUESSES, False, id="strict"),
        slow(RESETS, True, name="resets, outdated"),
        slow(DROPS, True, name="drops, outdated"),
    ],
)
async def test_both_ends_of_a_killed_flow_are_reset(site: Site, chain: str, has_moved: bool) -> None:
    """After a move, some ends have just answered a probe, and ignore the next one (`tcp_invalid_ratelimit`)."""
    site.filter(chain)
    ends = [end for port in (WEB, PROXIED, SPLICED) * 16 for end in site.connect(port)]
    site.replicate()
    site.outdate_copies()
    with site.moved() if has_moved else namespace(site.pair.first.balancer):
        await eventually(lambda: site.count("unproven") < len(ends) / 2, pause_s=0.1)
        assert await site.holder.flows.kill(FlowChoice()) == len(ends) / 2
        await eventually(lambda: all(map(is_readable, ends)))
    expect_reset(*ends)


@pytest.mark.release("waits")
async def test_the_probes_of_a_killed_flow_spare_the_next_one_at_its_port(site: Site) -> None:
    """With the PROXY protocol, any reset from the node's side would end it."""
    site.filter(REFUSES_GUESSES)
    ends = site.connect(PROXIED, client_port=30_000)
    await asyncio.sleep(2)  # Until then, a new holder resets nothing.
    with namespace(site.pair.first.balancer):
        await site.holder.flows.kill(FlowChoice())
        await eventually(lambda: all(map(is_readable, ends)))
        ends[0].close()
        site.connect(PROXIED, client_port=30_000)
        await eventually(lambda: not site.holder.flows.ender.servers._backlogs)
    assert (site.count("used"), site.count("ended")) == (1, 0)


@pytest.mark.parametrize("chain", [slow(RESETS, name="resets"), slow(DROPS, name="drops")])
def test_a_refused_connection_is_retried(site: Site, chain: str) -> None:
    """The client gets an acknowledgement of something that it has not sent. Node 2 has all slots but a few."""
    net, refusing, before = site.pair.first, "10.0.0.12", site.holder.verdicts()
    site.filter(chain)
    site.holder._program.maps["outliers"].clear()  # The test before this one may have had node 2 ejected.
    net.ip(net.node, "address", "replace", f"{refusing}/24", "dev", "eth0")
    run("ip", "netns", "exec", net.node, "nft", f"insert rule ip docker ports ip daddr {refusing} accept")
    with namespace(net.balancer):
        site.holder.perform(SetNode(2, refusing, None))
        assert reachable(site.holder)
        site.holder.perform(SetSlots("web", (b"\1\0" + b"\2\0" * 31) * (SLOTS // 32)))
        try:
            for _ in range(4):
                site.connect()
        finally:
            add_node(site.holder)
            site.holder.perform(ClearNode(2))
    assert verdicts_since(site.holder, before)["retry_asked"]


def transfer(sender: socket.socket, receiver: socket.socket, size: int) -> None:
    block = memoryview(bytearray(1 << 20))
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: [sender.sendall(block) for _ in range(size >> 20)])
        left = size
        while left:
            received = receiver.recv_into(block, 0, socket.MSG_TRUNC)
            assert received
            left -= received


@pytest.mark.release("it transfers 4.5 GiB")
@pytest.mark.parametrize("direction", [1, -1], ids=["upload", "download"])
async def test_a_long_transfer_survives_moves(site: Site, direction: int) -> None:
    """The connection is idle at the first move, and busy at the second. Each time, its copy is 2.1 GiB behind."""
    ends = site.connect()
    for is_busy in (False, True):
        site.replicate()
        talk([ends])
        transfer(*ends[::direction], 2_200 << 20)
        rest = asyncio.create_task(asyncio.to_thread(transfer, *ends[::direction], is_busy * 200 << 20))
        await asyncio.sleep(0.05)
        with site.moved():
            await rest
            await site.all_have_answered()
    talk([ends])
