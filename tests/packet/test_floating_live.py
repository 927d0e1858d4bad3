"""Test floating addresses that move between two load balancers, with real neighbours and connections."""

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest
from scapy.layers.l2 import ARP, Ether

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.encoding.packets import TYPE_ARP, announcements
from gale.dataplane.flows import inherited
from gale.dataplane.flows.table import state_of, table_slices
from gale.dataplane.settings import DataplaneSettings
from gale.linux.bpf import jiffies
from gale.linux.netlink import dumps
from gale.rpc.flow_messages import flow_batch, flows_from_batch
from gale.types import SHARED_FLOW_SIZE, FlowChoice, FlowSyncMessage
from tests.packet.balancer import mac
from tests.packet.live import WEB, loaded, started, verdicts_since
from tests.packet.network import CLIENT, CLIENT6, PUBLIC, PUBLIC6, Network, eventually, namespace, one_arm, raw_socket
from tests.packet.restarts import restarted, start_of
from tests.packet.sockets import assert_reset, vanish
from tests.packet.spliced import firewall
from tests.packet.two_balancers import (
    FIRST,
    FLOATING,
    FLOATING6,
    FOR_EVER_MS,
    SOURCE,
    SOURCE6,
    Cluster,
    Pair,
    assert_alive,
    connections,
    give_to_first,
    in_ms,
    mac_of,
    mirror_between,
    moves,
    resolve_mac,
    running_pair,
    settled,
)
from tests.support import timeouts
from tests.support.timeouts import WAIT_S, is_readable

pytestmark = [pytest.mark.timeout(240), pytest.mark.thorough("waits")]

MANY = 400
CONF = Path("/proc/sys/net/ipv4/conf")

both_versions = pytest.mark.parametrize("address", [FLOATING, FLOATING6])


@pytest.fixture(scope="module")
def cluster(bpf: None) -> Iterator[Cluster]:
    with running_pair() as cluster:
        yield cluster


@pytest.fixture
def pair(cluster: Cluster) -> Pair:
    return cluster[0]


@pytest.fixture
def first(cluster: Cluster) -> BpfDataplane:
    """Provide the address's holder. Both flow tables are empty, so that every flow gets its client's port."""
    give_to_first(*cluster)
    return cluster[1]


@pytest.fixture
def second(cluster: Cluster) -> BpfDataplane:
    return cluster[2]


def neighbour_of(pair: Pair, address: str) -> tuple[str, str]:
    """Return the host that resolves a floating address, and the load balancers' interface towards it."""
    return (pair.first.client, "public") if address in (FLOATING, FLOATING6) else (pair.first.node, "private")


def assert_served(pair: Pair, address: str = FLOATING) -> None:
    with ExitStack() as stack:
        assert_alive(*connections(pair, stack, 1, address)[0])


@pytest.mark.parametrize("address", [FLOATING, FLOATING6, SOURCE, SOURCE6])
def test_only_the_holder_answers(pair: Pair, first: BpfDataplane, second: BpfDataplane, address: str) -> None:
    machine, interface = neighbour_of(pair, address)
    assert resolve_mac(pair.first, machine, address) == mac_of(pair.first, interface)
    first.serve_address(0, 0)
    assert resolve_mac(pair.first, machine, address) == ""
    second.serve_address(0, FOR_EVER_MS)
    assert resolve_mac(pair.second, machine, address) == mac_of(pair.second, interface)


def test_arp_replies_end_with_the_lease_while_gale_lb_is_stalled(pair: Pair, first: BpfDataplane) -> None:
    request = bytes(
        Ether(src="02:00:00:00:09:09", dst="ff:ff:ff:ff:ff:ff")
        / ARP(hwsrc="02:00:00:00:09:09", psrc=CLIENT, pdst=FLOATING)
    )
    with raw_socket(pair.first.client, TYPE_ARP) as wire:
        wire.settimeout(0.05)
        until_ms = in_ms(2_000)
        first.serve_address(0, until_ms)  # The lease is never renewed.
        answered, last_asked_ms = 0, 0
        while in_ms(0) < until_ms + 300:
            asked_ms = in_ms(0)
            wire.send(request)
            try:
                while Ether(wire.recv(100))[ARP].op != 2:
                    pass
            except TimeoutError:
                continue
            answered, last_asked_ms = answered + 1, asked_ms
    assert answered
    assert last_asked_ms < until_ms


