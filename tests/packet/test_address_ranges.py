"""Test service addresses inside the ranges of a floating address, with real neighbours and connections."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import ip_address
from itertools import chain

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.core.flows.flow_rules import FlowRules
from gale.core.steps import at_once
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.floating.announcer import active_addresses
from gale.dataplane.replacing.state import Need
from gale.dataplane.settings import Listener
from tests.packet.live import WEB, WEB_ON_NODES
from tests.packet.network import Network, eventually, namespace
from tests.packet.sockets import expect_reset
from tests.packet.two_balancers import (
    FIRST,
    FOR_EVER_MS,
    SOURCE,
    SOURCE6,
    Cluster,
    assert_alive,
    connections,
    mac_of,
    resolve_mac,
    running_pair,
)
from tests.support.loop_turns import run_job
from tests.support.timeouts import WAIT_S

pytestmark = [pytest.mark.timeout(240), pytest.mark.thorough("waits")]

FOUR = [f"198.51.100.{host}" for host in range(128, 228)]
SIX = [str(ip_address("2001:db8:1::7:0") + host) for host in range(1_000)]
POOL = FloatingAddress(source=(SOURCE, SOURCE6), ranges=("198.51.100.128/25", "2001:db8:1::7:0/112"))


def listeners(addresses: list[str]) -> tuple[Listener, ...]:
    return tuple(Listener("web", address, WEB, "tcp", WEB_ON_NODES) for address in addresses)


def serve(net: Network, dataplane: BpfDataplane, addresses: list[str]) -> None:
    with namespace(net.balancer):
        assert dataplane.update_services(replace(dataplane._settings, listeners=listeners(addresses))) is Need.NOTHING
        at_once(dataplane.floating._prepare())


@pytest.fixture
def both(bpf: None) -> Iterator[Cluster]:
    settings = replace(FIRST, listeners=listeners([FOUR[0], SIX[0]]), floating=(POOL,))
    with running_pair(settings) as (pair, first, second):
        first.serve_address(0, FOR_EVER_MS)
        serve(pair.first, first, FOUR + SIX)
        serve(pair.second, second, FOUR + SIX)
        yield pair, first, second


def test_an_address_is_answered_while_a_service_has_it_and_then_its_clients_are_reset(both: Cluster) -> None:
    pair, first, _ = both
    net = pair.first
    for address in (FOUR[-1], SIX[-1]):
        assert resolve_mac(net, net.client, address, WAIT_S) == mac_of(net)
    assert net.ip(net.balancer, "-6", "maddress", "show", "dev", "public").count("ff02::1:ff07:") >= len(SIX)
    with ExitStack() as stack:
        pairs = [connections(pair, stack, 1, address)[0] for address in (FOUR[0], FOUR[-1], SIX[-1])]
        serve(net, first, FOUR[:-1] + SIX[:-1])
        first.flows.follow(FlowRules())
        with namespace(net.balancer):
            asyncio.run(run_job(first.flows.ender.scans))
        expect_reset(*(client for client, _ in pairs[1:]))
        assert_alive(pairs[0][0], pairs[0][1])
    assert "ff02::1:ff07:3e7" not in net.ip(net.balancer, "-6", "maddress")
    for address in (FOUR[-1], SIX[-1]):
        assert not resolve_mac(net, net.client, address, 0.2)


def test_flows_from_one_port_to_several_addresses_stay_apart_and_move(both: Cluster, stack: ExitStack) -> None:
    pair, first, second = both
    net, used, pairs = pair.first, FOUR[-3:] + SIX[-3:], []
    for address in used:
        with net.listen(WEB_ON_NODES, address="::" if ":" in address else "0.0.0.0") as listening:
            with namespace(net.client):
                client = stack.enter_context(socket.socket(listening.family))
            client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            client.settimeout(WAIT_S)
            client.bind(("", 20_000))
            client.connect((address, WEB))
            node, (seen, *_) = listening.accept()
        node.settimeout(WAIT_S)
        assert seen in POOL.source
        pairs.append((client, stack.enter_context(node), address.encode()))
    for connection in pairs:
        assert_alive(*connection)
    for part in first.sharing.everything():
        assert not second.sharing.adopt(part)
    assert sorted(chain(*active_addresses(second._program.maps["returns"], second._maps.directory))) == used[:3]

    net.ip(net.balancer, "link", "set", "public", "down")
    first.serve_address(0, 0)
    second.serve_address(0, FOR_EVER_MS)
    mac = mac_of(pair.second)

    def all_are_announced() -> bool:
        second.floating.begin()  # No event loop runs here, so announcements are sent only when this is called.
        learned = [line.split()[0] for line in net.ip(net.client, "neigh").splitlines() if mac in line]
        return set(used) <= set(learned)

    eventually(all_are_announced)
    for connection in pairs:
        assert_alive(*connection)
