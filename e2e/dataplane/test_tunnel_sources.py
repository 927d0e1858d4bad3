"""Tests `forwarding.tunnel_source` with real agents behind a router, by watching the tunnel packets on their way."""

import re
import socket
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from e2e.dataplane.topologies import SUBNETS
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import clients, released
from tests.support.commands import run
from tests.support.labs import UP_WITHIN_S
from tests.support.listed_nodes import rewrite
from tests.support.startup import restart, run_code_from
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.discards]

LB, CURRENT, OLD = "lb-0", "node-0", "node-1"
OPTIONS = replace(SUBNETS, nodes=2, modes=("l3",), drain_timeout="0s")
PREFIXES = {4: ("10.99.1.0/24", "10.99.2.0/26"), 6: ("fd99:1::/120", "fd99:2::/122")}
FLOWS = 120
ETH_P_ALL, SO_RCVBUFFORCE = 3, 33

Sources = dict[bytes, set[str]]
"""This has the outer sources of each flow, by its ports."""


def restart_with(lab: Lab, prefix: str) -> None:
    lab.configure(LB)
    line = f'tunnel_source = "{prefix}"\n' if prefix else ""
    rewrite(lab, lambda text: text.replace("[forwarding]\n", f"[forwarding]\n{line}"))
    restart(lab, LB)
    lab.wait_routing(UP_WITHIN_S)


@contextmanager
def captured(lab: Lab, node: str) -> Iterator[Sources]:
    """Collect the tunnels of IPv4 clients to a node from the switch, because the node removes their header in XDP."""
    topology, sources = lab.topology, defaultdict[bytes, set[str]](set)
    instance = topology.instance(node)

    def opened() -> socket.socket:
        capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)
        capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
        capture.bind((topology.port(instance, "private"), ETH_P_ALL))
        return capture

    with netns.inside(topology.switch_namespace, opened) as capture:
        yield sources
        with suppress(BlockingIOError):
            while packet := capture.recv(200):
                if packet[0] == 0x45 and packet[9] == socket.IPPROTO_IPIP:
                    sources[packet[40:44]].add(str(ip_address(packet[12:16])))
                elif packet[0] >> 4 == 6 and packet[6] == socket.IPPROTO_IPIP:
                    sources[packet[60:64]].add(str(ip_address(packet[8:24])))


def sources_at(lab: Lab, node: str, flows: clients.FlowFeed) -> set[str]:
    """Return the sources of some rounds of requests, or nothing if any flow has had several."""
    with captured(lab, node) as by_flow:
        for _ in range(2):
            clients.wait_for_round(flows)
    return set().union(*by_flow.values()) if all(len(sources) == 1 for sources in by_flow.values()) else set()


def wait_for_prefix(lab: Lab, flows: clients.FlowFeed, prefix: str) -> None:
    def missing() -> str | None:
        sources = sources_at(lab, CURRENT, flows)
        is_inside = all(ip_address(source) in ip_network(prefix) for source in sources)
        return None if is_inside and len(sources) >= 20 else f"many sources in {prefix}, not {sources}"

    until(missing, within_s=10)


@pytest.mark.parametrize(
    "version", [pytest.param(v, marks=pytest.mark.lab(replace(OPTIONS, tunnel=f"ipv{v}"))) for v in (4, 6)]
)
def test_tunnels_spread_to_the_agents_that_accept_the_prefix(lab: Lab, version: int, tmp_path: Path) -> None:
    released.unpack(tmp_path, "0.8.0")
    run_code_from(lab, OLD, tmp_path)
    restart(lab, OLD)
    lab.wait_routing(UP_WITHIN_S)
    own = {lab.topology.instance(LB).address("private", version)}
    with clients.flows(lab, clients.endpoint_of(lab, "l3", 4), FLOWS) as flows:
        assert sources_at(lab, CURRENT, flows) == own
        for prefix in PREFIXES[version]:
            restart_with(lab, prefix)
            wait_for_prefix(lab, flows, prefix)
            assert sources_at(lab, OLD, flows) == own
        node = lab.topology.instance(OLD).address("private", version)
        restart_with(lab, str(ip_network(f"{node}/{24 if version == 4 else 120}", strict=False)))
        assert "forwarding.tunnel_source is not used, because it includes" in lab.log(LB)
        assert sources_at(lab, CURRENT, flows) == own
    assert flows.broken == []
    for name in (CURRENT, OLD):
        metrics = lab.run(name, ["curl", "--silent", f"{lab.topology.instance(name).private}:5557/metrics"]).stdout
        assert re.findall(r'verdict="not_a_load_balancer".*} (\S+)', metrics) == ["0.0"], metrics


def test_errors_to_the_prefix_lower_the_path_mtu_if_it_is_routed_as_the_manual_says(lab: Lab) -> None:
    """Only the router's link is narrow, so the agents cannot know of it. gale-lb's own pings get no error."""
    prefix, size = PREFIXES[4][0], 100_000
    restart_with(lab, prefix)
    target = clients.endpoint_of(lab, "l3", 4)
    with clients.flows(lab, target, FLOWS) as flows:
        wait_for_prefix(lab, flows, prefix)
    no_pings = "chain out { type filter hook output priority 0; icmp type echo-request drop; }"
    run(lab, LB, "nft", f"table ip t {{ {no_pings}; }}")
    run(lab, LB, f"ip route add local {prefix} dev lo")
    run(lab, "router", f"ip route add {prefix} via {lab.topology.instance(LB).private}")
    run(lab, "router", "ip link set nodes mtu 1400")
    assert clients.upload(lab, target, size, "east") == size