@both_versions
def test_the_kernel_answers_pings(pair: Pair, first: BpfDataplane, address: str) -> None:
    """A datagram to a closed port stands in for the ping: the ICMP error shows that the kernel has the address."""
    with namespace(pair.first.balancer):  # The datagrams of `resolve_mac` may have used up the limit on ICMP errors.
        (CONF.parent / "icmp_ratelimit").write_text("0")
    with pair.first.datagrams(pair.first.client, "::" if ":" in address else "0.0.0.0") as out:
        out.connect((address, 9))
        out.send(b"")
        with pytest.raises(ConnectionRefusedError):
            out.recv(1)


@both_versions
def test_connections_survive_a_move_of_their_address(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, address: str
) -> None:
    """No gale-lb runs, so the second load balancer has only what the first one's kernel has sent."""
    mirror_between(first, second)
    before = second.verdicts()
    with ExitStack() as stack:
        pairs = connections(pair, stack, MANY, address)
        moves(pair, first, second)
        assert_alive(*reversed(pairs[0]))  # This client only waits, and its node sends first.
        for client, node in pairs:
            assert_alive(client, node)
        counted = verdicts_since(second, before)
        assert counted["flow_mirrored"] == MANY
        assert counted["returned"] >= MANY


def kill_and_await_resets(pair: Pair, second: BpfDataplane, *ends: socket.socket) -> None:
    """Kill the only flow. Ends that have just answered a probe ignore the next, so the event loop has to repeat it."""

    async def kill() -> None:
        assert await second.flows.kill(FlowChoice()) == 1
        await assert_reset(*ends)

    with namespace(pair.second.balancer):
        asyncio.run(kill())


@both_versions
def test_both_ends_of_a_flow_that_is_killed_notice_after_its_address_has_moved(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, address: str
) -> None:
    """Both ends are idle, so the second load balancer knows the flow only from the first one."""
    with ExitStack() as stack:
        ((client, node),) = connections(pair, stack, 1, address)
        route = client.getsockname()[0], "dev", "public"
        pair.second.ip(pair.second.balancer, "route", "replace", *route)
        stack.callback(pair.second.ip, pair.second.balancer, "route", "del", *route)
        assert_alive(client, node)
        assert sum(len(part.entries) for part in first.sharing.changes()) == SHARED_FLOW_SIZE
        assert [second.sharing.adopt(part) for part in first.sharing.everything() if part.entries] == [0]
        moves(pair, first, second)
        leases = second._program.maps["leases"]
        leases[1] = leases.Leaf(until=leases[1].until, since=0)  # The address came long ago, so no flow is awaited.
        kill_and_await_resets(pair, second, client, node)


@both_versions
def test_a_flow_that_is_killed_just_after_a_move_is_reset(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, address: str
) -> None:
    moves(pair, first, second)
    with ExitStack() as stack:
        ((client, node),) = connections(pair, stack, 1, address)
        assert_alive(client, node)
        kill_and_await_resets(pair, second, client, node)


def states(balancer: BpfDataplane) -> dict[int, str]:
    """Return the state of each flow in the table, by its client's port."""
    return {
        socket.ntohs(part.entry(index).client_port): state_of(part.words[index], socket.IPPROTO_TCP, jiffies.now(), 0)
        for part in table_slices(balancer._program.maps["returns"])
        for index in part.used
    }


