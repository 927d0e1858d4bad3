"""Tests load balancers and nodes in a WireGuard network that the lab sets up with wireguard-go."""

import shutil
import time

import pytest

from e2e.dataplane.topologies import WIREGUARD
from gale_lab.clients.feed import TrafficFeed
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint
from tests.support import clients
from tests.support.clients import endpoint_of
from tests.support.waiting import until
from tests.support.wiretap import wiretap

OPTIONS = WIREGUARD
MATRIX = [(mode, version) for mode in ("l4", "l3") for version in (4, 6)]
TRANSFER = 10_000_000
LB, OTHERS = "lb-0", ("lb-1", "lb-2")
CLEAR = bytes((10, 77, 2)), bytes.fromhex("fd7700020000")
"""Private addresses start with these bytes."""

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(shutil.which("wireguard-go") is None, reason="needs wireguard-go: apt-get install wireguard-go"),
]
cells = pytest.mark.parametrize(("mode", "version"), MATRIX, ids=[f"{mode} IPv{version}" for mode, version in MATRIX])


@pytest.mark.leaves_healthy
@cells
def test_requests_transfers_and_datagrams(lab: Lab, mode: str, version: int) -> None:
    for lb in (LB, *OTHERS):
        target = endpoint_of(lab, mode, version, lb)
        assert set(clients.curl(lab, target, 60)) == clients.nodes(lab)
    assert clients.download(lab, target, TRANSFER, "client") == TRANSFER
    assert clients.upload(lab, target, TRANSFER, "client") == TRANSFER
    with clients.flows(lab, target, 50, "udp") as kept:
        clients.wait_for_round(kept, kept.rounds[-1].ended_s)
    assert kept.last is not None
    assert (kept.last.alive, kept.last.crossed, kept.last.moved) == (50, 0, 0), kept.broken


def answered(traffic: TrafficFeed, target: str) -> None:
    since_s = time.monotonic()
    until(lambda: None if traffic.between(since_s, endpoint=target).ok > 20 else f"answers at {target}", within_s=30)


@pytest.mark.parametrize("mode", ["l4", "l3"])
def test_no_packet_leaves_unencrypted_while_the_tunnel_is_down(lab: Lab, mode: str) -> None:
    """The machine has a default route, which the kernel would use once the tunnel is gone."""
    away = endpoint(lab.topology.instance(LB), lab.options.service(mode).port)
    others = [endpoint(lab.topology.instance(lb), lab.options.service(mode).port) for lb in OTHERS]
    for version, gateway in (("-4", "10.77.1.200"), ("-6", "fd77:1::200")):
        lab.run(LB, ["ip", version, "route", "replace", "default", "via", gateway])
    with lab.traffic([away, *others], rate=200) as traffic, wiretap(lab.topology, {LB}, CLEAR) as tap:
        answered(traffic, away)
        lab.run(LB, ["ip", "link", "set", "private", "down"])  # The address stays, and so do Raft's connections.
        time.sleep(0.5)
        lab.disconnect(LB)
        began_s = time.monotonic()
        until(lambda: None if traffic.between(began_s, endpoint=away).failed > 5 else "failures", within_s=30)
        for other in others:
            answered(traffic, other)
        assert not tap.clear
        lab.run(LB, ["ip", "route", "replace", "10.77.2.250", "via", "10.77.1.200"])
        tap.assert_detects_leaks(lambda: not lab.run(LB, ["bash", "-c", "echo > /dev/udp/10.77.2.250/9"]).returncode)
        lab.connect(LB)
        answered(traffic, away)
    for version in ("-4", "-6"):
        lab.run(LB, ["ip", version, "route", "del", "default"])
    assert tap.seen > 100
    assert not tap.clear