@pytest.mark.release
@both_versions
@pytest.mark.parametrize("is_streamed", [False, True], ids=["mirrored", "streamed"])
async def test_the_new_holder_finds_out_which_silent_connections_are_open(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, address: str, is_streamed: bool
) -> None:
    """Nobody tells it about the ends and the FIN that pass the former holder."""
    mirror_between(first, second)
    with ExitStack() as stack, namespace(pair.second.balancer):
        idle, used, by_client, by_node, half = pairs = connections(pair, stack, 5, address)
        ports = [client.getsockname()[1] for client, _ in pairs]
        used[1].sendall(bytes(30_000))
        assert len(used[0].recv(30_000, socket.MSG_WAITALL))
        for part in first.sharing.everything() if is_streamed else ():
            assert not second.sharing.adopt(part)
        for closer, other in (by_client, by_node[::-1]):
            closer.close()
            assert other.recv(1) == b""
            other.close()
        half[0].shutdown(socket.SHUT_WR)
        assert half[1].recv(1) == b""
        first.serve_address(0, 0)
        second.serve_address(0, FOR_EVER_MS)
        expected = dict(zip(ports, ["established", "established", "ended", "ended", "established"], strict=True))
        await timeouts.eventually(lambda: states(second) == expected, pause_s=0.3)
        assert_alive(*idle)
        half[1].close()
        await timeouts.eventually(lambda: states(second)[ports[-1]] == "ended", pause_s=0.3)


def listening_client(pair: Pair, stack: ExitStack, address: str, *balancers: BpfDataplane) -> tuple[socket.socket, ...]:
    """Return the ends of a connection that has got far beyond the numbers with which it was replicated."""
    ((client, node),) = connections(pair, stack, 1, address)
    for part in balancers[0].sharing.everything():
        assert not balancers[1].sharing.adopt(part)
    for sender, receiver in [(client, node)] * 100 + [(node, client)] * 1_000:
        left = sender.send(bytes(10_000))
        while left:
            left -= len(receiver.recv(left))
    return client, node


@both_versions
def test_the_kernel_gets_the_numbers_of_a_listening_client_through_its_strict_firewall(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, address: str
) -> None:
    rules = "meta l4proto tcp ct state invalid drop"
    with firewall(pair.first.client, rules), ExitStack() as stack:
        client, node = listening_client(pair, stack, address, first, second)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)  # This sends any delayed ACK now.
        before = second.verdicts()
        first.serve_address(0, 0)
        second.floating.serve(0, FOR_EVER_MS)  # gale-lb sends no probes then.
        settled(pair, pair.second)
        node.sendall(b"news")
        assert client.recv(100) == b"news"
        assert verdicts_since(second, before)["client_probed"]


async def test_the_first_round_of_probes_opens_a_stateful_firewall_for_a_listening_client(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The firewall has not seen the connection, and lets the node's segments pass only as replies."""
    monkeypatch.setattr(inherited, "FIRST_PAUSE_S", 1_000.0)
    rules = "meta l4proto tcp ct state != established drop"
    with ExitStack() as stack, namespace(pair.second.balancer):
        client, node = listening_client(pair, stack, FLOATING, first, second)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        stack.enter_context(firewall(pair.first.node, rules, "output"))
        node.sendall(b"news")
        assert not is_readable(client, 0.05)
        first.serve_address(0, 0)
        second.serve_address(0, FOR_EVER_MS)
        assert await asyncio.to_thread(client.recv, 100) == b"news"


async def test_a_flow_whose_ends_have_answered_is_probed_again_after_time_wait(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two ends in TIME-WAIT answer like these, and then vanish without a packet."""
    monkeypatch.setattr(inherited, "TIME_WAIT_S", 2.0)
    monkeypatch.setattr(inherited, "SETTLED_S", 0.5)
    monkeypatch.setattr(inherited, "FIRST_ROUNDS_S", 3.0)
    mirror_between(first, second)
    with ExitStack() as stack, namespace(pair.second.balancer):
        (ends,) = connections(pair, stack, 1, FLOATING)
        first.serve_address(0, 0)
        second.serve_address(0, FOR_EVER_MS)
        await timeouts.eventually(lambda: set(states(second).values()) == {"established"})
        vanish(*ends)
        await timeouts.eventually(lambda: set(states(second).values()) == {"ended"})


@dataclass(frozen=True)
class Far:
    """A Far is a client behind a router. Both are on the client's machine, which answers ARP only for the router."""

    service: str
    client: str
    router: str
    wrong_router: str


@pytest.fixture(
    params=[
        Far(FLOATING, "203.0.113.7", CLIENT, "198.51.100.99"),
        Far(FLOATING6, "2001:db8:7::7", CLIENT6, "2001:db8:1::99"),
    ],
    ids=["IPv4", "IPv6"],
)
def far(request: pytest.FixtureRequest, pair: Pair) -> Far:
    net, far = pair.second, request.param
    net.ip(net.client, "address", "replace", far.client, "dev", "lo")
    net.ip(net.balancer, "neighbour", "replace", far.wrong_router, "lladdr", "02:00:00:00:09:09", "dev", "public")
    with namespace(net.client):
        (CONF / "all/arp_ignore").write_text("1")
        (CONF / "all/arp_announce").write_text("2")
    return far


def from_far(pair: Pair, stack: ExitStack, far: Far) -> tuple[socket.socket, socket.socket]:
    client, node = stack.enter_context(pair.first.connection(far.service, source=(far.client, 0)))
    assert_alive(client, node)
    return client, node


ROUTES = {
    "none": (),
    "one router": ("route add default via {0.router} dev public",),
    "two routers": ("route add default nexthop via {0.wrong_router} dev public nexthop via {0.router} dev public",),
    "a rule": (
        "route add default via {0.wrong_router} dev public",
        "route add default via {0.router} dev public table 1000",
        "rule add from {0.service} lookup 1000",
    ),
}


@pytest.mark.parametrize(
    ("routes", "sends_routes"), [("none", True), ("two routers", True), ("one router", False), ("a rule", False)]
)
def test_a_download_behind_a_router_continues(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, far: Far, routes: str, sends_routes: bool
) -> None:
    """The node sends first after the move. Version 0.3.0 sends no return routes with its flows."""
    ip = partial(pair.second.ip, pair.second.balancer, "-6" if ":" in far.client else "-4")
    with ExitStack() as stack, namespace(pair.second.balancer):
        stack.callback(second.refresh_neighbours)
        for command in ROUTES[routes]:
            ip(*command.format(far).split())
            stack.callback(ip, *command.format(far).replace("add", "del").split())
        if ROUTES[routes]:
            eventually(lambda: (second.refresh_neighbours(), "lladdr" in ip("neighbour", "show", far.router))[1])
        second.refresh_neighbours()
        client, node = from_far(pair, stack, far)
        for part in first.sharing.everything():
            received = flows_from_batch(flow_batch(FlowSyncMessage(part, True))).flows
            assert not second.sharing.adopt(received if sends_routes else replace(received, ways=b""))
        moves(pair, first, second)
        node.sendall(b"more")
        assert client.recv(9) == b"more"


@pytest.mark.parametrize("is_neighbour", [True, False], ids=["a client", "a router"])
def test_new_connections_go_to_the_holder_from_a_host_that_has_missed_the_move(
    pair: Pair, first: BpfDataplane, second: BpfDataplane, far: Far, is_neighbour: bool
) -> None:
    """Neither load balancer has a route to the client behind the router."""
    moves(pair, first, second)
    net, before = pair.first, first.verdicts()
    with ExitStack() as stack:
        net.ip(net.client, "neigh", "replace", far.service, "lladdr", mac_of(net), "dev", "eth0", "nud", "permanent")
        stack.callback(net.ip, net.client, "neigh", "del", far.service, "dev", "eth0")
        from_far(pair, stack, replace(far, client=far.router) if is_neighbour else far)
    assert verdicts_since(first, before)["to_holder"] > 2
    assert not verdicts_since(first, before).get("opened")


async def while_held(holder: BpfDataplane, condition: Callable[[], object]) -> None:
    holder.floating.begin()  # This starts its timers in the current event loop.
    await timeouts.eventually(condition)


@pytest.mark.parametrize("address", [FLOATING, FLOATING6, SOURCE])
def test_an_address_is_defended(pair: Pair, first: BpfDataplane, address: str) -> None:
    rival, (machine, interface) = "02:00:00:00:06:66", neighbour_of(pair, address)
    defence = announcements(mac(mac_of(pair.first, interface)), address)[0]
    with raw_socket(machine, int.from_bytes(defence[12:14])) as wire:
        wire.send(announcements(mac(rival), address)[-1])
        asyncio.run(while_held(first, lambda: first.floating.conflicts.get(address) == rival))
        while wire.recv(200) != defence:
            pass


def test_a_holder_that_has_defended_its_address_opens_flows_during_an_election(
    pair: Pair, first: BpfDataplane, second: BpfDataplane
) -> None:
    """A load balancer that returns from an outage answers for a moment. That does not make it the next holder."""
    net = pair.first

    def neighbours_use(balancer: Network) -> bool:
        sides = ((net.client, FLOATING, "public"), (net.node, SOURCE, "private"))
        return all(mac_of(balancer, side) in net.ip(host, "neigh", "show", address) for host, address, side in sides)

    second.serve_address(0, FOR_EVER_MS)
    eventually(lambda: neighbours_use(pair.second))
    second.serve_address(0, 0)
    asyncio.run(while_held(first, lambda: neighbours_use(net)))
    before = first.verdicts()
    first.serve_address(0, in_ms(0))  # No leader renews the lease.
    assert_served(pair)
    assert not verdicts_since(first, before).get("to_holder")


@pytest.mark.parametrize(("address", "new"), [(FLOATING, "02:00:00:00:07:04"), (FLOATING6, "02:00:00:00:07:06")])
def test_a_new_mac_address_is_announced(pair: Pair, first: BpfDataplane, address: str, new: str) -> None:
    net = pair.first
    assert resolve_mac(net, net.client, address, WAIT_S)
    with namespace(net.balancer):
        net.ip(net.balancer, "link", "set", "public", "address", new)
        first.refresh_neighbours()
    eventually(lambda: new in net.ip(net.client, "neigh", "show", address))


def test_a_vlan_that_is_added_later_joins_the_multicast_groups(
    pair: Pair, first: BpfDataplane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A macvlan stands in for the VLAN, because some kernels have no VLAN support."""
    net = pair.first
    net.ip(net.balancer, "link", "add", "link", "public", "name", "seven", "up", "type", "macvlan")
    with namespace(net.balancer):
        links = {at: replace(link, kind=link.kind.removeprefix("mac")) for at, link in dumps.interfaces().items()}
        with monkeypatch.context() as patch:
            patch.setattr(dumps, "interfaces", lambda: links)
            first.refresh_neighbours()
        groups = net.ip(net.balancer, "maddress", "show", "seven")
        net.ip(net.balancer, "link", "del", "seven")
        first.refresh_neighbours()
    assert "ff02::1:ff00:50" in groups


def works(net: Network, settings: DataplaneSettings, attached: dict[str, str]) -> None:
    """Check that neighbours on both sides resolve the addresses, and that connections work."""
    with closing(started(net, settings)) as dataplane:
        assert dataplane.attachments == attached
        dataplane.serve_address(0, FOR_EVER_MS)
        for address in (FLOATING, FLOATING6):
            assert_served(Pair(net, net), address)


def test_one_interface_for_both_sides(bpf: None) -> None:
    with one_arm() as net:
        works(net, replace(FIRST, public_interface="arm", private_interface="arm"), {"arm": "native, tc"})


def test_generic_xdp_is_used_if_the_driver_has_no_native_xdp(net: Network) -> None:
    net.bridge("bridge0", "public", (PUBLIC, PUBLIC6))
    net.offload(net.client, "tso", "off", "gso", "off")
    works(net, replace(FIRST, public_interface="bridge0"), {"bridge0": "generic", "private": "tc"})


@pytest.mark.release
def test_a_larger_table_keeps_the_numbers_of_its_flows(net: Network) -> None:
    first = started(net, FIRST)
    first.serve_address(0, FOR_EVER_MS)
    with net.connection(FLOATING) as (client, node):
        assert_alive(client, node)
        with closing(restarted(net, first, replace(FIRST, flows=2 * FIRST.flows))) as second:
            second.serve_address(0, FOR_EVER_MS)
            node.sendall(b"hello")
            assert client.recv(9) == b"hello"
            assert not second.verdicts().get("client_probed")


def test_no_step_of_a_start_lets_the_kernel_refuse_a_client(net: Network) -> None:
    """After a reboot, clients still send their packets for the floating address to this machine."""
    net.ip(net.client, "neigh", "replace", FLOATING, "lladdr", mac_of(net), "dev", "eth0")
    dataplane = loaded(net, FIRST)
    for step in start_of(dataplane).steps():
        step()
        with pytest.raises(TimeoutError):
            net.connect(WEB, 0.1, FLOATING)
    dataplane.close()
